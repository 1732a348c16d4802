// Package availability implements the commands that report on availability or move a primary: status, health,
// switchover and failover.
//
// The package may import pkg and the CLI's other packages, except cli and the other groups of commands.
package availability

import "understudy.example/client/cli/framework"

// Commands returns a new instance of each command in this group.
func Commands() []framework.Command {
	return []framework.Command{
		new(statusCommand),
		new(healthCommand),
		new(switchoverCommand),
		new(failoverCommand),
	}
}
