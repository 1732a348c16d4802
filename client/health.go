package main

import (
	"cmp"
	"context"
	"sync"

	"understudy.example/client/health"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/client/program"
)

// health exits with 0 if all maps are served and a failover is possible, with 1 if they are
// only served, and with 3 if they are not. A script takes 1 for "served", so no error of the client has that code.
func (r runner) health(ctx context.Context) error {
	// All requests share the timeout, so that a supervisor knows how long the check can take.
	ctx, cancel := context.WithTimeout(ctx, r.args.timeout)
	defer cancel()
	// They run at the same time, because each waits a second for each silent address. One after the other, they would
	// use up the timeout while the cluster is served.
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
	if err != nil || report.Code == health.Healthy {
		return err
	}
	return &program.ExitError{Code: report.Code}
}
