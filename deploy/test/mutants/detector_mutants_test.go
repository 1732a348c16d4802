package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// detectorMutants returns the mutants for failure detection across monitor pauses.
func detectorMutants() []mutant.Mutant {
	const monitor, detector = "monitor/failover/monitor.go", "monitor/detector/detector.go"
	return []mutant.Mutant{
		mutant.One("a pause does not count as time without heartbeats", detector,
			"maxTime(n.IdleSince, d.timersStart)", "maxTime(n.LastContact, d.timersStart)"),
		mutant.One("a pause does not reset the expiry", detector, "d.timersStart = d.timersStart.Add(gap)", "d.timersStart = now"),
		mutant.One("a pause is not a total loss of contact", detector, "maxTime(last, n.IdleSince)", "maxTime(last, n.LastContact)"),
		mutant.One("a pause does not delay a failover", "monitor/failover/rules.go", ` && (f.failureCause() == "" || !f.m.detector.IsWarmedUp(f.now))`, ""),
		mutant.One("a pause delays everything but a failover", "monitor/failover/rules.go",
			`f.failureCause() == "" || !f.m.detector.IsWarmedUp(f.now)`, "!f.m.detector.IsWarmedUp(f.now)"),
		mutant.One("a failover waits after a total loss of contact", "monitor/failover/rules.go", " || !f.m.detector.IsWarmedUp(f.now)", ""),
		mutant.One("probes in flight are resent after a pause", monitor, "m.detector.Resend(w.name, gap, now, w.sendRetry)", "_ = w"),
		mutant.One("a resent probe gets only its remaining time", detector, "p.deadline.Add(pause),", "maxTime(p.deadline, now.Add(100*time.Millisecond)),"),
		mutant.One("a probe's timeout follows the expiry", "monitor/failover/probes.go", "w.m.reg.Settings.ProbeTimeout(w.probeTimeout())", "w.probeTimeout()"),
	}
}

func TestDetectorMutants(t *testing.T) {
	mutanttest.Run(t, detectorMutants(), mutant.Trial{Package: corePackages, Tests: "^TestDetector_|^TestSuspension_|^TestSimulation_Stalling"}, nil)
}
