package main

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

var errNoProgram = errors.New("the command is missing: write it last, after --")

func checkLock(in *invocation) error {
	if len(in.program) == 0 {
		return errNoProgram
	}
	return in.lockOptions().Validate()
}

func checkOnRole(in *invocation) error {
	if len(in.program) == 0 {
		return errNoProgram
	}
	_, _, err := in.watchedNode()
	return err
}

func (in *invocation) lockOptions() lock.Options {
	return lock.Options{Name: in.operand, TTL: in.ttl, NoWait: in.noWait, Hold: in.hold}
}

// watchedNode parses NAME or NAME=host:port.
func (in *invocation) watchedNode() (name, address string, err error) {
	name, address, given := strings.Cut(in.operand, "=")
	if err := protocol.CheckName("node", name); err != nil {
		return "", "", err
	}
	if host, port, bad := net.SplitHostPort(address); given && (bad != nil || host == "" || port == "" || protocol.CheckAddress(address) != nil) {
		return "", "", fmt.Errorf("%q is not of the form NAME or NAME=host:port, for example app1=10.0.0.1:8080", in.operand)
	}
	return name, address, nil
}

func (a action) lock(ctx context.Context) error {
	// Each of these signals ends the wait. Once the command runs, it gets them.
	forwarded := program.Forwarded()
	signals := make(chan os.Signal, len(forwarded))
	signal.Notify(signals, forwarded...)
	defer signal.Stop(signals)
	ctx, stop := signal.NotifyContext(ctx, forwarded...)
	defer stop()
	cmd := program.Command{Args: a.in.program, Stdin: os.Stdin, Stdout: os.Stdout, Stderr: os.Stderr, Signals: signals}
	if err := cmd.Check(); err != nil {
		return err
	}
	view, err := a.api.Map(ctx, a.in.mapName)
	if err != nil {
		return err
	}
	options := a.library()
	options.Hold = a.in.timeout
	c, err := understudy.Open(options)
	if err != nil {
		return err
	}
	defer c.Close()
	service, end := c.Service(view.Map)
	defer end()
	host, _ := os.Hostname() // only for people
	o := a.in.lockOptions()
	o.Service, o.Map, o.Dropped = service, view.Map, c.Dropped
	o.Holder, o.Start, o.Say = fmt.Sprintf("process %d on %s", os.Getpid(), host), cmd.Start, a.say
	code, err := lock.Run(ctx, o)
	if code != 0 {
		return &program.ExitError{Code: code}
	}
	return err
}

func (a action) onRole(ctx context.Context) error {
	cmd := program.Command{Args: a.in.program, Stdout: os.Stdout, Stderr: os.Stderr, Detach: true}
	if err := cmd.Check(); err != nil {
		return err
	}
	node, address, err := a.in.watchedNode()
	if err != nil {
		return err
	}
	return role.Run(ctx, role.Options{
		Node: node, Address: address, Map: cmp.Or(a.in.mapName, protocol.DefaultMapName), Monitors: a.in.monitors,
		Limit: a.in.timeout, HTTP: a.api.HTTP(), Start: cmd.Start, Say: a.say,
	})
}
