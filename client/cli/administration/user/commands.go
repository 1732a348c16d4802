// Package user implements the subcommands of understudy user, which manage users, their grants and their credentials.
//
// The package may import pkg and the CLI's other packages, except cli and the other groups of commands.
package user

import "understudy.example/client/cli/framework"

// Commands returns a new instance of each command in this group.
func Commands() []framework.Command {
	return []framework.Command{
		new(listCommand),
		new(addCommand),
		new(grantCommand),
		new(revokeCommand),
		new(refreshLoginCommand),
		new(removeCommand),
		new(rotateCommand),
	}
}
