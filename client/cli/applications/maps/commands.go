// Package maps implements the subcommands of understudy map, which manage the maps that hold applications' data.
//
// The package may import pkg and the CLI's other packages, except cli and the other groups of commands.
package maps

import "understudy.example/client/cli/framework"

// Commands returns a new instance of each command in this group.
func Commands() []framework.Command {
	return []framework.Command{
		new(listCommand),
		new(createCommand),
		new(setCommand),
		new(usageCommand),
		new(copyCommand),
		new(deleteCommand),
	}
}
