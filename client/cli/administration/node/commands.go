// Package node implements the subcommands of understudy node, which manage nodes and inject faults into them.
//
// The package may import pkg and the CLI's other packages, except cli and the other groups of commands.
package node

import "understudy.example/client/cli/framework"

// Commands returns a new instance of each command in this group.
func Commands() []framework.Command {
	return []framework.Command{
		new(listCommand),
		new(maintenanceCommand),
		new(removeCommand),
		new(admitCommand),
		new(onRoleCommand),
		new(killCommand),
		new(freezeCommand),
	}
}
