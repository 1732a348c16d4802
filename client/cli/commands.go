package cli

import (
	"math"

	"github.com/spf13/pflag"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/client/lock"
	"understudy.example/client/role"
	"understudy.example/client/setup"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/reroute"
)

// This file declares every command: its syntax, help, flags and implementation. root.go arranges them in a tree.

// unlimitedArgs is the maxArgs of commands whose check limits the operands.
const unlimitedArgs = math.MaxInt

// connectionFlags are the unusedFlags of commands that work offline.
const connectionFlags = "monitor secret-file user password-file ca-file"

// defaultsToLoginMap annotates the --map flags that default to the login file's map. Those of backups and users do not,
// because their absence means all maps.
const defaultsToLoginMap = "defaults-to-login-map"

func (a *arguments) mapFlag(f *pflag.FlagSet) {
	f.StringVar(&a.mapName, "map", "", "use map `NAME`, not the login's or \"default\"")
	f.Lookup("map").Annotations = map[string][]string{defaultsToLoginMap: nil}
}

func (a *arguments) permissionFlag(f *pflag.FlagSet) {
	f.StringVar((*string)(&a.permission), "can", "", "the `PERMISSION`: read, write or admin")
}

func (a *arguments) grantScopeFlags(f *pflag.FlagSet) {
	f.StringVar(&a.mapName, "map", "", "the grant is for the map `NAME`")
	f.BoolVar(&a.allMaps, "all-maps", false, "the grant is for all current and future maps")
}

func (a *arguments) readFlags(f *pflag.FlagSet) {
	a.mapFlag(f)
	f.Uint64Var(&a.revision, "revision", 0, "read the map as of revision `N`")
}

func (a *arguments) writeFlags(f *pflag.FlagSet) {
	a.mapFlag(f)
	f.StringVar(&a.idempotencyKey, "idempotency-key", "", "apply at most once for the same `ID`")
}

func (a *arguments) reasonFlag(f *pflag.FlagSet) {
	f.StringVar(&a.change.Reason, "reason", "", "`TEXT` to record in the event history")
}

func (a *arguments) confirmStoppedFlag(f *pflag.FlagSet) {
	f.BoolVar(&a.change.ConfirmStopped, "confirm-stopped", false, "confirm that the old node is off and stays off")
}

func (a *arguments) dataLossFlags(f *pflag.FlagSet, force string) {
	f.BoolVar(&a.change.Force, "force", false, force)
	f.Func("discard", "with --force, also discard the data of these `NODES`", a.addDiscarded)
	f.Lookup("discard").Annotations = map[string][]string{repeatable: nil}
	a.reasonFlag(f)
	a.confirmStoppedFlag(f)
}

func (a *arguments) minReplicasFlag(f *pflag.FlagSet) {
	f.BoolVar(&a.change.Force, "force", false, "proceed even if min-replicas then blocks writes")
}

func (a *arguments) machineFlags(f *pflag.FlagSet, name string) {
	f.StringVar(&a.tokenFile, "token-file", "", "read the join token from `FILE`")
	f.StringVar(&a.setup.Name, "name", "", name)
	f.StringVar(&a.setup.Listen, "listen", "", "`IP:PORT`, IP or :PORT (default: detected)")
	f.StringVar(&a.setup.Advertise, "advertise", "", "`HOST[:PORT]` that other machines connect to (NAT, DNS name)")
}

func (a *arguments) credentialFlags(f *pflag.FlagSet) {
	f.StringVar(&a.newLoginFile, "write-login", "", "write addresses and credentials to `FILE` or -")
	f.StringVar(&a.certDir, "cert", "", "issue an etcd client certificate in `DIR`")
}

func (a *arguments) originalCommands() []command {
	return []command{{
		use: "update -file FILE", maxArgs: unlimitedArgs, short: "Set the keys in a file atomically, and print the map",
		long: `

JSON is detected by content: a flat object (null deletes a key), or the output
of etcdctl get -w json or consul kv export. Files named *.env, .env.* and
*.properties are parsed as such, without expanding variables. Any other file
has literal key=value lines, unless --format is given. The limit is 8 MiB, or
4 MiB for a JSON object.`,
		example: `
  understudy -update -file shop.env
  etcdctl get --prefix '' -w json | understudy -update -file -`,
		flags: func(f *pflag.FlagSet) {
			f.StringVar(&a.file, "file", "", "the `FILE`, or - for standard input")
			f.Func("format", "the file's `FORMAT`: env, properties, json or lines", a.fileFormat.Set)
			f.BoolVar(&a.quiet, "quiet", false, "do not print the map")
			a.writeFlags(f)
		},
		route: toAny, check: checkUpdate, run: runner.update,
	}, {
		use: "kill-primary", short: "Kill the primary's process, and show the failover",
		long: `

Outside the local cluster, the nodes must run with --allow-kill.

It first waits for the standbys to be in sync, and kills nothing if that takes
longer than 30s. The failover then gets 5s. --timeout replaces both.`,
		flags: a.mapFlag, run: runner.killPrimary,
	}, {
		use: "get-state primary|standby|NODE", minArgs: 1, short: "Print a node's replica of the map as JSON",
		long: `

For primary and standby, it waits for a replica with every acknowledged write.
While the monitor expects a standby, the default timeout for it is 30s.
For a node name, it prints that replica as it is, and warns if it is behind.`,
		flags: a.mapFlag, route: toAny, run: runner.getState, aliases: "get_state",
	}}
}

func (a *arguments) keyCommands() []command {
	return []command{{
		use: "get KEY", minArgs: 1, short: "Print the value of a key",
		flags: func(f *pflag.FlagSet) {
			f.BoolVar(&a.raw, "raw", false, "print exactly the stored bytes, without a newline")
			a.readFlags(f)
		},
		route: toAny, check: checkGet, run: runner.get,
	}, {
		use: "put KEY [VALUE]", minArgs: 1, maxArgs: 2, suggestFor: "set", short: "Set a key",
		long: `

If VALUE is - or missing, the value is read from standard input, byte for byte.
Only - accepts empty input or a terminal.

Write -- before a key or value that begins with a dash. Write a binary key as
base64:DATA, as list prints it.`,
		example: `
  understudy put session/7 open --ttl 30s
  understudy put -- balance -5`,
		flags: func(f *pflag.FlagSet) {
			f.Var((*ttlValue)(&a.ttl), "ttl", "delete the key after this `TIME`: 60, 30m, 7d")
			f.BoolVar(&a.keepTTL, "keep-ttl", false, "keep the TTL; fail if the key does not exist")
			f.Func("if-revision", "fail unless the key was last written at revision `N`", a.setIfRevision)
			f.BoolVar(&a.ifAbsent, "if-absent", false, "fail if the key exists")
			a.writeFlags(f)
		},
		route: toAny, check: checkPair, run: runner.put,
	}, {
		use: "increment KEY", minArgs: 1, suggestFor: "incr decr decrement", short: "Add to a counter, and print the sum",
		long: `

A counter is a signed 64-bit decimal integer, and a missing key counts as 0.`,
		example: `
  understudy increment stock/42 --by -3`,
		flags: func(f *pflag.FlagSet) {
			a.delta = 1
			f.Func("by", "add `N`, which may be negative (default 1)", a.setDelta)
			f.Var((*ttlValue)(&a.ttl), "ttl", "if the key is new, delete it after this `TIME`")
			a.writeFlags(f)
		},
		route: toAny, check: checkKey, run: runner.increment,
	}, {
		use: "touch KEY --ttl TIME", minArgs: 1, suggestFor: "expire", short: "Set the TTL of a key, and print its value",
		flags: func(f *pflag.FlagSet) {
			f.Var((*ttlValue)(&a.ttl), "ttl", "delete the key after this `TIME`: 60, 30m, 7d")
			a.writeFlags(f)
		},
		route: toAny, check: checkTouch, run: runner.touch,
	}, {
		use: "ttl KEY", minArgs: 1, short: "Print the remaining TTL of a key, or none",
		flags: a.mapFlag, route: toAny, check: checkKey, run: runner.remainingTTL,
	}, {
		use: "delete KEY", minArgs: 1, aliases: "del", short: "Delete a key, or all keys with a prefix",
		example: `
  understudy delete jobs/ --prefix --yes jobs/`,
		flags: func(f *pflag.FlagSet) {
			f.BoolVar(&a.hasPrefix, "prefix", false, "atomically delete all keys that begin with KEY")
			f.StringVar(&a.confirmation, "yes", "", "repeat the `PREFIX`; if it is empty, the map name")
			a.writeFlags(f)
		},
		route: toAny, check: checkDelete, run: runner.delete,
	}, {
		use: "list [PREFIX]", maxArgs: 1, suggestFor: "ls", short: "List keys by prefix; -o table or json adds their values",
		flags: func(f *pflag.FlagSet) {
			f.StringVar(&a.delimiter, "delimiter", "", "group keys into folders that end in `TEXT`, such as /")
			f.IntVar(&a.limit, "limit", 0, "list at most `N` keys")
			a.readFlags(f)
		},
		route: toAny, check: checkList, run: runner.list,
	}, {
		use: "watch [PREFIX]", maxArgs: 1, short: "Print keys, then every change until interrupted",
		flags: a.mapFlag, route: toAny, check: checkPrefix, run: runner.watch,
	}, {
		use: "lock NAME [flags] -- COMMAND...", minArgs: 1, short: "Run a command while holding a lock",
		long: `

The exit code is that of COMMAND, or 4 if the lock was not acquired in time.`,
		example: `
  understudy lock report --skip --hold 10m -- ./report.sh`,
		flags: func(f *pflag.FlagSet) {
			f.DurationVar(&a.lock.Wait, "wait", 0, "wait at most this `TIME`, not forever; 0 does not wait")
			f.BoolVar(&a.lock.Skip, "skip", false, "if the lock is held, exit 0 silently (for cron)")
			f.DurationVar(&a.lock.Hold, "hold", 0, "hold the lock for at least this `TIME`")
			a.lock.TTL = lock.DefaultTTL
			f.Var((*ttlValue)(&a.lock.TTL), "ttl", "`TIME` the lock outlives a lost machine")
			a.mapFlag(f)
		},
		route: toAny, runsProgram: true, check: checkLock, run: runner.lock, unusedFlags: "output",
	}, {
		use: "proxy", suggestFor: "agent sidecar", short: "Serve this host's HTTP, etcd and Redis clients",
		long: `

For them, a failover is a short pause. They need no TLS, address list or
retries. Whoever has the local password has the login's access to keys.`,
		example: `
  understudy proxy --login shop.login`,
		flags: a.proxyFlags, route: toAny, timeout: reroute.DefaultRequestTimeout, check: checkProxy, run: runner.proxy,
		unusedFlags: "output",
	}}
}

func (a *arguments) availabilityCommands() []command {
	toFlags := func(f *pflag.FlagSet) {
		f.StringVar(&a.change.To, "to", "", "the `NODE` to promote")
		a.mapFlag(f)
	}

	return []command{{
		use: "status", suggestFor: "members", short: "Show nodes, monitors and problems",
		long: `

-o wide adds epochs, journal positions and versions.
--monitor may also name a node.`,
		route: toLocalNode, run: runner.status,
	}, {
		use: "health", short: "Report the cluster's health as an exit code",
		long: `

It exits with 0 if all maps are served and a failover is possible, with 1 if
they are only served, and with 3 otherwise. If --monitor names a node, 0 also
requires that node to be healthy.`,
		route: toLocalNode, failureCode: problem.ExitUnavailable, run: runner.health,
	}, {
		use: "switchover", suggestFor: "move-leader", short: "Change the primary without failing requests",
		flags: func(f *pflag.FlagSet) { toFlags(f); a.reasonFlag(f) },
		run:   runner.switchover,
	}, {
		use: "failover", suggestFor: "explain promote", short: "Replace a primary that does not respond",
		long: `

The new primary must have every acknowledged write. --force accepts one that
does not, and requires --to and --reason.`,
		example: `
  understudy failover --dry-run
  understudy failover --to app2 --force --reason 'app1 is lost'`,
		flags: func(f *pflag.FlagSet) {
			toFlags(f)
			f.BoolVar(&a.dryRun, "dry-run", false, "only show which nodes could be promoted")
			a.dataLossFlags(f, "accept the loss of acknowledged writes")
		},
		check: checkFailover, run: runner.failover,
	}}
}

func (a *arguments) machineCommands() []command {
	return []command{{
		use: "init", maxArgs: unlimitedArgs, short: "Create a cluster, with its monitor on this machine",
		long: `

It prints the token with which the nodes join. With --bucket, two machines
suffice: each runs a node and a monitor, and the bucket is their witness.
--name and --listen then apply to the node, and the monitor uses the next port.
The key file contains the access key ID, the secret, and optionally a region
and a session token, one per line. The default timeout is 10m.`,
		example: `
  understudy init --vip 10.0.0.100
  understudy init --bucket https://s3.example.org/votes --bucket-key-file key`,
		flags: func(f *pflag.FlagSet) {
			a.machineFlags(f, "the monitor's `NAME` (default m1)")
			f.BoolVar(&a.replace, "replace", false, "replace a lost monitor; needs the join token")
			f.StringVar(&a.setup.VIP, "vip", "", "an unused `IP` that follows the primary (the VIP)")
			f.StringVar(&a.setup.BucketURL, "bucket", "", "witness `URL`: https://HOST/BUCKET/PREFIX")
			f.StringVar(&a.setup.BucketKeyFile, "bucket-key-file", "", "`FILE` with the witness's access key")
		},
		route: noLogin, timeout: setup.DefaultTimeout,
		check: checkInit, printsSecret: alwaysPrintsSecret, run: runner.initCluster,
	}, {
		use: "join", maxArgs: unlimitedArgs, suggestFor: "up moved",
		short: "Join a cluster as a node, or rejoin after an address change",
		long: `

It reads the join token from a prompt, standard input or --token-file, never
from an argument. A machine that has already joined needs none. It waits until
the node is in sync, and is safe to repeat. In a cluster with a witness, the
second machine also gets a monitor. The default timeout is 10m.

After an address change, repeat it on the node's machine. If the node is still
in sync, as when all machines were renumbered, add --confirm-stopped.`,
		example: `
  ssh small understudy cluster token | understudy join`,
		flags: func(f *pflag.FlagSet) {
			a.machineFlags(f, "the node's `NAME` (default: the host name)")
			f.BoolVar(&a.setup.Async, "async", false, "join as an asynchronous standby")
			f.BoolVar(&a.replace, "replace", false, "replace the lost node of the same name")
			a.confirmStoppedFlag(f)
		},
		route: noLogin, timeout: setup.DefaultTimeout, check: checkSetup, run: runner.join,
	}, {
		use: "leave", suggestFor: "down logout", short: "Remove this machine from its cluster",
		long: `

It moves primaries away, removes the machine's node and monitor, stops their
services, and moves their data, settings and secret aside, so that the machine
can join again. Nothing is deleted. The cluster's only monitor cannot leave.
Repeat the command if it was interrupted. The default timeout is 10m.`,
		flags: func(f *pflag.FlagSet) {
			f.BoolVar(&a.setup.Force, "force", false, "leave even if a map loses its last in-sync standby")
		},
		route: noLogin, timeout: setup.DefaultTimeout, check: checkSetup, run: runner.leave,
	}}
}

func (a *arguments) backupCommands() []command {
	return []command{{
		use: "save DEST", minArgs: 1, short: "Back up all maps, users and settings",
		long: `

DEST is a file, - for standard output, a directory, or s3://BUCKET/PREFIX. In
the last two, the backup is named automatically. S3 uses the AWS_* variables.

Writes continue during the backup. If no monitor is running, name a node with
--monitor. --timeout (1m) applies to each request.`,
		example: `
  understudy backup save cluster.backup
  understudy backup save s3://backups/shop --keep 7`,
		flags: func(f *pflag.FlagSet) {
			f.StringVar(&a.mapName, "map", "", "save only the map `NAME`, to a file or -")
			f.IntVar(&a.keep, "keep", 0, "keep the latest `N` backups; 0 only stores this one")
			f.StringVar(&a.encryption.Algorithm, "sse", "", "have S3 encrypt it with `TYPE` AES256 or aws:kms")
			f.StringVar(&a.encryption.KMSKeyID, "sse-kms-key-id", "", "with --sse aws:kms, the key's `ID`")
		},
		route: toAny, timeout: backupTimeout,
		check: checkSave, printsSecret: printsBackup, run: runner.backup,
	}, {
		use: "list DEST", minArgs: 1, suggestFor: "ls", short: "List the backups in a directory or S3 prefix",
		long: `

It shows each one's time, size and whether it is complete, but does not verify
it. No cluster is needed.`,
		route: noLogin, timeout: backupTimeout,
		check: checkBackup, run: runner.listBackups, unusedFlags: connectionFlags,
	}, {
		use: "verify SOURCE", minArgs: 1, suggestFor: "check", short: "Verify a backup, and list its contents",
		long: `

SOURCE is a file, - for standard input, or s3://BUCKET/KEY. A directory or an S3
prefix selects its latest complete backup. No cluster is needed.`,
		route: noLogin, timeout: backupTimeout,
		check: checkBackup, run: runner.verifyBackup, unusedFlags: connectionFlags,
	}, {
		use: "restore SOURCE", minArgs: 1, short: "Restore an empty cluster, one map, or selected keys",
		long: `

SOURCE is a file, - for standard input, or s3://BUCKET/KEY. A directory or an S3
prefix selects its latest complete backup. An empty cluster also gets the users
and settings. --timeout (1m) applies to each request.`,
		example: `
  understudy backup restore cluster.backup --map orders --replace
  understudy backup restore cluster.backup --map orders --prefix sessions/
  understudy backup restore cluster.backup --force --reason 'both nodes lost'`,
		flags: func(f *pflag.FlagSet) {
			f.StringVar(&a.mapName, "map", "", "restore one map, as `NAME`")
			f.StringVar(&a.sourceMap, "from", "", "with --map, the map's `NAME` in the backup")
			f.BoolVar(&a.replace, "replace", false, "replace the existing map, keeping it under another name")
			f.StringVar(&a.prefix, "prefix", "", "with --map, put only the keys that begin with `PREFIX`")
			f.BoolVar(&a.ignoreAge, "ignore-age", false, "count TTLs from now, instead of skipping expired keys")
			a.dataLossFlags(f, "restore maps whose replicas are all lost")
		},
		timeout: backupTimeout, check: checkRestore, run: runner.restore,
	}}
}

func (a *arguments) clusterCommands() []command {
	return []command{{
		use: "token", maxArgs: unlimitedArgs, short: "Print the join token",
		long: `

It contains the cluster secret and any witness's access key. Treat it like a password.`,
		route: noLogin, timeout: setup.DefaultTimeout,
		check: checkSetup, printsSecret: alwaysPrintsSecret, run: runner.printToken,
	}, {
		use: "ui", suggestFor: "page web dashboard", short: "Serve the web UI on localhost, with your credentials",
		long: `

It prints a URL with a random token, and runs until interrupted. Anyone with
the URL acts with your credentials. From another machine, use ssh -L.`,
		flags: func(f *pflag.FlagSet) { f.IntVar(&a.port, "port", 0, "listen on `PORT` instead of a free one") },
		route: toAny, check: checkUI, printsSecret: alwaysPrintsSecret, run: runner.serveUI,
	}, {
		use: "events", suggestFor: "history log", short: "Show past events, or follow new ones",
		flags: func(f *pflag.FlagSet) {
			f.BoolVarP(&a.follow, "follow", "f", false, "print the primaries, then new events until interrupted")
		},
		check: checkEvents, run: runner.eventsOrHistory,
	}, {
		use: "ca", short: "Print the CA certificate of all monitors and nodes",
		route: noLogin, run: runner.printCA, unusedFlags: "user password-file ca-file output",
	}, {
		use: "new-secret", short: "Generate a cluster secret for --secret-file",
		route: noLogin, printsSecret: alwaysPrintsSecret, run: runner.newSecret, unusedFlags: connectionFlags + " output",
	}, {
		use: "finish-upgrade", short: "Enable a new version's features now, not after seven days",
		long: `

The previous version is rejected from then on.`,
		run: runner.finishUpgrade,
	}, {
		use: "recover", suggestFor: "adopt adopt-all", short: "Rebuild the monitors' lost state from the nodes",
		long: `

Each map gets a node that has all its writes as primary. --reason is required.`,
		flags: func(f *pflag.FlagSet) {
			f.StringVar(&a.operand, "to", "", "the `NODE` to promote")
			f.BoolVar(&a.change.Force, "force", false, "accept the loss of writes that only other nodes have")
			a.reasonFlag(f)
		},
		check: checkRecover, run: runner.rebuild,
	}}
}

func (a *arguments) configCommands() []command {
	return []command{{
		use: "list", suggestFor: "get show", short: "List the settings and what they mean",
		run: printResult((*admin.Client).Settings, show.Settings),
	}, {
		use: "set NAME=VALUE...", minArgs: 1, maxArgs: unlimitedArgs, short: "Change settings atomically",
		long: `

paused=true suspends automatic failover, and paused=false resumes it.`,
		example: `
  understudy config set replication-factor=3 min-replicas=2
  understudy config set paused=true`,
		flags: a.minReplicasFlag, check: checkSettings, run: runner.changeSettings,
	}}
}

func (a *arguments) mapCommands() []command {
	return []command{{
		use: "list", short: "List the maps",
		run: runner.listMaps,
	}, {
		use: "create NAME", minArgs: 1, suggestFor: "add", short: "Create a map",
		flags: func(f *pflag.FlagSet) {
			f.BoolVar(&a.ifAbsent, "if-not-exists", false, "succeed without a change if the map exists")
		},
		check: checkMapName, run: runner.createMap,
	}, {
		use: "delete NAME", minArgs: 1, suggestFor: "drop remove", short: "Delete a map and all its data",
		flags: func(f *pflag.FlagSet) {
			f.StringVar(&a.confirmation, "yes", "", "repeat the `NAME`")
			a.confirmStoppedFlag(f)
		},
		check: checkDeleteMap, run: runner.deleteMap,
	}}
}

func (a *arguments) monitorCommands() []command {
	return []command{{
		use: "add NAME ADDRESS", minArgs: 2, short: "Add a monitor at host:port, or a witness at a URL",
		long: `

Start the monitor first, with --peers listing all monitors and itself. Every
monitor must respond, so remove dead ones first. A witness requires exactly two
monitors, both with --bucket-key-file. The default timeout is 15s.`,
		example: `
  understudy monitor add m2 10.0.0.4:8080
  understudy monitor add vote https://s3.example.org/votes/shop`,
		timeout: membershipTimeout, check: checkNewMonitor, run: runner.addMonitor,
	}, {
		use: "remove NAME", minArgs: 1, short: "Remove a monitor or a witness",
		long: `

With a witness, only a monitor that is down can be removed. Once the witness is
removed, a failover needs both monitors. The default timeout is 15s.`,
		timeout: membershipTimeout, run: runner.removeMonitor,
	}}
}

func (a *arguments) nodeCommands() []command {
	return []command{{
		use: "list", suggestFor: "nodes", short: "List the nodes and their replicas",
		route: toAny, run: runner.listNodes,
	}, {
		use: "maintenance NAME on|off", minArgs: 2, suggestFor: "drain", short: "Start or end maintenance of a node",
		long: `

During maintenance, no map depends on the node's replicas.`,
		flags: a.minReplicasFlag, check: checkMaintenance, run: runner.setMaintenance,
	}, {
		use: "remove NAME", minArgs: 1, short: "Remove a node that cannot run leave itself",
		long: `

A spare takes its place. Stop the node afterwards.`,
		flags: func(f *pflag.FlagSet) {
			f.BoolVar(&a.change.Force, "force", false, "remove it even if a map loses its last in-sync standby")
		},
		run: runner.removeNode,
	}, {
		use: "admit NAME", minArgs: 1, suggestFor: "moved", short: "Admit a moved or replaced node that cannot run join itself",
		long: `

First make sure that no other machine has the node's data directory. With
--confirm-stopped, admit an empty node in place of the lost one.`,
		flags: a.confirmStoppedFlag, run: runner.admitNode,
	}, {
		use: "on-role NAME [flags] -- COMMAND...", minArgs: 1, short: "Run a command now and whenever a node's role changes",
		long: `

UNDERSTUDY_ROLE is primary, standby or none. A run that fails or exceeds
--timeout (1m) is retried. With NAME=host:port, no monitor is contacted.`,
		flags: a.mapFlag,
		route: toAny, runsProgram: true, timeout: role.DefaultTimeout, check: checkOnRole, run: runner.onRole,
		unusedFlags: "output",
	}, {
		use: "kill NAME", minArgs: 1, short: "Kill a node's process, to test failover",
		run: runner.kill, unusedFlags: "output",
	}, {
		use: "freeze NAME", minArgs: 1, short: "Suspend a node or monitor, to test failover",
		flags: func(f *pflag.FlagSet) {
			f.DurationVar(&a.freezeDuration, "for", defaultFreezeDuration, "resume it after this `TIME`")
		},
		check: checkFreeze, run: runner.freeze,
	}}
}

func (a *arguments) userCommands() []command {
	return []command{{
		use: "list", short: "List the users and their grants",
		run: printResult((*admin.Client).Users, show.Users),
	}, {
		use: "add NAME", minArgs: 1, short: "Add a user and print the password",
		long: `

With --write-login or --cert, no password is printed. Applications pass the
login file to --login, or to the Go library. With --map, the file selects that
map for them. Without --map, the user has access to all maps.

An existing user is never changed. The command fails if its access differs, or
if --new-password-file has another password. Generate that file with:

  ` + passwordCommand("NAME"),
		example: `
  understudy user add shop --can write --write-login shop.login`,
		flags: func(f *pflag.FlagSet) {
			a.permissionFlag(f)
			f.StringVar(&a.mapName, "map", "", "grant it for the map `NAME` only")
			f.StringVar(&a.newPasswordFile, "new-password-file", "", "use the generated password in `FILE`")
			a.credentialFlags(f)
		},
		check: checkNewUser, printsSecret: printsPassword, run: runner.addUser,
	}, {
		use: "grant NAME", minArgs: 1, short: "Give a user access to a map, or to all maps",
		long: `

This replaces the user's grant for the same map, and keeps the others. The
strongest grant that covers a map applies. admin requires --all-maps.`,
		example: `
  understudy user grant shop --can read --map prices`,
		flags: func(f *pflag.FlagSet) {
			a.permissionFlag(f)
			a.grantScopeFlags(f)
		},
		check: checkGrant, run: runner.grant,
	}, {
		use: "revoke NAME", minArgs: 1, short: "Remove one of a user's grants",
		long: `

Requests and watches that depended on the grant are canceled. --all-maps
removes only the grant for all maps, and keeps those for single maps.`,
		example: `
  understudy user revoke shop --map prices`,
		flags: a.grantScopeFlags, check: checkGrantScope, run: runner.revoke,
	}, {
		use: "refresh-login FILE", minArgs: 1, short: "Update the addresses and certificates in a login file",
		long: `

The file keeps its user, password and map, and the user is not changed. Run it
on a cluster machine, or with credentials that can read all maps.`,
		run: runner.refreshLogin, unusedFlags: "output",
	}, {
		use: "remove NAME", minArgs: 1, suggestFor: "delete", short: "Remove a user and cancel their requests",
		run: runner.removeUser,
	}, {
		use: "rotate NAME", minArgs: 1, suggestFor: "passwd", short: "Issue a second password; --finish revokes the first",
		flags: func(f *pflag.FlagSet) {
			f.BoolVar(&a.finish, "finish", false, "revoke the older of the two passwords")
			a.credentialFlags(f)
		},
		check: checkRotation, printsSecret: printsPassword, run: runner.rotatePassword,
	}}
}
