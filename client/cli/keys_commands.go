package cli

// keysCommands returns a new instance of each command in this group.
func keysCommands() []command {
	return []command{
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
	}
}
