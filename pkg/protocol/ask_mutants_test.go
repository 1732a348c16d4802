package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// askMutants lists the rules about nodes that send a monitor no heartbeats.
func askMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a node that sends no heartbeats is probed repeatedly", "failover/suspicion.go", "\t\tw.polledAt = now\n\t\tw.probe(w.entry.Address)\n", "\t\tw.polledAt = now\n"),
		mutant.One("a node that sends heartbeats is not probed", "failover/suspicion.go", "return later(expired, ", "return later(expired.Add(-time.Hour), "),
		mutant.One("a node that is down is probed seldom", "failover/suspicion.go", "later(w.polledAt, w.downAt).Add(downPollInterval)", "later(w.polledAt, w.downAt)"),
		mutant.One("the other monitors are asked about the primary", "failover/suspicion.go", "\t\tw.askPeers()\n", ""),
		mutant.One("a node has time to learn where the monitor is", "failover/suspicion.go", "Add(cutOffTimeout)", "Add(0)"),
		mutant.One("an answer to a probe is no heartbeat", "failover/node.go", "\treturn m.handleReport(report, now)\n}\n\n// handleReport checks", "\treturn m.Heard(report, now)\n}\n\n// handleReport checks"),
	}
}

// TestAskMutants expects the tests about such nodes to fail with every mutant.
func TestAskMutants(t *testing.T) {
	mutanttest.Run(t, askMutants(), mutant.Trial{Package: "./...", Tests: "ThatOnlyAnswer|ThatIsDownIsAsked|IsNotAsked|OutOfReach"}, nil)
}
