package node

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"os"
	"strings"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/program"
	"understudy.example/client/operations/role"
	"understudy.example/pkg/protocol"
)

// onRoleCommand implements node on-role.
type onRoleCommand struct {
	node    string
	address string // empty unless the operand is NAME=host:port
	program []string
	mapName string
}

func (c *onRoleCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "on-role NAME [flags] -- COMMAND...",
		Short: "Run a command now and whenever a node's role changes",
		Long: `

UNDERSTUDY_ROLE is primary, standby or none. A run that fails or exceeds
--timeout (1m) is retried. With NAME=host:port, no monitor is contacted.`,

		MinArgs:     1,
		RunsProgram: true,
		MapName:     &c.mapName,
		UnusedFlags: "output",
		Check:       c.check,
		Route:       framework.ToAny,
		Timeout:     role.DefaultTimeout,
	}
}

func (c *onRoleCommand) check(line framework.CommandLine) (err error) {
	c.program = line.Program
	c.node, c.address, err = parseWatchedNode(line.Operand())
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

// Run runs the program whenever the node's role changes, until interrupted.
func (c *onRoleCommand) Run(ctx context.Context, s framework.Session) error {
	child := program.Command{Args: c.program, Stdout: os.Stdout, Stderr: os.Stderr, Detach: true}
	if err := child.Check(); err != nil {
		return err
	}

	return role.Run(ctx, role.Options{
		Node:     c.node,
		Address:  c.address,
		Map:      cmp.Or(c.mapName, protocol.DefaultMapName),
		Monitors: s.Addresses,
		Timeout:  s.Timeout,
		HTTP:     s.Monitors.HTTP(),
		Start:    child.Start,
		Notify:   s.Notify,
	})
}
