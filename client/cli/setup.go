package cli

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"time"

	"golang.org/x/term"

	"understudy.example/client/setup"
)

// This file implements the machine setup commands, and locates the cluster of a configured machine.

// optionalTokenTimeout is how long a machine that has already joined waits for a token on standard input. Provisioning
// tools and ssh keep it open without writing.
const optionalTokenTimeout = 10 * time.Second

// errTokenArgument rejects an argument of init, join or cluster token. It does not quote the argument, which is
// probably a token.
var errTokenArgument = errors.New("the token is not accepted as an argument, because other users can read it in ps: " +
	"run join or init --replace, and enter it at the prompt, on standard input or with --token-file FILE")

func checkSetup(args *arguments) error {
	for _, name := range []string{"monitor", "secret-file", "user", "password-file", "ca-file", "login", "output"} {
		if args.changedFlags[name] {
			return fmt.Errorf("this command does not accept --%s: it uses the token and this machine's settings", name)
		}
	}
	if len(args.operands) > 0 {
		return errTokenArgument
	}
	hasBucket := args.changedFlags["bucket"] || args.changedFlags["bucket-key-file"]
	if hasBucket && args.setup.BucketURL == "" && args.setup.BucketKeyFile == "" {
		return errors.New("empty flag value: specify --bucket https://HOST/BUCKET/PREFIX and --bucket-key-file FILE")
	}
	args.setup.Replace, args.setup.ConfirmStopped = args.replace, args.change.ConfirmStopped
	return args.setup.Check()
}

func checkInit(args *arguments) error {
	if args.changedFlags["token-file"] && !args.replace {
		return errors.New("--token-file requires --replace: a new cluster has no token yet")
	}
	return checkSetup(args)
}

// errPromptCanceled reports Ctrl-C or Ctrl-D at the token prompt.
var errPromptCanceled = errors.New("interrupted; nothing was changed")

// readToken returns the token from --token-file, the terminal or standard input. If the input is empty on a machine
// that already belongs to a cluster, it returns that cluster's token.
func (p Process) readToken(ctx context.Context, args *arguments) (setup.Token, error) {
	access, _ := setup.LoadAccess(p.Machine.Root()) // Init and Join report unreadable settings.
	isOptional := len(access.Monitors) > 0 && !args.changedFlags["token-file"]
	text, err := p.readTokenText(ctx, args, isOptional)
	switch {
	case errors.Is(err, errPromptCanceled):
		return setup.Token{}, err
	case err != nil:
		return setup.Token{}, fmt.Errorf("read the token: %w", err)
	case strings.TrimSpace(text) != "":
		return setup.ParseToken(text)
	case isOptional:
		return setup.CurrentToken(ctx, p.Machine)
	}
	return setup.Token{}, errors.New("this command requires the token, at the prompt, on standard input or with " +
		"--token-file FILE: understudy cluster token prints it on any machine of the cluster")
}

// readTokenText reads the input of [Process.readToken]. A blocked read cannot be interrupted, so it is abandoned when
// ctx is done, and the process must then exit.
func (p Process) readTokenText(ctx context.Context, args *arguments, isOptional bool) (string, error) {
	in := p.Stdin
	if args.changedFlags["token-file"] {
		f, err := os.Open(args.tokenFile)
		if err != nil {
			return "", err
		}
		defer func() { _ = f.Close() }()
		in = f
	}
	var text string
	read := func() error {
		// A token may be wrapped, and its writer may keep the input open, so the first valid token ends the input.
		lines := bufio.NewScanner(io.LimitReader(in, setup.MaxTokenBytes))
		for !isToken(text) && lines.Scan() {
			text += strings.TrimSpace(lines.Text())
		}
		return lines.Err()
	}
	var timeoutC <-chan time.Time
	if f, ok := in.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		// Unlike term.ReadPassword, raw mode turns echo off before the prompt appears, and is undone after a signal.
		state, err := term.MakeRaw(int(f.Fd()))
		if err != nil {
			return "", err
		}
		defer func() { _ = term.Restore(int(f.Fd()), state) }()
		fmt.Fprint(p.Stderr, "Token (optional if this machine has already joined): ")
		read = func() (err error) {
			text, err = term.NewTerminal(f, "").ReadPassword("")
			if errors.Is(err, io.EOF) { // In raw mode, Ctrl-C sends no signal.
				fmt.Fprint(p.Stderr, "\r\n")
				return errPromptCanceled
			}
			return err
		}
	} else if isOptional {
		timeoutC = time.After(optionalTokenTimeout)
	}
	done := make(chan error, 1)
	go func() { done <- read() }()
	select {
	case err := <-done:
		return text, err
	case <-timeoutC:
		p.notify("no token on standard input after " + optionalTokenTimeout.String() + ": using this machine's own")
		return "", nil
	case <-ctx.Done():
		return "", ctx.Err()
	}
}

func isToken(text string) bool { _, err := setup.ParseToken(text); return err == nil }

func (r runner) initCluster(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, r.args.timeout)
	defer cancel()
	var token setup.Token
	if r.args.replace {
		if token, err = r.readToken(ctx, r.args); err != nil {
			return err
		}
	}
	return setup.Init(ctx, r.Machine, r.args.setup, token, r.Stdout)
}

func (r runner) join(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, r.args.timeout)
	defer cancel()
	token, err := r.readToken(ctx, r.args)
	if err != nil {
		return err
	}
	return setup.Join(ctx, r.Machine, r.args.setup, token, r.Stdout)
}

func (r runner) leave(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, r.args.timeout)
	defer cancel()
	return setup.Leave(ctx, r.Machine, r.args.setup, r.Stdout)
}

func (r runner) printToken(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, r.args.timeout)
	defer cancel()
	token, err := setup.CurrentToken(ctx, r.Machine)
	if err != nil {
		return err
	}
	r.notify("the " + token.Warning())
	_, err = fmt.Fprintln(r.Stdout, token.Text())
	return err
}

// monitorDownAdvice is the remedy shown on a configured machine if no monitor responds.
const monitorDownAdvice = "see systemctl status understudy-monitor on its machine. " +
	"Failover is unavailable until it is running. For the last known state, run understudy status on a running node. " +
	"If the monitor is permanently lost, see understudy help init"

// loadMachineSettings loads the addresses and the secret from this machine's settings, unless flags or environment
// variables override them. m may be nil.
func (a *arguments) loadMachineSettings(m setup.Machine, env func(string) string) error {
	hasAddresses := a.monitorFlag != "" || env(envMonitor) != ""
	hasLogin := a.secretFile != "" || a.user != "" || a.changedFlags["secret-file"]
	if m == nil || a.loginFile != "" || (hasAddresses && hasLogin) {
		return nil
	}
	access, err := setup.LoadAccess(m.Root())
	if errors.Is(err, setup.ErrNotRoot) && (hasAddresses || hasLogin) {
		return nil
	}
	if err != nil {
		return err
	}
	if !hasAddresses && len(access.Monitors) > 0 {
		a.monitors, a.advice = addressesFor(a.command.route, access), monitorDownAdvice
	}
	// A loopback cluster other than the machine's own is a trial cluster, with a different secret or none.
	isLocalTestCluster := func(address string) bool {
		host, _, _ := net.SplitHostPort(address)
		ip, _ := netip.ParseAddr(host)
		return (host == "localhost" || ip.IsLoopback()) && address != access.Node && !slices.Contains(access.Monitors, address)
	}
	if !hasLogin && (!hasAddresses || !slices.ContainsFunc(a.monitors, isLocalTestCluster)) {
		a.secretFile = access.SecretFile
	}
	return nil
}

// addressesFor returns the cluster's addresses for a route, in order of preference.
func addressesFor(r route, access setup.Access) []string {
	switch {
	case r == toLocalNode && access.Node != "":
		return append([]string{access.Node}, access.Monitors...)
	case r == toLocalNode && access.VIP != "":
		return append(access.Monitors, access.VIP)
	case r == toAny && access.Node != "":
		return append(access.Monitors, access.Node)
	}
	return access.Monitors
}
