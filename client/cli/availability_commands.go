package cli

// availabilityCommands returns a new instance of each command in this group.
func availabilityCommands() []command {
	return []command{
		new(statusCommand),
		new(healthCommand),
		new(switchoverCommand),
		new(failoverCommand),
	}
}
