// Package redis implements the subcommands of understudy redis, which check a workload, copy its data, declare
// caches and run redis-cli.
//
// The package may import pkg and the CLI's other packages, except cli and the other groups of commands.
package redis

import "understudy.example/client/cli/framework"

// Commands returns a new instance of each command in this group.
func Commands() []framework.Command {
	return []framework.Command{
		new(checkCommand),
		new(copyCommand),
		new(cacheCommand),
		new(cliCommand),
	}
}
