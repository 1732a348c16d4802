package e2e

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/ledger"
	"understudy.example/pkg/problem"
)

// useManyWriters configures the load with sixteen writers, which also read.
func (f *fixture) useManyWriters() {
	f.ledger = ledger.New(ledger.Options{Target: f.MonitorURL(), Writers: 16, Prefix: "load/", Interval: 10 * time.Millisecond, Padding: 50, Dial: f.Dial})
}

// disruption is a fault that is injected under load and then reverted.
type disruption struct {
	name string
	run  func(f *fixture)
}

// TestSingleFault_FailsNoRequest injects one fault at a time under load. Every request through the monitor must get a
// primary's response. A primary backs off longer each time a standby drops out, so the primary is changed between
// standby faults.
func TestSingleFault_FailsNoRequest(t *testing.T) {
	t.Parallel()
	t.Run("processes", func(t *testing.T) {
		startCluster(t, shortExpiry).runDisruptions([]disruption{
			{"death of the standby", func(f *fixture) { f.excludeStandby(func(n string) { f.kill(n) }, func(n string) { f.start(n) }) }},
			{"kill", func(f *fixture) { f.replacePrimary(func(p string) { f.kill(p) }, func(p string) { f.start(p) }) }},
			{"freeze", func(f *fixture) { f.replacePrimary(f.freeze, f.unfreeze) }},
			{"freeze by an operator", func(f *fixture) {
				f.replacePrimary(func(p string) { f.admin("node", "freeze", p, "--for", "10s") }, f.unfreeze)
			}},
			{"terminate", func(f *fixture) { f.replacePrimary(f.terminate, func(p string) { f.start(p) }) }},
			{"switchover", func(f *fixture) { f.replacePrimary(f.switchOver, func(string) {}) }},
			{"stop of the standby", func(f *fixture) { f.excludeStandby(f.terminate, func(n string) { f.start(n) }) }},
			{"maintenance", func(f *fixture) {
				f.replacePrimary(func(p string) { f.admin("node", "maintenance", p, "on") }, func(p string) { f.admin("node", "maintenance", p, "off") })
			}},
		})
	})
	// A node learns the monitor's address and would bypass a forwarder, so use namespaces.
	t.Run("cuts", func(t *testing.T) {
		startCluster(t, shortExpiry, withNamespaces).runDisruptions([]disruption{
			{"cut between primary and standby", func(f *fixture) {
				f.excludeStandby(func(string) { f.partitionPeers() }, func(string) { f.healPeers() })
			}},
			{"cut between primary and monitor", func(f *fixture) { f.replacePrimary(f.partitionFromMonitor, f.healMonitor) }},
			{"cut between standby and monitor", func(f *fixture) {
				f.partitionFromMonitor(f.standby())
				f.awaitWrites(200)
				f.healMonitor(f.standby())
			}},
		})
	})
}

// runDisruptions runs the disruptions under load. After each, all nodes must return to the in-sync set, and no request
// may have failed.
func (f *fixture) runDisruptions(all []disruption) {
	f.t.Helper()
	f.useManyWriters()
	f.startLoad()
	for _, h := range all {
		h.run(f)
		f.awaitInSync(f.Nodes()...)
		f.awaitWrites(50)
		counts := f.ledger.Counts()
		require.Zero(f.t, counts.Rejected, "%s: rejected requests", h.name)
		require.Zero(f.t, counts.Unknown, "%s: requests with unknown outcome", h.name)
	}
	f.stopLoad()
	f.checkConsistency()
	counts := f.ledger.Counts()
	require.Zero(f.t, counts.Rejected+counts.Unknown)
	f.t.Logf("%d writes, longest pause %s", counts.Acknowledged, counts.LongestGap)
}

// replacePrimary applies do to the primary, waits for its successor, and calls undo.
func (f *fixture) replacePrimary(do, undo func(primary string)) {
	f.t.Helper()
	before := f.awaitServing()
	do(before.Primary)
	if f.awaitSuccessor(before) {
		f.awaitWrites(20)
	}
	undo(before.Primary)
}

// excludeStandby applies do to the standby, waits until it leaves the in-sync set, and calls undo.
func (f *fixture) excludeStandby(do, undo func(standby string)) {
	f.t.Helper()
	primary, standby := f.roles()
	do(standby)
	f.awaitInSync(primary)
	f.awaitWrites(20)
	undo(standby)
}

// standby returns the non-primary node of a two-node cluster.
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

// admin runs an admin command through the CLI. After a host pause, the monitor may briefly consider a node down and
// correctly reject the request, in which case the test is skipped.
func (f *fixture) admin(args ...string) {
	f.t.Helper()
	o := f.client(args...)
	if o.code == problem.ExitRejected && f.paused() {
		f.t.Skipf("the host paused, and %v was refused: %s", args, o.stderr)
	}
	require.Zero(f.t, o.code, o.stderr)
}

func (f *fixture) switchOver(string) {
	f.t.Helper()
	f.roles() // a switchover is rejected while no standby can take over
	// Text output would take another second to measure how long clients waited.
	f.admin("switchover", "-o", "json")
}
