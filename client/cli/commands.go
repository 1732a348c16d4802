package cli

// Commands returns a new instance of every command.
func Commands() commandTree {
	return commandTree{
		originalForms: &originalForms{
			update:      new(updateCommand),
			killPrimary: new(killPrimaryCommand),
			getState:    new(getStateCommand),
		},
		sections: sections(),
	}
}

// sections returns the headings of the root's help, in order.
func sections() []section {
	return []section{{
		title:    "Keys",
		commands: keysCommands(),
	}, {
		title:    "Availability",
		commands: availabilityCommands(),
	}, {
		title:    "This machine (as root)",
		commands: machineCommands(),
	}, {
		title: "Administration",
		groups: []group{{
			name:       "backup",
			short:      "Save, verify and restore backups",
			suggestFor: "snapshot",
			commands:   backupCommands(),
		}, {
			name:     "cluster",
			short:    "Show the token, ui, events or ca; finish-upgrade; recover",
			commands: clusterCommands(),
		}, {
			name:       "config",
			short:      "List and set cluster settings, such as paused=true (no failover)",
			suggestFor: "settings pause resume",
			commands:   configCommands(),
		}, {
			name:     "map",
			short:    "List, create and delete maps",
			commands: mapsCommands(),
		}, {
			name:     "monitor",
			short:    "Add and remove monitors",
			commands: monitorCommands(),
		}, {
			name:       "node",
			short:      "List, admit, remove, kill or freeze nodes; start or end maintenance",
			suggestFor: "member",
			commands:   nodeCommands(),
		}, {
			name:     "redis",
			short:    "Check a Redis workload; copy its data in or out; declare a cache",
			commands: redisCommands(),
		}, {
			name:       "user",
			short:      "List, add and remove users; rotate their passwords",
			suggestFor: "auth",
			commands:   userCommands(),
		}},
	}}
}
