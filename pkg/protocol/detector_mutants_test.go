package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// detectorMutants returns the mutants for failure detection across monitor pauses.
func detectorMutants() []mutant.Mutant {
	const monitor, detector = "failover/monitor.go", "failover/internal/detector/detector.go"
	return []mutant.Mutant{
		mutant.One("a pause does not count as time without heartbeats", detector, "later(n.SilentSince, d.listeningSince)", "later(n.HeardAt, d.listeningSince)"),
		mutant.One("a pause does not reset the expiry", detector, "d.listeningSince = d.listeningSince.Add(gap)", "d.listeningSince = now"),
		mutant.One("a pause is not a total loss of contact", detector, "later(last, n.SilentSince)", "later(last, n.HeardAt)"),
		mutant.One("a pause does not delay a failover", "failover/rules.go", ` && (f.failureCause() == "" || !f.m.detector.HasListened(f.now))`, ""),
		mutant.One("a pause delays everything but a failover", "failover/rules.go", `f.failureCause() == "" || !f.m.detector.HasListened(f.now)`, "!f.m.detector.HasListened(f.now)"),
		mutant.One("a failover waits after a total loss of contact", "failover/rules.go", " || !f.m.detector.HasListened(f.now)", ""),
		mutant.One("probes in flight are resent after a pause", monitor, "m.detector.Resend(w.name, gap, now, w.sendRetry)", "_ = w"),
		mutant.One("a resent probe gets only its remaining time", detector, "p.deadline.Add(pause),", "later(p.deadline, now.Add(100*time.Millisecond)),"),
		mutant.One("a probe's timeout follows the expiry", "failover/liveness.go", "w.m.reg.Settings.ProbeTimeout(w.probeTimeout())", "w.probeTimeout()"),
	}
}

func TestDetectorMutants(t *testing.T) {
	mutanttest.Run(t, detectorMutants(), mutant.Trial{Package: "./...", Tests: "^TestDetector_|^TestSuspension_|^TestSimulation_Stalling"}, nil)
}
