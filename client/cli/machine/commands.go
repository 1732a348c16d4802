// Package machine implements the commands that configure this machine: init, join and leave.
//
// The package may import pkg and the CLI's other packages, except cli and the other groups of commands.
package machine

import "understudy.example/client/cli/framework"

// Commands returns a new instance of each command in this group.
func Commands() []framework.Command {
	return []framework.Command{
		new(initCommand),
		new(joinCommand),
		new(leaveCommand),
	}
}
