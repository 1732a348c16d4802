package cli

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"os"
	"strings"

	"understudy.example/client/operations/program"
	"understudy.example/client/operations/role"
	"understudy.example/pkg/protocol"
)

// nodeOnRoleCommand implements node on-role.
type nodeOnRoleCommand struct {
	node    string
	address string // empty unless the operand is NAME=host:port
	program []string
	mapName string
}

func (c *nodeOnRoleCommand) spec() spec {
	return spec{
		use:   "on-role NAME [flags] -- COMMAND...",
		short: "Run a command now and whenever a node's role changes",
		long: `

UNDERSTUDY_ROLE is primary, standby or none. A run that fails or exceeds
--timeout (1m) is retried. With NAME=host:port, no monitor is contacted.`,

		minArgs:     1,
		runsProgram: true,
		mapName:     &c.mapName,
		unusedFlags: "output",
		check:       c.check,
		route:       toAny,
		timeout:     role.DefaultTimeout,
	}
}

func (c *nodeOnRoleCommand) check(line commandLine) (err error) {
	c.program = line.program
	c.node, c.address, err = parseWatchedNode(line.operand())
	return err
}

// parseWatchedNode parses the operand of node on-role: NAME or NAME=host:port.
func parseWatchedNode(operand string) (name, address string, err error) {
	name, address, hasAddress := strings.Cut(operand, "=")
	if err := protocol.CheckName("node", name); err != nil {
		return "", "", err
	}
	if !hasAddress {
		return name, "", nil
	}

	host, port, err := net.SplitHostPort(address)
	if err != nil || host == "" || port == "" || protocol.CheckAddress(address) != nil {
		return "", "", fmt.Errorf("%q is not of the form NAME or NAME=host:port, for example app1=10.0.0.1:8080",
			operand)
	}
	return name, address, nil
}

// run runs the program whenever the node's role changes, until interrupted.
func (c *nodeOnRoleCommand) run(ctx context.Context, s session) error {
	child := program.Command{Args: c.program, Stdout: os.Stdout, Stderr: os.Stderr, Detach: true}
	if err := child.Check(); err != nil {
		return err
	}

	return role.Run(ctx, role.Options{
		Node:     c.node,
		Address:  c.address,
		Map:      cmp.Or(c.mapName, protocol.DefaultMapName),
		Monitors: s.addresses,
		Timeout:  s.timeout,
		HTTP:     s.monitors.HTTP(),
		Start:    child.Start,
		Notify:   s.notify,
	})
}
