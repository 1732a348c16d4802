package cli

// nodeCommands returns a new instance of each command in this group.
func nodeCommands() []command {
	return []command{
		new(nodeListCommand),
		new(nodeMaintenanceCommand),
		new(nodeRemoveCommand),
		new(nodeAdmitCommand),
		new(nodeOnRoleCommand),
		new(nodeKillCommand),
		new(nodeFreezeCommand),
	}
}
