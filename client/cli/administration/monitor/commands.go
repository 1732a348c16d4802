// Package monitor implements the subcommands of understudy monitor, which add and remove monitors and the witness.
//
// The package may import pkg and the CLI's other packages, except cli and the other groups of commands.
package monitor

import "understudy.example/client/cli/framework"

// Commands returns a new instance of each command in this group.
func Commands() []framework.Command {
	return []framework.Command{
		new(addCommand),
		new(removeCommand),
	}
}
