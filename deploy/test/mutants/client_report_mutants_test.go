package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// clientReportMutants returns the mutants for the delivery of a client's failed and slow requests.
func clientReportMutants() []mutant.Mutant {
	const file = "pkg/transport/clusterclient/report.go"
	return []mutant.Mutant{
		mutant.One("a report bypasses a dead monitor", file, " && wake.Sleep(ctx, reportHedgeDelay) != nil", ""),
		mutant.One("failures are sent only once", file, "wire.ClientReport{LongestUS: pending.LongestUS}", "pending"),
		mutant.One("a report is retried", file, "return preferred, false", "return preferred, true"),
		mutant.One("retries are bounded", file, "attempt < maxReportAttempts && ", ""),
		mutant.One("a report survives a long outage", file, "c.unreported.added.Notify()", ""),
	}
}

func TestClientReportMutants(t *testing.T) {
	mutanttest.Run(t, clientReportMutants(), mutant.Trial{Package: "./pkg/transport/clusterclient", Tests: "^TestReports_"}, nil)
}
