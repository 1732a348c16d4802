package cli

// section is a heading in the root's help, with the commands or groups under it.
type section struct {
	title    string
	commands []command
	groups   []group
}

// group is a command that only has subcommands.
type group struct {
	name, short string
	suggestFor  string // separated by spaces
	commands    []command
}

// allCommands returns a new instance of every command except the [originalForms], in the order of the root's help.
func allCommands() []section {
	return []section{{
		title: "Keys",
		commands: []command{
			new(getCommand),
			new(putCommand),
			new(incrementCommand),
			new(touchCommand),
			new(ttlCommand),
			new(deleteCommand),
			new(listCommand),
			new(watchCommand),
			new(lockCommand),
			new(proxyCommand),
			new(devCommand),
		},
	}, {
		title: "Availability",
		commands: []command{
			new(statusCommand),
			new(healthCommand),
			new(switchoverCommand),
			new(failoverCommand),
		},
	}, {
		title: "This machine (as root)",
		commands: []command{
			new(initCommand),
			new(joinCommand),
			new(leaveCommand),
		},
	}, {
		title: "Administration",
		groups: []group{{
			name:       "backup",
			short:      "Save, verify and restore backups",
			suggestFor: "snapshot",
			commands: []command{
				new(backupSaveCommand),
				new(backupListCommand),
				new(backupVerifyCommand),
				new(backupRestoreCommand),
			},
		}, {
			name:  "cluster",
			short: "Show the token, ui, events or ca; finish-upgrade; recover",
			commands: []command{
				new(clusterTokenCommand),
				new(clusterUICommand),
				new(clusterEventsCommand),
				new(clusterCACommand),
				new(clusterNewSecretCommand),
				new(clusterFinishUpgradeCommand),
				new(clusterRecoverCommand),
			},
		}, {
			name:       "config",
			short:      "List and set cluster settings, such as paused=true (no failover)",
			suggestFor: "settings pause resume",
			commands: []command{
				new(configListCommand),
				new(configSetCommand),
			},
		}, {
			name:  "map",
			short: "List, create and delete maps",
			commands: []command{
				new(mapListCommand),
				new(mapCreateCommand),
				new(mapDeleteCommand),
			},
		}, {
			name:  "monitor",
			short: "Add and remove monitors",
			commands: []command{
				new(monitorAddCommand),
				new(monitorRemoveCommand),
			},
		}, {
			name:       "node",
			short:      "List, admit, remove, kill or freeze nodes; start or end maintenance",
			suggestFor: "member",
			commands: []command{
				new(nodeListCommand),
				new(nodeMaintenanceCommand),
				new(nodeRemoveCommand),
				new(nodeAdmitCommand),
				new(nodeOnRoleCommand),
				new(nodeKillCommand),
				new(nodeFreezeCommand),
			},
		}, {
			name:  "redis",
			short: "Check a Redis workload; copy its data in or out; declare a cache",
			commands: []command{
				new(redisCheckCommand),
				new(redisCopyCommand),
				new(redisCacheCommand),
			},
		}, {
			name:       "user",
			short:      "List, add and remove users; rotate their passwords",
			suggestFor: "auth",
			commands: []command{
				new(userListCommand),
				new(userAddCommand),
				new(userGrantCommand),
				new(userRevokeCommand),
				new(userRefreshLoginCommand),
				new(userRemoveCommand),
				new(userRotateCommand),
			},
		}},
	}}
}
