package main

import (
	"context"
	"flag"
	"slices"
	"strings"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/client/lock"
	"understudy.example/client/role"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// This file defines the command line. To add an option to an action:
//
//  1. Name it in the action's row of [actions].
//  2. Give it a field in [arguments], and a flag in [arguments.newFlagSet]. An option of -lock gets its field in
//     [lock.Options] instead, next to the code that uses it.
//  3. Describe it in [usage].
//
// A new action needs a row, a line in usage, and a method of [runner].

const (
	defaultMonitor        = "127.0.0.1:8080"
	defaultTimeout        = 5 * time.Second
	defaultFreezeDuration = 5 * time.Second
	// backupTimeout is the default of -timeout for backups and restores. They send thousands of requests, and a
	// single one that times out ends them.
	backupTimeout = time.Minute
)

// These environment variables stand in for flags that are not given.
const (
	envMonitor      = "UNDERSTUDY_MONITOR"
	envSecretFile   = "UNDERSTUDY_SECRET_FILE"
	envUser         = "UNDERSTUDY_USER"
	envPasswordFile = "UNDERSTUDY_PASSWORD_FILE"
	envCAFile       = "UNDERSTUDY_CA_FILE"
)

// usage is the text of -help. The completion of shells offers the flags that it mentions.
const usage = `client sends one action to a cluster, through its monitors.
The action needs no dash: client status is client -status.

data
  -get K               print the value of a key; -revision N: as it was
  -put K=V             set one key; -ttl 30s: delete it after that time, unless it
                       is written again
  -delete K            delete one key
  -delete -prefix P    delete all keys that begin with P; -yes P repeats the prefix
  -list                print the keys; -prefix P: only those that begin with P;
                       -o json: with their values; -revision N: as they were
  -update -file F      set all keys of the key=value lines in F, or none of them,
                       and print the map (F may be -, standard input). F may also
                       have JSON, as -get-state prints it, be *.env or *.properties,
                       or an export of etcd or Consul
  -get-state WHO       print a replica's map. primary, standby: with every
                       acknowledged write; it waits for such a replica. A node's
                       name: that copy as it is, with a warning if it is behind
  -watch               print all keys, and then every change until Ctrl-C;
                       -prefix P: only keys that begin with P

                       of all of these: -map NAME for another map than "default"

maps
  -maps                list the maps
  -create-map NAME     create a map; the monitors spread maps over the nodes
  -drop-map NAME       delete a map with all its data; -yes NAME repeats the name
                       (-primary-is-stopped: you made sure, and it is not heard)

backups (F may be -, standard output or input)
  -backup F            write all maps, users and settings to F; -map NAME: one map
                       (while no monitor runs, name a node with -monitor)
  -restore F           fill an empty cluster from F, with users and settings
  -restore F -map N    restore one map as the new map N; -from NAME: its name in F,
                       if that differs. -replace: in the place of the map N,
                       whose keys are kept in another map
  -restore F -force -reason TEXT
                       restore the maps whose copies are all lost onto new nodes;
                       users and settings stay. It takes -map, and like -failover
                       also -primary-is-stopped and -discard
  -check-backup F      verify F and print what it has; it needs no cluster

status
  -status              show nodes, maps and monitors, and whether a failover is
                       possible now. -monitor may name a node, too
  -health              exit with 0 if all maps are served and a failover is
                       possible, with 1 if they are only served, else with 3.
                       If -monitor names a node, 0 needs that node to be well
  -explain             show for each node whether it can be promoted now, and why
                       not; and what would happen if the primary failed
  -history             show past events of the cluster
  -events              print the primary, and new events until Ctrl-C

settings of the cluster
  -settings            list them with their meaning
  -set NAME=VALUE      change one, or several: -set NAME=VALUE,NAME=VALUE
                       (-force: even if writes stop, because of min-copies)

change of the primary (-map NAME: of another map than "default")
  -switchover          change the primary without failed requests;
                       -to NAME chooses the new one
  -failover            replace a primary that does not respond; -to NAME chooses
                       the new one, which must hold every acknowledged write.
                       -to NAME -force -reason TEXT: a node that may lack some;
                       those are lost (-primary-is-stopped: you made sure;
                       -discard N,N: also what these running nodes have)
  -pause, -resume      stop automatic failover, and start it again

your programs (-map NAME: of another map than "default")
  -on-role N -- CMD    run CMD now and at each change of the role of node N, with
                       UNDERSTUDY_ROLE set to primary, standby or none. A run that
                       fails or exceeds -timeout (1m) is repeated.
                       N=host:port: ask no monitor for the node's address
  -lock NAME -- CMD    run CMD while holding the lock NAME, and return its exit
                       code. -no-wait: exit with 4 if the lock is taken.
                       -hold 10m: keep it taken for at least that long.
                       -ttl 15s: how long it outlasts a lost machine

nodes and monitors
  -maintenance N=on    start maintenance of node N: its copy is not needed any
                       more; N=off ends the maintenance
                       (-force: even if writes stop, because of -min-copies)
  -moved N             record that the data directory of node N was moved to its
                       current machine. First make sure that no other machine
                       has that directory
  -remove N            remove node N for good; a spare replaces it. Then stop N
  -adopt N -reason T   rebuild a lost or outdated registry from the nodes, with
                       node N as primary. It is refused if another node may hold
                       more, unless -force is given: then those writes are lost
  -adopt-all -reason T the same, and each map gets the node that has all of it
  -add-monitor N=A     add the monitor N at host:port A; start it before, with
                       -peers that lists the present monitors and itself;
                       all monitors must answer, so remove a dead one first
  -remove-monitor N    remove the monitor N; then stop it
  -finish-upgrade      raise the feature level now, and not after seven days. The
                       new features are then on, and the old version is refused

encryption
  -new-secret          print a new secret for -secret-file of all processes
  -ca                  print the certificate by which curl and others verify the
                       processes; it needs -secret-file

users
  -add-user N -can R   add the user N with the right R: read, write or admin, and
                       print its password; for a user that is there, change the
                       right. -map NAME: for this map only.
                       -cert DIR: with a certificate for clients of etcd, which
                       is written to N.crt and N.key, in place of a password
  -users               list the users
  -remove-user N       remove the user N, and end what it does
  -new-password N      print a second password for the user N; -cert DIR: make a
                       certificate
  -drop-old-password N then end the older one

tests
  -kill-primary        kill the primary's process, and show which node takes over
  -kill NAME           kill the process of a node
  -freeze NAME         stop the process of a node or a monitor for a while,
                       -for 5s

options
  -idempotency-key K   with -update, -put and -delete: apply the write only once,
                       even if the command is repeated with the same key
  -monitor ADDRESSES   host:port[,...] of the monitors (or UNDERSTUDY_MONITOR;
                       default 127.0.0.1:8080)
  -secret-file F       the cluster's secret, if it uses encryption (or
                       UNDERSTUDY_SECRET_FILE)
  -user N, -password-file F, -ca-file F
                       log in as a user in place of the secret. The last file has
                       the output of -ca (or UNDERSTUDY_USER and so on)
  -timeout D           how long to try (default 5s; for backups 1m for each request)
  -o json|table        output format
  -version             print the version and the source revision

exit codes: 0 done, 1 failed, 2 usage, 3 unavailable, 4 refused
`

// action describes one thing that the client can do, such as -lock.
type action struct {
	// name is the action's flag, without the dash.
	name string
	// operand is the placeholder for the flag's value in messages. It is empty if the flag takes no value.
	operand string
	// options names the flags that the action takes, separated by spaces. A flag that no row names, such as -timeout,
	// is allowed with every action.
	options string
	// runsCommand is set if a command and its arguments follow after "--".
	runsCommand bool

	timeout time.Duration // the default of -timeout; 0 means defaultTimeout
	ttl     time.Duration // the default of -ttl
	// failure is the exit code of errors that have no other one. 0 means [problem.ExitFailed]. An action sets it if
	// that code is one of its results.
	failure int

	// check refuses a wrong operand, or a wrong value of an option. It may be nil. The parser puts the action's name
	// before its error.
	check func(*arguments) error
	// confirm refuses a dangerous action that lacks its -yes or -reason. It may be nil. It is called after check and
	// after the check of the options, so that the user is not asked to confirm a mistake.
	confirm func(*arguments) error
	// run carries the action out. It is nil for actions that need no cluster: see [Process.runLocal].
	run func(runner, context.Context) error
}

// actions has a row for each action, in the groups of the help.
var actions = []*action{
	// Data.
	{name: "get", operand: "KEY", options: "map revision", check: checkKey, run: runner.get},
	{name: "put", operand: "KEY=VALUE", options: "map ttl idempotency-key", check: checkPair, run: runner.put},
	{
		name: "delete", operand: "KEY", options: "map prefix yes idempotency-key",
		check: checkKey, confirm: confirmDelete, run: runner.delete,
	},
	{name: "list", options: "map prefix revision", run: runner.list},
	// -file is an option of -update too, but chooseAction checks it.
	{name: "update", options: "map idempotency-key", check: checkUpdate, run: runner.update},
	{name: "get-state", operand: "primary|standby|NAME", options: "map", check: needsNode, run: runner.getState},
	{name: "watch", options: "map prefix", run: runner.watch},

	// Maps.
	{name: "maps", run: runner.listMaps},
	{name: "create-map", operand: "NAME", check: checkMapName, run: runner.createMap},
	{
		name: "drop-map", operand: "NAME", options: "yes primary-is-stopped",
		check: checkMapName, confirm: confirmDropMap, run: runner.dropMap,
	},

	// Backups.
	{name: "backup", operand: "FILE", options: "map", timeout: backupTimeout, check: checkBackup, run: runner.backup},
	{
		name: "restore", operand: "FILE", options: "map from replace force reason primary-is-stopped discard",
		timeout: backupTimeout, check: checkBackup, confirm: confirmRestore, run: runner.restore,
	},
	{name: "check-backup", operand: "FILE", check: checkBackup},

	// Status and settings.
	{name: "status", run: printAction((*admin.Client).Cluster, show.Status)},
	{name: "health", failure: problem.ExitUnavailable, run: runner.health},
	{name: "explain", run: printAction((*admin.Client).Explain, show.Explain)},
	{name: "history", run: printAction((*admin.Client).History, show.History)},
	{name: "events", run: runner.events},
	{name: "settings", run: printAction((*admin.Client).Settings, show.Settings)},
	{name: "set", operand: "NAME=VALUE[,...]", options: "force", check: checkSettings, run: runner.changeSettings},

	// Change of the primary.
	{name: "switchover", options: "map to reason", run: runner.changePrimary},
	{
		name: "failover", options: "map to force reason primary-is-stopped discard",
		confirm: confirmFailover, run: runner.changePrimary,
	},
	{name: "pause", run: runner.pauseOrResume},
	{name: "resume", run: runner.pauseOrResume},

	// The user's programs.
	{
		name: "on-role", operand: "NODE", options: "map", runsCommand: true,
		timeout: role.DefaultTimeout, check: checkOnRole, run: runner.onRole,
	},
	{
		name: "lock", operand: "NAME", options: "map ttl no-wait hold", runsCommand: true,
		ttl: lock.DefaultTTL, check: checkLock, run: runner.lock,
	},

	// Nodes and monitors.
	{
		name: "maintenance", operand: "NAME=on|off", options: "force",
		check: checkMaintenance, run: runner.setMaintenance,
	},
	{name: "moved", operand: "NAME", check: needsNode, run: runner.recordMove},
	{name: "remove", operand: "NAME", check: needsNode, run: runner.removeNode},
	{
		name: "adopt", operand: "NAME", options: "force reason",
		check: needsNode, confirm: confirmAdopt, run: runner.adopt,
	},
	{name: "adopt-all", options: "force reason", confirm: confirmAdopt, run: runner.adopt},
	{name: "add-monitor", operand: "NAME=ADDRESS", check: checkNewMonitor, run: runner.addMonitor},
	{name: "remove-monitor", operand: "NAME", check: needsMonitor, run: runner.removeMonitor},
	{name: "finish-upgrade", run: runner.finishUpgrade},

	// Encryption.
	{name: "new-secret"},
	{name: "ca", check: checkCA},

	// Users.
	{name: "add-user", operand: "NAME", options: "map can cert", check: checkNewUser, run: runner.changeUser},
	{name: "users", run: printAction((*admin.Client).Users, show.Users)},
	{name: "remove-user", operand: "NAME", check: needsUser, run: runner.changeUser},
	{name: "new-password", operand: "NAME", options: "cert", check: needsUser, run: runner.changeUser},
	{name: "drop-old-password", operand: "NAME", check: needsUser, run: runner.changeUser},

	// Tests.
	{name: "kill-primary", options: "map", run: runner.killPrimary},
	{name: "kill", operand: "NAME", check: needsNode, run: runner.kill},
	{name: "freeze", operand: "NAME", options: "for", check: needsNode, run: runner.freeze},
}

// actionNamed returns the action with the given flag, or nil. -get_state is another spelling of -get-state.
func actionNamed(flagName string) *action {
	name := strings.ReplaceAll(flagName, "_", "-")
	for _, act := range actions {
		if act.name == name {
			return act
		}
	}
	return nil
}

// actionsWithOption returns the names of the actions whose rows name the option.
func actionsWithOption(option string) []string {
	var names []string
	for _, act := range actions {
		if slices.Contains(strings.Fields(act.options), option) {
			names = append(names, act.name)
		}
	}
	return names
}

// arguments is a parsed command line.
type arguments struct {
	action  *action
	operand string   // the value of the action's flag
	command []string // the words after "--", for -lock and -on-role

	// These are options of all actions.
	monitorsText string   // -monitor as it was typed
	monitors     []string // host:port of each monitor
	timeout      time.Duration
	format       string // -o as it was typed
	json         bool   // the format is JSON
	secretFile   string // without it and without a user, connections are not encrypted
	user         string
	passwordFile string
	caFile       string

	// These are options of some actions. The table says of which.
	mapName        string // empty means the default map; for backups and users, all maps
	prefixText     string // -prefix as it was typed
	prefix         string // the bytes that prefixText stands for
	hasPrefix      bool   // -prefix was given, possibly with an empty value
	revision       uint64 // 0 means the current revision
	ttl            time.Duration
	idempotencyKey string
	file           string
	yes            string
	from           string
	replace        bool
	order          wire.ChangeOrder // -to, -force, -reason, -primary-is-stopped and -discard
	lock           lock.Options     // the options that only -lock has
	right          protocol.Right   // -can
	certDir        string           // without it, a user gets a password instead of a certificate
	freezeDuration time.Duration    // -for
}

// newFlagSet defines a flag for each action and each option. Options are stored in a when the set is parsed.
//
// The help is written by hand, so the description of a flag only has the placeholder of its value, for error
// messages.
func (a *arguments) newFlagSet(env func(string) string) *flag.FlagSet {
	fs := flag.NewFlagSet(programName, flag.ContinueOnError)
	for _, act := range actions {
		if act.operand == "" {
			fs.Bool(act.name, false, "")
		} else {
			fs.String(act.name, "", "`"+act.operand+"`")
		}
	}
	fs.String("get_state", "", "`primary|standby|NAME`") // This is another spelling of -get-state.

	// All actions.
	fs.StringVar(&a.monitorsText, "monitor", "", "`host:port[,...]`")
	fs.DurationVar(&a.timeout, "timeout", defaultTimeout, "")
	fs.StringVar(&a.format, "o", "", "`json|table`")
	fs.StringVar(&a.secretFile, "secret-file", env(envSecretFile), "`FILE`")
	fs.StringVar(&a.user, "user", env(envUser), "`NAME`")
	fs.StringVar(&a.passwordFile, "password-file", env(envPasswordFile), "`FILE`")
	fs.StringVar(&a.caFile, "ca-file", env(envCAFile), "`FILE`")

	// Data, maps and backups.
	fs.StringVar(&a.mapName, "map", "", "`NAME`")
	fs.StringVar(&a.prefixText, "prefix", "", "`PREFIX`")
	fs.Uint64Var(&a.revision, "revision", 0, "`N`")
	fs.DurationVar(&a.ttl, "ttl", 0, "")
	fs.StringVar(&a.idempotencyKey, "idempotency-key", "", "`KEY`")
	fs.StringVar(&a.file, "file", "", "`FILE`")
	fs.StringVar(&a.yes, "yes", "", "`NAME`")
	fs.StringVar(&a.from, "from", "", "`NAME`")
	fs.BoolVar(&a.replace, "replace", false, "")

	// Orders to the monitors.
	fs.StringVar(&a.order.To, "to", "", "`NAME`")
	fs.BoolVar(&a.order.Force, "force", false, "")
	fs.StringVar(&a.order.Reason, "reason", "", "`TEXT`")
	fs.BoolVar(&a.order.PrimaryIsStopped, "primary-is-stopped", false, "")
	fs.Func("discard", "`NAME[,...]`", a.addDiscarded)
	fs.StringVar((*string)(&a.right), "can", "", "`read|write|admin`")
	fs.StringVar(&a.certDir, "cert", "", "`DIR`")
	fs.DurationVar(&a.freezeDuration, "for", defaultFreezeDuration, "")

	// -lock, which also takes -map and -ttl.
	fs.BoolVar(&a.lock.NoWait, "no-wait", false, "")
	fs.DurationVar(&a.lock.Hold, "hold", 0, "")
	return fs
}
