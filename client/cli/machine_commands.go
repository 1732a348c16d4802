package cli

// machineCommands returns a new instance of each command in this group.
func machineCommands() []command {
	return []command{
		new(initCommand),
		new(joinCommand),
		new(leaveCommand),
	}
}
