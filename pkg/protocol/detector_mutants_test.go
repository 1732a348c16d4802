package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// detectorMutants lists the rules by which failure detection copes with pauses of the monitor.
func detectorMutants() []mutant.Mutant {
	const monitor, suspicion = "failover/monitor.go", "failover/suspicion.go"
	return []mutant.Mutant{
		mutant.One("a pause does not count as silence", suspicion, "later(later(w.heardAt, w.silentSince), w.m.listeningSince)", "later(w.heardAt, w.m.listeningSince)"),
		mutant.One("a pause does not restart the silence", monitor, "m.listeningSince = m.listeningSince.Add(gap)", "m.listeningSince = now"),
		mutant.One("a pause is no total silence", monitor, "later(last, later(w.heardAt, w.silentSince))", "later(last, w.heardAt)"),
		mutant.One("a pause does not delay a failover", "failover/rules.go", ` && (f.failureCause() == "" || !f.m.hasListened(f.now))`, ""),
		mutant.One("a pause delays everything but a failover", "failover/rules.go", `f.failureCause() == "" || !f.m.hasListened(f.now)`, "!f.m.hasListened(f.now)"),
		mutant.One("a failover waits after a total silence", "failover/rules.go", ` || !f.m.hasListened(f.now)`, ""),
		mutant.One("probes in flight are resent after a pause", monitor, "w.resumeSuspicion(gap, now)", ""),
		mutant.One("a resent probe gets only its remaining time", suspicion, "p.deadline.Add(pause),", "later(p.deadline, now.Add(w.m.reg.Settings.ProbeTimeout(minProbeTimeout))),"),
		mutant.One("a probe's timeout follows the expiry", suspicion, "w.m.reg.Settings.ProbeTimeout(w.probeTimeout())", "w.probeTimeout()"),
	}
}

func TestDetectorMutants(t *testing.T) {
	mutanttest.Run(t, detectorMutants(), mutant.Trial{Package: "./...", Tests: "^TestSuspension_|^TestSimulation_Stalling"}, nil)
}
