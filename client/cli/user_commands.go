package cli

// userCommands returns a new instance of each command in this group.
func userCommands() []command {
	return []command{
		new(userListCommand),
		new(userAddCommand),
		new(userGrantCommand),
		new(userRevokeCommand),
		new(userRefreshLoginCommand),
		new(userRemoveCommand),
		new(userRotateCommand),
	}
}
