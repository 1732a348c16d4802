package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// latencyMutants returns the mutants for distant or slow standbys.
func latencyMutants() []mutant.Mutant {
	const insync, peer = "appnode/replication/insync.go", "appnode/replication/peer.go"
	return []mutant.Mutant{
		mutant.One("only the timeout removes a slow standby", insync, "stalled >= p.limits.AckTimeout", "stalled >= p.limits.AckTimeout/2"),
		mutant.One("a joining standby gets the full timeout", insync,
			"now.Sub(standby.enteredAt) >= p.limits.AckTimeout", "now.Sub(standby.enteredAt) >= p.limits.AckTimeout/2"),
		mutant.One("standby latency is compared with the primary's disk", peer, "standby > 2*local+threshold", "standby > threshold"),
		mutant.One("rounds in flight are bounded", "appnode/replication/replica.go", "inFlight < l.MaxRounds", "true"),
		mutant.One("reads share an overlapping round", "appnode/replication/primary.go", "!ok || now.Before(at)", "!ok || now.Before(at.Add(-time.Hour))"),
		mutant.One("rounds do not overlap on a fast link", "appnode/replication/primary.go", "p.rounds.lastFastRoundAt = now", "_ = now"),
		mutant.One("a later round does not restart the timeout", "appnode/replication/primary.go",
			"standby.conn != 0 && standby.pendingSince.IsZero() && ", "standby.conn != 0 && "),
	}
}

func TestLatencyMutants(t *testing.T) {
	mutanttest.Run(t, latencyMutants(), mutant.Trial{Package: "./appnode/replication", Tests: "^Test(Removal|Entering_|WriteDelay_|ReadRounds_)"}, nil)
}
