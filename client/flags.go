package main

import (
	"context"
	"slices"
	"strings"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/client/lock"
	"understudy.example/client/role"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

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
                       have JSON, as -get-state prints it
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
  -restore F           fill an empty cluster from F, with users and settings
  -restore F -map N    restore one map as the new map N; -from NAME: its name in F,
                       if that differs. -replace: in the place of the map N,
                       whose keys are kept in another map

status
  -status              show nodes, maps and monitors, and whether a failover is
                       possible now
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
                       those are lost (-primary-is-stopped: you made sure)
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
                       -peers that lists the present monitors and itself
  -remove-monitor N    remove the monitor N; then stop it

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

// command describes one thing that the client can do, such as -lock. Messages call it an action.
type command struct {
	name    string // of its flag
	operand string // stands for the flag's value in messages; empty if the flag has none
	// options names the flags that it takes, separated by spaces. A flag that no command names here,
	// such as -timeout, is for all commands.
	options     string
	runsProgram bool // a program and its arguments follow after "--"

	timeout time.Duration // the default of -timeout; 0: defaultTimeout
	ttl     time.Duration // the default of -ttl

	// check refuses a wrong operand, or a wrong value of an option. It may be nil. The parser puts the
	// command's name before its error.
	check func(*invocation) error
	// confirm refuses a dangerous command that lacks its -yes or -reason. It may be nil. It is called
	// after the other checks, so that the user is not asked to confirm a mistake.
	confirm func(*invocation) error
	// do carries the command out. It is nil for those that need no cluster: see [Process.runLocal].
	do func(action, context.Context) error
}

// commands has a row for each command, in the groups of the help.
//
// To add an option to a command, name it in the row. Then give it a field of [invocation], a flag in
// [parseArgs] and a line in [usage]. These three are in args.go.
var commands = []*command{
	// Data.
	{name: "get", operand: "KEY", options: "map revision", check: checkKey, do: action.get},
	{name: "put", operand: "KEY=VALUE", options: "map ttl idempotency-key", check: checkPair, do: action.put},
	{
		name: "delete", operand: "KEY", options: "map prefix yes idempotency-key",
		check: checkKey, confirm: confirmDelete, do: action.delete,
	},
	{name: "list", options: "map prefix revision", do: action.list},
	{name: "update", options: "map idempotency-key", check: checkUpdate, do: action.update}, // chooseCommand checks -file
	{name: "get-state", operand: "primary|standby|NAME", options: "map", check: needsNode, do: action.getState},
	{name: "watch", options: "map prefix", do: action.watch},

	// Maps.
	{name: "maps", do: action.maps},
	{name: "create-map", operand: "NAME", check: checkMapName, do: action.createMap},
	{
		name: "drop-map", operand: "NAME", options: "yes primary-is-stopped",
		check: checkMapName, confirm: confirmDropMap, do: action.dropMap,
	},

	// Backups.
	{name: "backup", operand: "FILE", options: "map", timeout: backupTimeout, check: checkBackup, do: action.backup},
	{
		name: "restore", operand: "FILE", options: "map from replace",
		timeout: backupTimeout, check: checkBackup, do: action.restore,
	},

	// Status and settings.
	{name: "status", do: printed((*admin.Client).Cluster, show.Status)},
	{name: "explain", do: printed((*admin.Client).Explain, show.Explain)},
	{name: "history", do: printed((*admin.Client).History, show.History)},
	{name: "events", do: action.events},
	{name: "settings", do: printed((*admin.Client).Settings, show.Settings)},
	{name: "set", operand: "NAME=VALUE[,...]", options: "force", check: checkSettings, do: action.set},

	// Change of the primary.
	{name: "switchover", options: "map to reason", do: action.changePrimary},
	{
		name: "failover", options: "map to force reason primary-is-stopped",
		confirm: confirmFailover, do: action.changePrimary,
	},
	{name: "pause", do: action.pause},
	{name: "resume", do: action.pause},

	// The user's programs.
	{
		name: "on-role", operand: "NODE", options: "map", runsProgram: true,
		timeout: role.DefaultLimit, check: checkOnRole, do: action.onRole,
	},
	{
		name: "lock", operand: "NAME", options: "map ttl no-wait hold", runsProgram: true,
		ttl: lock.DefaultTTL, check: checkLock, do: action.lock,
	},

	// Nodes and monitors.
	{name: "maintenance", operand: "NAME=on|off", options: "force", check: checkMaintenance, do: action.maintenance},
	{name: "moved", operand: "NAME", check: needsNode, do: action.moved},
	{name: "remove", operand: "NAME", check: needsNode, do: action.remove},
	{name: "adopt", operand: "NAME", options: "force reason", check: needsNode, confirm: confirmAdopt, do: action.adopt},
	{name: "adopt-all", options: "force reason", confirm: confirmAdopt, do: action.adopt},
	{name: "add-monitor", operand: "NAME=ADDRESS", check: checkNewMonitor, do: action.addMonitor},
	{name: "remove-monitor", operand: "NAME", check: needsMonitor, do: action.removeMonitor},

	// Encryption.
	{name: "new-secret"},
	{name: "ca", check: checkCA},

	// Users.
	{name: "add-user", operand: "NAME", options: "map can cert", check: checkNewUser, do: action.changeUser},
	{name: "users", do: printed((*admin.Client).Users, show.Users)},
	{name: "remove-user", operand: "NAME", check: needsUser, do: action.changeUser},
	{name: "new-password", operand: "NAME", options: "cert", check: needsUser, do: action.changeUser},
	{name: "drop-old-password", operand: "NAME", check: needsUser, do: action.changeUser},

	// Tests.
	{name: "kill-primary", options: "map", do: action.killPrimary},
	{name: "kill", operand: "NAME", check: needsNode, do: action.kill},
	{name: "freeze", operand: "NAME", options: "for", check: needsNode, do: action.freeze},
}

// commandNamed returns the command of a flag, or nil. -get_state is another spelling of -get-state.
func commandNamed(flag string) *command {
	name := strings.ReplaceAll(flag, "_", "-")
	for _, c := range commands {
		if c.name == name {
			return c
		}
	}
	return nil
}

// commandsWith returns the names of the commands whose rows name an option.
func commandsWith(option string) []string {
	var names []string
	for _, c := range commands {
		if slices.Contains(strings.Fields(c.options), option) {
			names = append(names, c.name)
		}
	}
	return names
}

// invocation is a parsed command line.
type invocation struct {
	command    *command
	operand    string // the value of the command's flag
	file       string
	order      wire.ChangeOrder // of -switchover and -failover
	freeze     time.Duration    // of -freeze
	prefix     string           // of -watch, -list and -delete
	prefixText string           // the prefix as it was typed
	byPrefix   bool             // -prefix was given, maybe empty
	mapName    string           // of data and of changes of the primary; empty: the default map
	yes        string           // of -drop-map and -delete
	from       string           // of -restore
	replace    bool             // of -restore
	key        string           // of writes
	revision   uint64           // of -get and -list; 0: the present one
	ttl        time.Duration    // of -put, where 0 is for ever, and of -lock
	monitors   []string
	timeout    time.Duration
	json       bool

	program []string      // of -lock and -on-role
	noWait  bool          // of -lock
	hold    time.Duration // of -lock

	can        protocol.Right // of -add-user
	secretFile string         // empty: connections are not encrypted, unless there is a user
	user       string
	passwordIn string // a file
	caFile     string
	certTo     string // of -add-user and -new-password; empty: they get a password
}

const (
	defaultMonitor = "127.0.0.1:8080"
	defaultTimeout = 5 * time.Second
	backupTimeout  = time.Minute // one slow request of thousands would end a backup or a restore
	defaultFreeze  = 5 * time.Second
	envMonitor     = "UNDERSTUDY_MONITOR"
	envSecretFile  = "UNDERSTUDY_SECRET_FILE"
	envUser        = "UNDERSTUDY_USER"
	envPassword    = "UNDERSTUDY_PASSWORD_FILE"
	envCAFile      = "UNDERSTUDY_CA_FILE"
)
