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
	"understudy.example/client/setup"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// This file defines the command line. To add an option to an action:
//
//  1. Name it in the action's row of [actions].
//  2. Give it a field in [arguments], and a flag in [arguments.newFlagSet]. An option of -lock gets its field in
//     [lock.Options] instead, next to the code that uses it.
//  3. Explain it on the action's page in [helpGroups].
//
// A new action needs a row, a page in helpGroups, and a method of [runner].

const (
	defaultMonitor        = "127.0.0.1:8080"
	defaultTimeout        = 5 * time.Second
	defaultFreezeDuration = 5 * time.Second
	// backupTimeout is the default of -timeout for backups and restores. They send thousands of requests, and a
	// single one that times out ends them.
	backupTimeout = time.Minute
	// monitorsTimeout is the default of -timeout for a change of the monitors. With the test of a bucket, one takes up to
	// 12 s. The order's deadline is a tenth before the timeout.
	monitorsTimeout = 15 * time.Second
)

// These environment variables stand in for flags that are not given.
const (
	envLogin        = "UNDERSTUDY_LOGIN"
	envMonitor      = "UNDERSTUDY_MONITOR"
	envSecretFile   = "UNDERSTUDY_SECRET_FILE"
	envUser         = "UNDERSTUDY_USER"
	envPasswordFile = "UNDERSTUDY_PASSWORD_FILE"
	envCAFile       = "UNDERSTUDY_CA_FILE"
)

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
	// Set-up.
	{
		name: "init", options: "name listen virtual-address bucket bucket-key-file replace token-file",
		timeout: setup.DefaultTimeout, check: checkSetup,
	},
	{
		name: "join", options: "name listen follower replace primary-is-stopped token-file",
		timeout: setup.DefaultTimeout, check: checkSetup,
	},
	{name: "token", timeout: setup.DefaultTimeout, check: checkSetup},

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
	{name: "status", run: runner.status},
	{name: "health", failure: problem.ExitUnavailable, run: runner.health},
	{name: "page", options: "port", check: checkPage, run: runner.page},
	{name: "explain", run: printAction((*admin.Client).Explain, show.Explain)},
	{name: "history", run: runner.history},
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
		name: "lock", operand: "NAME", options: "map ttl no-wait wait skip hold", runsCommand: true,
		ttl: lock.DefaultTTL, check: checkLock, run: runner.lock,
	},

	// Nodes and monitors.
	{
		name: "maintenance", operand: "NAME=on|off", options: "force",
		check: checkMaintenance, run: runner.setMaintenance,
	},
	{name: "moved", operand: "NAME", options: "primary-is-stopped", check: needsNode, run: runner.recordMove},
	{name: "remove", operand: "NAME", check: needsNode, run: runner.removeNode},
	{
		name: "adopt", operand: "NAME", options: "force reason",
		check: needsNode, confirm: confirmAdopt, run: runner.adopt,
	},
	{name: "adopt-all", options: "force reason", confirm: confirmAdopt, run: runner.adopt},
	{name: "add-monitor", operand: "NAME=ADDRESS", timeout: monitorsTimeout, check: checkNewMonitor, run: runner.addMonitor},
	{name: "remove-monitor", operand: "NAME", timeout: monitorsTimeout, check: needsMonitor, run: runner.removeMonitor},
	{name: "finish-upgrade", run: runner.finishUpgrade},

	// Encryption.
	{name: "new-secret"},
	{name: "ca"},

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

// worksAtNodes reports whether a node can answer the action, also while no monitor does. Orders go only to the monitors.
// A node refuses most of them for good, which would end the wait for a monitor that is starting.
func (a *action) worksAtNodes() bool {
	return slices.Contains([]string{
		"get", "put", "delete", "list", "update", "get-state", "watch", "lock", "on-role",
		"backup", "status", "health", "events", "page",
	}, a.name)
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

	setup     setup.Options   // the options of -init and -join
	tokenFile string          // their -token-file
	given     map[string]bool // the options on the command line

	// These are options of all actions.
	monitorsText string   // -monitor as it was typed
	monitors     []string // host:port of each monitor
	advice       string   // what to do if none answers; empty for the default
	timeout      time.Duration
	format       string // -o as it was typed
	json         bool   // the format is JSON
	secretFile   string // without it and without a user, connections are not encrypted
	user         string
	passwordFile string
	caFile       string
	loginFile    string // the file to log in with; it replaces the monitors and the four above
	newLoginFile string // the file that -add-user or -new-password writes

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
	port           int              // of -page; 0 means a free one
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
	fs.StringVar(&a.loginFile, "login", "", "`FILE`")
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

	// -init and -join. Both also take -replace, and -join takes -primary-is-stopped.
	fs.StringVar(&a.tokenFile, "token-file", "", "`FILE`")
	fs.StringVar(&a.setup.Name, "name", "", "`NAME`")
	fs.StringVar(&a.setup.Listen, "listen", "", "`IP:PORT`")
	fs.StringVar(&a.setup.VirtualAddress, "virtual-address", "", "`IP`")
	fs.StringVar(&a.setup.BucketURL, "bucket", "", "`URL`")
	fs.StringVar(&a.setup.BucketKeyFile, "bucket-key-file", "", "`FILE`")
	fs.BoolVar(&a.setup.Follower, "follower", false, "")

	// -page.
	fs.IntVar(&a.port, "port", 0, "`N`")

	// -lock, which also takes -map and -ttl.
	fs.BoolVar(&a.lock.NoWait, "no-wait", false, "")
	fs.Func("wait", "`DURATION`", a.setLockWait)
	fs.BoolVar(&a.lock.Skip, "skip", false, "")
	fs.DurationVar(&a.lock.Hold, "hold", 0, "")
	return fs
}
