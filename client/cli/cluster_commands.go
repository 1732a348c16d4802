package cli

// clusterCommands returns a new instance of each command in this group.
func clusterCommands() []command {
	return []command{
		new(clusterTokenCommand),
		new(clusterUICommand),
		new(clusterEventsCommand),
		new(clusterCACommand),
		new(clusterNewSecretCommand),
		new(clusterFinishUpgradeCommand),
		new(clusterRecoverCommand),
	}
}
