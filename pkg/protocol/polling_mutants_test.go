package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// pollingMutants returns the mutants for polling nodes whose heartbeats do not reach a monitor.
func pollingMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a node that sends no heartbeats is probed repeatedly", "failover/liveness.go", "\t\tw.probe(action.Probe, w.entry.Address)\n", ""),
		mutant.One("a node that sends heartbeats is not probed", "failover/internal/detector/detector.go", "return later(since.Add(", "return later(since.Add(-time.Hour).Add("),
		mutant.One("a node that is down is probed seldom", "failover/internal/detector/detector.go", "later(n.polledAt, n.DeadAt).Add(deadPollInterval)", "later(n.polledAt, n.DeadAt)"),
		mutant.One("the other monitors are asked about the primary", "failover/liveness.go", "\t\tw.queryPeers()\n", ""),
		mutant.One("a node has time to learn where the monitor is", "failover/liveness.go", "Add(partitionTimeout)", "Add(0)"),
		mutant.One("an answer to a probe is no heartbeat", "failover/node.go", "m.handleReport(report, false, now)", "m.handleReport(report, true, now)"),
	}
}

func TestPollingMutants(t *testing.T) {
	mutanttest.Run(t, pollingMutants(), mutant.Trial{Package: "./...", Tests: "^TestPolling_"}, nil)
}
