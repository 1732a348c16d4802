package cli

// redisCommands returns a new instance of each command in this group.
func redisCommands() []command {
	return []command{
		new(redisCheckCommand),
		new(redisCopyCommand),
		new(redisCacheCommand),
	}
}
