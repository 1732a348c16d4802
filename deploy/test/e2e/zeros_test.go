package e2e

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/ledger"
	"understudy.example/pkg/problem"
)

// many gives the load sixteen writers, which read as well.
func (f *fixture) many() {
	f.ledger = ledger.New(ledger.Options{Target: f.MonitorURL(), Writers: 16, Prefix: "load/", Pause: 10 * time.Millisecond, Padding: 50, Dial: f.Dial})
}

// disruption is something that is done to a cluster under load, and then undone.
type disruption struct {
	name string
	run  func(f *fixture)
}

// TestNoRequestFails has things happen under load, one after the other. Nobody who asks
// the monitor gets anything but the answer of a primary. A primary keeps a standby out for
// longer each time: so the primary changes between what makes a standby leave.
func TestNoRequestFails(t *testing.T) {
	t.Parallel()
	t.Run("processes", func(t *testing.T) {
		startCluster(t, quickExpiry).noneFails([]disruption{
			{"death of the standby", func(f *fixture) { f.leftOut(func(n string) { f.kill(n) }, func(n string) { f.start(n) }) }},
			{"kill", func(f *fixture) { f.replace(func(p string) { f.kill(p) }, func(p string) { f.start(p) }) }},
			{"freeze", func(f *fixture) { f.replace(f.freeze, f.thaw) }},
			{"freeze by an operator", func(f *fixture) {
				f.replace(func(p string) { f.order("node", "freeze", p, "--for", "10s") }, f.thaw)
			}},
			{"terminate", func(f *fixture) { f.replace(f.terminate, func(p string) { f.start(p) }) }},
			{"switchover", func(f *fixture) { f.replace(f.switchOver, func(string) {}) }},
			{"stop of the standby", func(f *fixture) { f.leftOut(f.terminate, func(n string) { f.start(n) }) }},
			{"maintenance", func(f *fixture) {
				f.replace(func(p string) { f.order("node", "maintenance", p, "on") }, func(p string) { f.order("node", "maintenance", p, "off") })
			}},
		})
	})
	// A node learns the monitor's address, and passes a forwarder by. So there are machines.
	t.Run("cuts", func(t *testing.T) {
		startCluster(t, quickExpiry, machines).noneFails([]disruption{
			{"cut between primary and standby", func(f *fixture) { f.leftOut(func(string) { f.cutPeers() }, func(string) { f.healPeers() }) }},
			{"cut between primary and monitor", func(f *fixture) { f.replace(f.cutMonitor, f.healMonitor) }},
			{"cut between standby and monitor", func(f *fixture) {
				f.cutMonitor(f.standby())
				f.moreAcknowledged(200)
				f.healMonitor(f.standby())
			}},
		})
	})
}

// noneFails has all this happen under load. After each the cluster is whole again, and no
// request has failed.
func (f *fixture) noneFails(all []disruption) {
	f.t.Helper()
	f.many()
	f.write()
	for _, h := range all {
		h.run(f)
		f.awaitInSync(f.Nodes()...)
		f.moreAcknowledged(50)
		counts := f.ledger.Counts()
		require.Zero(f.t, counts.Rejected, "%s: requests that were told that nothing was applied", h.name)
		require.Zero(f.t, counts.Unknown, "%s: requests that were told nothing", h.name)
	}
	f.rest()
	f.settled()
	counts := f.ledger.Counts()
	require.Zero(f.t, counts.Rejected+counts.Unknown)
	f.t.Logf("%d writes, the longest time without any %s", counts.Acknowledged, counts.LongestGap)
}

// replace does what makes the primary change, waits for the next one, and undoes it.
func (f *fixture) replace(do, undo func(primary string)) {
	f.t.Helper()
	before := f.awaitView()
	do(before.Primary)
	if f.awaitSuccessor(before) {
		f.moreAcknowledged(20)
	}
	undo(before.Primary)
}

// leftOut has the standby be left out, and undoes what did it.
func (f *fixture) leftOut(do, undo func(standby string)) {
	f.t.Helper()
	primary, standby := f.roles()
	do(standby)
	f.awaitInSync(primary)
	f.moreAcknowledged(20)
	undo(standby)
}

// standby is the one of two nodes that is not the primary.
func (f *fixture) standby() string {
	f.t.Helper()
	if f.mapStatus().Primary == "app1" {
		return "app2"
	}
	return "app1"
}

func (f *fixture) terminate(name string) {
	f.t.Helper()
	require.NoError(f.t, f.Terminate(name))
}

// order has the client carry out an order. After a pause of the machine, a monitor may take a node for
// down for a moment, and rightly refuse. Then the rest of the test cannot happen.
func (f *fixture) order(args ...string) {
	f.t.Helper()
	o := f.client(args...)
	if o.code == problem.ExitRejected && f.paused() {
		f.t.Skipf("the machine has paused, and %v was refused: %s", args, o.stderr)
	}
	require.Zero(f.t, o.code, o.stderr)
}

func (f *fixture) switchOver(string) {
	f.t.Helper()
	f.roles() // the order is refused while no standby can take over
	// The text would come a second later, with the wait of clients.
	f.order("switchover", "-o", "json")
}
