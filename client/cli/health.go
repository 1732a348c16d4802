package cli

import (
	"cmp"
	"context"
	"sync"

	"understudy.example/client/health"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/client/program"
	"understudy.example/pkg/problem"
)

// healthCommand implements health.
type healthCommand struct{}

func (*healthCommand) spec() spec {
	return spec{
		use:   "health",
		short: "Report the cluster's health as an exit code",
		long: `

It exits with 0 if all maps are served and a failover is possible, with 1 if
they are only served, and with 3 otherwise. If --monitor names a node, 0 also
requires that node to be healthy.`,

		route:       toLocalNode,
		failureCode: problem.ExitUnavailable,
	}
}

// run exits with 0 if all maps are served and failover is possible, 1 if they are only served, and 3 otherwise.
// Scripts interpret 1 as "served", so no client error may use that code.
func (*healthCommand) run(ctx context.Context, s session) error {
	// All requests share one timeout, so that a supervisor can bound the duration of the check.
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()

	// Run them concurrently. Each spends a second on every unresponsive address, so sequential requests could time out
	// although the cluster is serving.
	var self admin.Readiness
	var selfErr, readErr error
	var checks sync.WaitGroup
	checks.Go(func() { self, selfErr = s.monitors.Readiness(ctx) })
	checks.Go(func() { readErr = s.monitors.CheckRead(ctx) })
	status, err := s.monitors.Cluster(ctx)
	checks.Wait()
	if err != nil || selfErr != nil {
		return cmp.Or(err, selfErr)
	}

	report := health.Assess(status, health.Process{Name: self.Name, Reason: self.Reason}, readErr)
	if s.json {
		err = show.JSON(s.Stdout, report)
	} else {
		err = show.Summary(s.Stdout, report.Summary, report.Problems)
	}
	if err != nil || report.ExitCode == health.Healthy {
		return err
	}
	return &program.ExitError{Code: report.ExitCode}
}
