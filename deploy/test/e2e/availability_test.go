package e2e

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/ledger"
	"understudy.example/pkg/problem"
)

// useManyWriters gives the load sixteen writers, which read as well.
func (f *fixture) useManyWriters() {
	f.ledger = ledger.New(ledger.Options{Target: f.MonitorURL(), Writers: 16, Prefix: "load/", Pause: 10 * time.Millisecond, Padding: 50, Dial: f.Dial})
}

// disruption is something that is done to a cluster under load, and then undone.
type disruption struct {
	name string
	run  func(f *fixture)
}

// TestSingleFault_FailsNoRequest has things happen under load, one after the other. Nobody who asks
// the monitor gets anything but the answer of a primary. A primary keeps a standby out for
// longer each time: so the primary changes between what makes a standby leave.
func TestSingleFault_FailsNoRequest(t *testing.T) {
	t.Parallel()
	t.Run("processes", func(t *testing.T) {
		startCluster(t, shortExpiry).runDisruptions([]disruption{
			{"death of the standby", func(f *fixture) { f.excludeStandby(func(n string) { f.kill(n) }, func(n string) { f.start(n) }) }},
			{"kill", func(f *fixture) { f.replacePrimary(func(p string) { f.kill(p) }, func(p string) { f.start(p) }) }},
			{"freeze", func(f *fixture) { f.replacePrimary(f.freeze, f.thaw) }},
			{"freeze by an operator", func(f *fixture) {
				f.replacePrimary(func(p string) { f.admin("node", "freeze", p, "--for", "10s") }, f.thaw)
			}},
			{"terminate", func(f *fixture) { f.replacePrimary(f.terminate, func(p string) { f.start(p) }) }},
			{"switchover", func(f *fixture) { f.replacePrimary(f.switchOver, func(string) {}) }},
			{"stop of the standby", func(f *fixture) { f.excludeStandby(f.terminate, func(n string) { f.start(n) }) }},
			{"maintenance", func(f *fixture) {
				f.replacePrimary(func(p string) { f.admin("node", "maintenance", p, "on") }, func(p string) { f.admin("node", "maintenance", p, "off") })
			}},
		})
	})
	// A node learns the monitor's address, and passes a forwarder by. So there are machines.
	t.Run("cuts", func(t *testing.T) {
		startCluster(t, shortExpiry, withNamespaces).runDisruptions([]disruption{
			{"cut between primary and standby", func(f *fixture) { f.excludeStandby(func(string) { f.cutPeers() }, func(string) { f.healPeers() }) }},
			{"cut between primary and monitor", func(f *fixture) { f.replacePrimary(f.cutMonitor, f.healMonitor) }},
			{"cut between standby and monitor", func(f *fixture) {
				f.cutMonitor(f.standby())
				f.awaitWrites(200)
				f.healMonitor(f.standby())
			}},
		})
	})
}

// runDisruptions has all this happen under load. After each the cluster is whole again, and no
// request has failed.
func (f *fixture) runDisruptions(all []disruption) {
	f.t.Helper()
	f.useManyWriters()
	f.startLoad()
	for _, h := range all {
		h.run(f)
		f.awaitInSync(f.Nodes()...)
		f.awaitWrites(50)
		counts := f.ledger.Counts()
		require.Zero(f.t, counts.Rejected, "%s: requests that were told that nothing was applied", h.name)
		require.Zero(f.t, counts.Unknown, "%s: requests that were told nothing", h.name)
	}
	f.stopLoad()
	f.checkConsistency()
	counts := f.ledger.Counts()
	require.Zero(f.t, counts.Rejected+counts.Unknown)
	f.t.Logf("%d writes, the longest time without any %s", counts.Acknowledged, counts.LongestGap)
}

// replacePrimary does what makes the primary change, waits for the next one, and undoes it.
func (f *fixture) replacePrimary(do, undo func(primary string)) {
	f.t.Helper()
	before := f.awaitServing()
	do(before.Primary)
	if f.awaitSuccessor(before) {
		f.awaitWrites(20)
	}
	undo(before.Primary)
}

// excludeStandby has the standby be left out, and undoes what did it.
func (f *fixture) excludeStandby(do, undo func(standby string)) {
	f.t.Helper()
	primary, standby := f.roles()
	do(standby)
	f.awaitInSync(primary)
	f.awaitWrites(20)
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

// admin has the client carry out an order. After a pause of the machine, a monitor may take a node for
// down for a moment, and rightly refuse. Then the rest of the test cannot happen.
func (f *fixture) admin(args ...string) {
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
	f.admin("switchover", "-o", "json")
}
