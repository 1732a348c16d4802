// Package backup implements the subcommands of understudy backup, which save, list, verify and restore backups.
//
// The package may import pkg and the CLI's other packages, except cli and the other groups of commands.
package backup

import "understudy.example/client/cli/framework"

// Commands returns a new instance of each command in this group.
func Commands() []framework.Command {
	return []framework.Command{
		new(saveCommand),
		new(listCommand),
		new(verifyCommand),
		new(restoreCommand),
	}
}
