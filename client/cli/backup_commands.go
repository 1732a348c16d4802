package cli

// backupCommands returns a new instance of each command in this group.
func backupCommands() []command {
	return []command{
		new(backupSaveCommand),
		new(backupListCommand),
		new(backupVerifyCommand),
		new(backupRestoreCommand),
	}
}
