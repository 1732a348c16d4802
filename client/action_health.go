package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/client/program"
	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// These are the exit codes of -health.
const (
	exitWell      = problem.ExitDone
	exitAtRisk    = problem.ExitFailed
	exitNotServed = problem.ExitUnavailable
)

// healthReport is the result of -health.
type healthReport struct {
	Code    int    `json:"exit_code"`
	Summary string `json:"summary"` // the reason for the code
	// Problems are those of the status. Not each of them changes the code.
	Problems []string `json:"problems"`
}

// health carries out -health. It exits with 0 if all maps are served and a failover is possible, with 1 if they are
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
	report := assessHealth(status, self, readErr)
	if r.args.json {
		err = show.JSON(r.Stdout, report)
	} else {
		err = show.Summary(r.Stdout, report.Summary, report.Problems)
	}
	if err != nil || report.Code == exitWell {
		return err
	}
	return &program.ExitError{Code: report.Code}
}

// assessHealth returns the result of -health. self is the answer of the process that the client has asked, and
// readErr the result of a read of the default map. The most urgent case wins.
//
// The status alone is not enough. A node that is cut off from the primary still passes on the good status of a
// monitor. And the nodes go on serving while a monitor does not hear them, or has lost its registry. So the read
// decides whether the default map is served. For other maps only the status is known.
func assessHealth(c wire.Cluster, self admin.Readiness, readErr error) healthReport {
	v := page.NewView(cmp.Or(c.ByNode, "the monitor"), c, page.AllRights())
	report := func(code int, reason string) healthReport {
		heading := map[int]string{exitWell: "well", exitAtRisk: "at risk", exitNotServed: "not served"}[code]
		return healthReport{code, heading + ": " + reason, v.Problems}
	}
	isUnserved := func(m wire.MapView) bool {
		// A monitor that replaces a lost one has a default map without a primary. Its copies are not the real ones.
		refusesWrites := m.Primary != "" && len(m.InSync) < c.Settings.MinCopies
		refusesReads := !m.Serving && (m.Map != protocol.DefaultMap || readErr != nil)
		return !m.Hidden && (refusesWrites || refusesReads)
	}
	lacksFailover := func(m wire.MapView) bool { return !m.Failover.Possible }
	own := slices.IndexFunc(v.Nodes, func(n page.Node) bool { return n.Name == self.Name })
	expired, running := countExpired(c)
	addressRisk, addressLost := c.AddressRisk()
	switch {
	case slices.ContainsFunc(c.Maps, isUnserved), len(c.Maps) == 0 && readErr != nil:
		return report(exitNotServed, v.Summary)
	case readErr != nil:
		return report(exitNotServed, readErr.Error())
	case expired > 0 && expired == running:
		return report(exitNotServed, "the -tls-cert of every process has expired")
	case addressLost:
		return report(exitNotServed, addressRisk)
	case len(c.Maps) == 0 || v.Health == page.Failure:
		return report(exitAtRisk, "a read has succeeded, but the status says: "+v.Summary)
	case slices.ContainsFunc(c.Maps, lacksFailover), addressRisk != "":
		return report(exitAtRisk, v.Summary)
	case expired > 0:
		return report(exitAtRisk, fmt.Sprintf("the -tls-cert of %d of %d processes has expired", expired, running))
	case self.Reason != "":
		return report(exitAtRisk, "the cluster is served, but "+cmp.Or(self.Name, "the monitor")+" is not well: "+self.Reason)
	case own >= 0 && v.Nodes[own].Health != page.Healthy:
		return report(exitAtRisk, "the cluster is served, but "+self.Name+" is not well: its state is "+v.Nodes[own].State)
	}
	return report(exitWell, v.Summary)
}

// countExpired returns how many processes show an expired certificate to clients, and how many run. The client's own
// requests cannot find that out: with the secret, it gets another certificate.
func countExpired(c wire.Cluster) (expired, running int) {
	for _, e := range c.Encryptions {
		running++
		if e.HasExpired(time.Now()) {
			expired++
		}
	}
	return expired, running
}
