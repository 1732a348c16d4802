package cli

// monitorCommands returns a new instance of each command in this group.
func monitorCommands() []command {
	return []command{
		new(monitorAddCommand),
		new(monitorRemoveCommand),
	}
}
