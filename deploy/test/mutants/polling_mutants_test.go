package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// pollingMutants returns the mutants for polling nodes whose heartbeats do not reach a monitor.
func pollingMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a node without heartbeats is polled", "monitor/failover/probes.go", "\t\tw.probe(action.Probe, w.entry.Address)\n", ""),
		mutant.One("a node with heartbeats is not polled", "monitor/detector/detector.go",
			"return maxTime(since.Add(", "return maxTime(since.Add(-time.Hour).Add("),
		mutant.One("a dead node is polled less often", "monitor/detector/detector.go",
			"maxTime(n.polledAt, n.DeadAt).Add(deadPollInterval)", "maxTime(n.polledAt, n.DeadAt)"),
		mutant.One("peers are queried about the primary", "monitor/failover/probes.go", "\t\tw.queryPeers()\n", ""),
		mutant.One("a node gets time to learn the monitor's address", "monitor/failover/probes.go", "Add(partitionTimeout)", "Add(0)"),
		mutant.One("a probe response is not a heartbeat", "monitor/failover/node.go", "m.handleReport(report, false, now)", "m.handleReport(report, true, now)"),
	}
}

func TestPollingMutants(t *testing.T) {
	mutanttest.Run(t, pollingMutants(), mutant.Trial{Package: corePackages, Tests: "^TestPolling_"}, nil)
}
