package machine

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/pflag"
	"golang.org/x/term"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/setup"
)

// leaveCommand implements leave.
type leaveCommand struct {
	options setup.Options
	proxies string // "stop", "keep", or empty to ask
}

func (c *leaveCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "leave",
		SuggestFor: "down logout",
		Short:      "Remove this machine from its cluster",
		Long: `

It moves primaries away, removes the machine's node and monitor, stops their
services, and moves their data, settings and secret aside, so that the machine
can join again. None of that is deleted. A cluster's only monitor cannot leave.
On a clone, it also stops the proxies, but asks about any that has clients.
Repeat the command if it was interrupted. The default timeout is 10m.`,

		Flags:   c.flags,
		Check:   c.check,
		Route:   framework.NoLogin,
		Timeout: setup.DefaultTimeout,
	}
}

func (c *leaveCommand) flags(f *pflag.FlagSet) {
	f.BoolVar(&c.options.Force, "force", false, "leave even if a map loses its last in-sync standby")
	f.StringVar(&c.proxies, "proxies", "", "`stop|keep` a clone's proxies without asking")
}

func (c *leaveCommand) check(line framework.CommandLine) error {
	if line.Changed["proxies"] && c.proxies != "stop" && c.proxies != "keep" {
		return fmt.Errorf("invalid --proxies %q: use stop or keep", c.proxies)
	}
	return framework.CheckMachineCommand(line)
}

func (c *leaveCommand) Run(ctx context.Context, s framework.Session) error {
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()

	c.options.KeepProxies = c.proxies == "keep"
	if c.proxies == "stop" {
		c.options.MayStopProxy = func(string) (bool, error) { return true, nil }
	} else if f, ok := s.Stdin.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		c.options.MayStopProxy = func(name string) (bool, error) { return askToStopProxy(ctx, s, name) }
	}
	return setup.Leave(ctx, s.Machine, c.options, s.Stdout)
}

func askToStopProxy(ctx context.Context, s framework.Session, name string) (bool, error) {
	fmt.Fprintf(s.Stderr, "Proxy %s has clients, but this machine's node runs on another machine.\n"+
		"Stop the proxy on a clone, but keep it if the application stays here. Stop it? [yes/no] ", name)

	line, err := bufio.NewReader(framework.Interruptible(ctx, s.Stdin)).ReadString('\n')
	switch reply := strings.ToLower(strings.TrimSpace(line)); {
	case err != nil:
		return false, ErrPromptCanceled
	case reply == "y" || reply == "yes":
		return true, nil
	case reply == "n" || reply == "no":
		return false, nil
	}
	return false, framework.UsageError("the reply must be yes or no; nothing was changed")
}
