package availability

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"syscall"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/client/operations/health"
	"understudy.example/client/operations/program"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// healthCommand implements health.
type healthCommand struct {
	proxy            string // address
	allowMaintenance bool
}

func (c *healthCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "health",
		Short: "Report the cluster's health as an exit code",
		Long: `

It exits with 0 if all maps are served and a failover is possible, with 1 if
they are only served, and with 3 otherwise. If --monitor names a node, 0 also
requires that node to be healthy.

The container image passes --prefer-proxy. If a proxy listens there and no
cluster secret is set, it exits with 0 if that proxy serves, and otherwise 3.`,

		Flags:       c.flags,
		Check:       c.check,
		Route:       framework.ToLocalNode,
		FailureCode: problem.ExitUnavailable,
	}
}

func (c *healthCommand) flags(f *pflag.FlagSet) {
	f.StringVar(&c.proxy, "prefer-proxy", "", "ask the proxy at `HOST:PORT`, if there is one")
	f.BoolVar(&c.allowMaintenance, "allow-maintenance", false, "tolerate another node's maintenance for four hours")
}

func (c *healthCommand) check(line framework.CommandLine) error {
	switch {
	case !line.Changed["prefer-proxy"]:
		return nil
	case line.JSON:
		return errors.New("--prefer-proxy has no JSON output: omit -o json")
	}
	return protocol.CheckAddress(c.proxy)
}

// Run exits with 0 if all maps are served and failover is possible, 1 if they are only served, and 3 otherwise.
// Scripts interpret 1 as "served", so no client error may use that code.
func (c *healthCommand) Run(ctx context.Context, s framework.Session) error {
	// All requests share one timeout, so that a supervisor can bound the duration of the check.
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()

	// A container with the secret runs a server, even if it shares its network with a proxy.
	if c.proxy != "" && s.SecretFile == "" {
		err := admin.CheckProxy(ctx, new(net.Dialer).DialContext, c.proxy)
		if err == nil {
			_, err = fmt.Fprintln(s.Stdout, "the proxy is serving")
			return err
		}
		if !errors.Is(err, syscall.ECONNREFUSED) {
			return err
		}
	}

	// Run them concurrently. Each spends a second on every unresponsive address, so sequential requests could time out
	// although the cluster is serving.
	var self admin.Readiness
	var selfErr, readErr error
	var checks sync.WaitGroup
	checks.Go(func() { self, selfErr = s.Monitors.Readiness(ctx) })
	checks.Go(func() { readErr = s.Monitors.CheckRead(ctx) })
	status, err := s.Monitors.Cluster(ctx)
	checks.Wait()
	if err != nil || selfErr != nil {
		return cmp.Or(err, selfErr)
	}

	report := health.Assess(status, health.Process{Name: self.Name, Reason: self.Reason}, readErr)
	if c.allowMaintenance {
		report = report.AllowMaintenance()
	}
	if s.JSON {
		err = show.JSON(s.Stdout, report)
	} else {
		err = show.Summary(s.Stdout, report.Summary, report.Problems)
	}
	if err != nil || report.ExitCode == health.Healthy {
		return err
	}
	return &program.ExitError{Code: report.ExitCode}
}
