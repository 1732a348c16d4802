package cli

import (
	"cmp"
	"context"
	"sync"

	"understudy.example/client/health"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/client/program"
)

// health exits with 0 if all maps are served and failover is possible, 1 if they are only served, and 3 otherwise.
// Scripts interpret 1 as "served", so no client error may use that code.
func (r runner) health(ctx context.Context) error {
	// All requests share one timeout, so that a supervisor can bound the duration of the check.
	ctx, cancel := context.WithTimeout(ctx, r.args.timeout)
	defer cancel()
	// Run them concurrently. Each spends a second on every unresponsive address, so sequential requests could time out
	// although the cluster is serving.
	var self admin.Readiness
	var selfErr, readErr error
	var checks sync.WaitGroup
	checks.Go(func() { self, selfErr = r.monitors.Readiness(ctx) })
	checks.Go(func() { readErr = r.monitors.CheckRead(ctx) })
	status, err := r.monitors.Cluster(ctx)
	checks.Wait()
	if err != nil || selfErr != nil {
		return cmp.Or(err, selfErr)
	}
	report := health.Assess(status, health.Process{Name: self.Name, Reason: self.Reason}, readErr)
	if r.args.json {
		err = show.JSON(r.Stdout, report)
	} else {
		err = show.Summary(r.Stdout, report.Summary, report.Problems)
	}
	if err != nil || report.ExitCode == health.Healthy {
		return err
	}
	return &program.ExitError{Code: report.ExitCode}
}
