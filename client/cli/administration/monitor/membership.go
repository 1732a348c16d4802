package monitor

import (
	"strings"
	"time"

	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/wire"
)

// membershipTimeout is the default of --timeout for a membership change, which takes up to 12 s if it tests a witness.
// The request's deadline is a tenth before the timeout.
const membershipTimeout = 15 * time.Second

// describeMonitors lists the monitors and the witness after a membership change, and warns if the witness is not yet
// effective.
func describeMonitors(current wire.Monitors) string {
	c := wire.Cluster{Monitors: current.Monitors}
	var names []string
	for _, m := range c.MonitorProcesses() {
		names = append(names, m.Name)
	}

	text := "monitors: " + strings.Join(names, ", ")
	witness, ok := c.Witness()
	if !ok {
		return text
	}

	text += "; tiebreaker: " + witness.Address
	switch redundant := diagnose.Check(c, time.Now()).WithCode(diagnose.WitnessRedundant); {
	case len(redundant) > 0:
		return text + "\n" + redundant[0].String()
	case len(witness.InSync) < len(names):
		return text + "\nthe bucket does not list both monitors yet: keep both machines up until understudy health exits 0"
	}
	return text
}
