// Package config implements the subcommands of understudy config, which list and change the cluster's settings.
//
// The package may import pkg and the CLI's other packages, except cli and the other groups of commands.
package config

import "understudy.example/client/cli/framework"

// Commands returns a new instance of each command in this group.
func Commands() []framework.Command {
	return []framework.Command{
		new(listCommand),
		new(setCommand),
	}
}
