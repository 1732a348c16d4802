package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/client/lock"
	"understudy.example/client/role"
)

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

// missing is the error of a check that names what the command line lacks. The user reads "-kill needs"
// and then its text.
type missing string

// Error implements error.
func (m missing) Error() string { return string(m) }

func needsNode(in *invocation) error    { return needsName(in, "a node", "-status") }
func needsMonitor(in *invocation) error { return needsName(in, "a monitor", "-status") }
func needsUser(in *invocation) error    { return needsName(in, "a user", "-users") }

func needsName(in *invocation, of, listedBy string) error {
	if in.operand == "" {
		return missing(fmt.Sprintf("the name of %s; %s lists them", of, listedBy))
	}
	return nil
}
