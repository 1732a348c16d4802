package cli

// mapsCommands returns a new instance of each command in this group.
func mapsCommands() []command {
	return []command{
		new(mapListCommand),
		new(mapCreateCommand),
		new(mapDeleteCommand),
	}
}
