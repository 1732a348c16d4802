package cli

// configCommands returns a new instance of each command in this group.
func configCommands() []command {
	return []command{
		new(configListCommand),
		new(configSetCommand),
	}
}
