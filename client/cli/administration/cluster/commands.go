// Package cluster implements the subcommands of understudy cluster, which concern the cluster as a whole.
//
// The package may import pkg and the CLI's other packages, except cli and the other groups of commands.
package cluster

import "understudy.example/client/cli/framework"

// Commands returns a new instance of each command in this group.
func Commands() []framework.Command {
	return []framework.Command{
		new(tokenCommand),
		new(uiCommand),
		new(eventsCommand),
		new(caCommand),
		new(newSecretCommand),
		new(finishUpgradeCommand),
		new(recoverCommand),
	}
}
