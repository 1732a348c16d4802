package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/signal"
	"strings"

	"understudy.example/client/lock"
	"understudy.example/client/program"
	"understudy.example/client/role"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/understudy"
)

// This file wires lock and node on-role to the cluster and the process. Their logic is in packages lock and role, and
// their flags are in commands.go.

var errNoCommand = errors.New("missing command: specify it last, after --")

func checkLock(args *arguments) error {
	if args.lock.Wait < 0 {
		return errors.New("--wait is negative")
	}
	return args.lockOptions().Validate()
}

func checkOnRole(args *arguments) error {
	_, _, err := args.parseWatchedNode()
	return err
}

// lockOptions returns the lock options given on the command line.
func (a *arguments) lockOptions() lock.Options {
	o := a.lock
	o.Name = a.operand
	o.NoWait = a.changedFlags["wait"] && o.Wait == 0
	return o
}

// parseWatchedNode parses the operand of node on-role: NAME or NAME=host:port.
func (a *arguments) parseWatchedNode() (name, address string, err error) {
	name, address, hasAddress := strings.Cut(a.operand, "=")
	if err := protocol.CheckName("node", name); err != nil {
		return "", "", err
	}
	if !hasAddress {
		return name, "", nil
	}
	host, port, err := net.SplitHostPort(address)
	if err != nil || host == "" || port == "" || protocol.CheckAddress(address) != nil {
		return "", "", fmt.Errorf("%q is not of the form NAME or NAME=host:port, for example app1=10.0.0.1:8080",
			a.operand)
	}
	return name, address, nil
}

// lock runs the command while holding the lock given by the operand. If the command fails, it returns a
// [program.ExitError] with the exit code.
func (r runner) lock(ctx context.Context) error {
	// These signals cancel the wait for the lock. Once the command is running, they are forwarded to it.
	forwarded := program.ForwardedSignals()
	signals := make(chan os.Signal, len(forwarded))
	signal.Notify(signals, forwarded...)
	defer signal.Stop(signals)
	ctx, stop := signal.NotifyContext(ctx, forwarded...)
	defer stop()

	cmd := program.Command{
		Args:    r.args.program,
		Stdin:   os.Stdin,
		Stdout:  os.Stdout,
		Stderr:  os.Stderr,
		Signals: signals,
	}
	if err := cmd.Check(); err != nil {
		return err
	}
	o := r.args.lockOptions()
	o.Start = cmd.Start
	o.Notify = r.notify
	return r.withMap(ctx, func(c *understudy.Client) error {
		o.Client = c
		code, err := lock.Run(ctx, o)
		if code != 0 {
			return &program.ExitError{Code: code}
		}
		return err
	})
}

// onRole runs the command whenever the node's role changes, until interrupted.
func (r runner) onRole(ctx context.Context) error {
	cmd := program.Command{Args: r.args.program, Stdout: os.Stdout, Stderr: os.Stderr, Detach: true}
	if err := cmd.Check(); err != nil {
		return err
	}
	node, address, err := r.args.parseWatchedNode()
	if err != nil {
		return err
	}
	return role.Run(ctx, role.Options{
		Node:     node,
		Address:  address,
		Map:      cmp.Or(r.args.mapName, protocol.DefaultMapName),
		Monitors: r.args.monitors,
		Timeout:  r.args.timeout,
		HTTP:     r.monitors.HTTP(),
		Start:    cmd.Start,
		Notify:   r.notify,
	})
}
