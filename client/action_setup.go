package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"

	"understudy.example/client/internal/show"
	"understudy.example/client/setup"
)

// This file has the actions that set a machine up, and finds the cluster of a machine that is set up.

// setsUp reports whether the action is -init, -join or -token. They take the cluster from a token or from the machine.
func (a *action) setsUp() bool { return a.takesToken() || a.name == "token" }

func (a *action) takesToken() bool { return a.name == "init" || a.name == "join" }

// splitToken takes the token of -init or -join out of the command line. It cannot be the value of their flag, because
// it may be left out, and may follow the options.
func splitToken(fs *flag.FlagSet, words []string) (rest []string, token *string) {
	expectToken := false
	for i := 0; i < len(words); i++ {
		if expectToken && (words[i] == "-" || !strings.HasPrefix(words[i], "-")) {
			return slices.Concat(words[:i], words[i+1:]), &words[i]
		}
		name, _, hasValue := strings.Cut(strings.TrimLeft(words[i], "-"), "=")
		if act := actionNamed(name); act != nil && act.takesToken() {
			expectToken = true
		}
		if f := fs.Lookup(name); f != nil && !hasValue && !isBoolFlag(f) {
			i++
		}
	}
	return words, nil
}

func checkSetup(args *arguments) error {
	for _, name := range []string{"monitor", "secret-file", "user", "password-file", "ca-file", "login", "o"} {
		if args.given[name] {
			return fmt.Errorf("it takes no -%s: the token and this machine's settings say where the cluster is", name)
		}
	}
	switch hasBucket := args.given["bucket"] || args.given["bucket-key-file"]; {
	case hasBucket && args.action.name != "init":
		return errors.New("-bucket and -bucket-key-file belong to -init: its token has the bucket's URL and key")
	case hasBucket && args.setup.BucketURL == "" && args.setup.BucketKeyFile == "":
		return errors.New("a value is empty: give -bucket https://HOST/BUCKET/PREFIX and -bucket-key-file FILE")
	}
	args.setup.Replace, args.setup.PrimaryIsStopped = args.replace, args.order.PrimaryIsStopped
	return args.setup.Check()
}

// readToken returns the token of the command line or of standard input. It is zero for -init without one.
func (p Process) readToken(args *arguments) (setup.Token, error) {
	switch {
	case args.token == nil && args.action.name != "join":
		return setup.Token{}, nil
	case args.token != nil && *args.token != "-":
		return setup.ParseToken(*args.token)
	}
	missing := fmt.Errorf("-%s needs the token, as its argument or through a pipe: "+
		"understudy token prints it on any machine of the cluster", args.action.name)
	// A read from a terminal would look like a hang, and Ctrl-C would not end it.
	if w, ok := p.Stdin.(io.Writer); ok && show.IsTerminal(show.Terminal(w)) {
		return setup.Token{}, missing
	}
	text, err := io.ReadAll(io.LimitReader(p.Stdin, setup.MaxToken+1))
	if err != nil {
		return setup.Token{}, fmt.Errorf("read the token: %w", err)
	}
	if len(text) == 0 {
		return setup.Token{}, missing
	}
	return setup.ParseToken(string(text))
}

// setUp carries out -init, -join and -token.
func (p Process) setUp(ctx context.Context, args *arguments) error {
	token, err := p.readToken(args)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, args.timeout)
	defer cancel()
	switch args.action.name {
	case "init":
		return setup.Init(ctx, p.Machine, args.setup, token, p.Stdout)
	case "join":
		return setup.Join(ctx, p.Machine, args.setup, token, p.Stdout)
	}
	token, err = setup.CurrentToken(ctx, p.Machine)
	if err != nil {
		return err
	}
	p.notify("the " + token.Warning())
	_, err = fmt.Fprintln(p.Stdout, token.Text())
	return err
}

// silentMonitorAdvice says what to do on a machine that is set up, if no monitor answers.
const silentMonitorAdvice = "see systemctl status understudy-monitor on its machine. " +
	"Until it runs, there is no failover. understudy status on the machine of a running node shows what is known. " +
	"If the monitor is lost for good, see understudy help init"

// useMachine takes the addresses and the secret from the settings of this machine, unless a flag or a variable gives
// them. m may be nil.
func (a *arguments) useMachine(m setup.Machine, env func(string) string) error {
	hasAddresses := a.monitorsText != "" || env(envMonitor) != ""
	hasLogin := a.secretFile != "" || a.user != "" || a.given["secret-file"]
	needsCluster := a.action.run != nil || a.action.name == "ca"
	if m == nil || !needsCluster || a.loginFile != "" || (hasAddresses && hasLogin) {
		return nil
	}
	access, err := setup.Find(m.Root())
	if errors.Is(err, setup.ErrNotRoot) && (hasAddresses || hasLogin) {
		return nil
	}
	if err != nil {
		return err
	}
	if !hasAddresses && len(access.Monitors) > 0 {
		a.monitors, a.advice = addressesFor(a.action, access), silentMonitorAdvice
	}
	// A cluster on loopback that is not the machine's own is a trial, which has no secret or another one.
	isTrial := func(address string) bool {
		host, _, _ := net.SplitHostPort(address)
		ip, _ := netip.ParseAddr(host)
		return (host == "localhost" || ip.IsLoopback()) && address != access.Node && !slices.Contains(access.Monitors, address)
	}
	if !hasLogin && (!hasAddresses || !slices.ContainsFunc(a.monitors, isTrial)) {
		a.secretFile = access.SecretFile
	}
	return nil
}

// addressesFor returns the addresses at which an action reaches the machine's cluster, in the order in which to try
// them. -status and -health ask the machine's own node first, because -health also reports on the process that answers.
func addressesFor(act *action, access setup.Access) []string {
	asksStatus := act.name == "status" || act.name == "health"
	switch {
	case asksStatus && access.Node != "":
		return append([]string{access.Node}, access.Monitors...)
	case asksStatus && access.Virtual != "":
		return append(access.Monitors, access.Virtual)
	case act.worksAtNodes() && access.Node != "":
		return append(access.Monitors, access.Node)
	}
	return access.Monitors
}
