package e2e

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// awaitTimeout bounds the wait for a state of the cluster. On a busy machine a standby may leave
// the in-sync set several times, and the primary keeps it out for up to a minute then.
const awaitTimeout = 90 * time.Second

// await polls until the condition holds.
func (f *fixture) await(what string, cond func() bool) {
	f.t.Helper()
	deadline := time.Now().Add(awaitTimeout)
	for !cond() {
		if time.Now().After(deadline) {
			view, err := f.View(f.t.Context())
			require.FailNow(f.t, "this never came to be: "+what, "the cluster: %+v (%v)", view.Maps, err)
		}
		time.Sleep(5 * time.Millisecond)
	}
}

func (f *fixture) awaitQuiet() {
	f.t.Helper()
	ctx, cancel := context.WithTimeout(f.t.Context(), awaitTimeout)
	defer cancel()
	require.NoError(f.t, f.WaitQuiet(ctx))
}

// map is the monitor's view of the map, zero where it does not answer.
func (f *fixture) mapStatus() wire.MapStatus {
	f.t.Helper()
	view, err := f.View(f.t.Context())
	if err != nil || len(view.Maps) != 1 {
		return wire.MapStatus{}
	}
	return view.Maps[0]
}

// awaitPrimary waits until the node serves as primary.
func (f *fixture) awaitPrimary(name string) {
	f.t.Helper()
	f.await(name+" serves as primary", func() bool {
		g := f.mapStatus()
		return g.Primary == name && g.Serving
	})
}

// awaitInSync waits until exactly these are in sync.
func (f *fixture) awaitInSync(names ...string) {
	f.t.Helper()
	f.await(strings.Join(names, " and ")+" are in sync", func() bool { return slices.Equal(f.mapStatus().InSync, names) })
}

// awaitSuccessor waits until a primary serves in a later epoch. It returns false if that cannot happen:
// on a busy machine the standbys may have left the in-sync set just before the primary failed.
func (f *fixture) awaitSuccessor(before wire.MapStatus) (found bool) {
	f.t.Helper()
	f.await("the next primary serves, or no standby is in sync", func() bool {
		m := f.mapStatus()
		found = m.Serving && m.Epoch > before.Epoch
		return found || (!m.Serving && slices.Equal(m.InSync, []string{before.Primary}))
	})
	if !found {
		f.t.Logf("there was no failover, because only %s was in sync", before.Primary)
	}
	return found
}

// awaitPromotion waits until the registry has the standby as primary. If it had left the in-sync set, the rest
// of the test cannot happen, and is skipped. Package bubble tests that no standby leaves without a reason.
func (f *fixture) awaitPromotion(standby string) {
	f.t.Helper()
	f.await(standby+" is promoted", func() bool {
		m := f.mapStatus()
		if len(m.InSync) > 0 && !slices.Contains(m.InSync, standby) {
			require.Empty(f.t, f.ledger.Violations())
			require.Empty(f.t, f.observer.Violations())
			f.t.Skipf("%s left the in-sync set before the failover: the machine is too busy for this test", standby)
		}
		return m.Primary == standby
	})
}

// awaitTakeover is [fixture.awaitPromotion], and then waits until the new primary serves.
func (f *fixture) awaitTakeover(standby string) {
	f.t.Helper()
	f.awaitPromotion(standby)
	f.awaitServing()
}

// awaitServing returns the monitor's view of the map once a primary serves.
func (f *fixture) awaitServing() (m wire.MapStatus) {
	f.t.Helper()
	f.await("a primary serves", func() bool {
		m = f.mapStatus()
		return m.Serving
	})
	return m
}

// roles waits until a failover is possible, and returns the primary and its successor. A test asks
// right before it does harm: on a busy machine the primary may have changed since the start.
func (f *fixture) roles() (primary, standby string) {
	f.t.Helper()
	f.await("a standby can take over", func() bool {
		m := f.mapStatus()
		primary, standby = m.Primary, m.Failover.Candidate
		return m.Serving && m.Failover.Possible
	})
	return primary, standby
}

// awaitStatusLine waits until the client's status has the text. After a pause a monitor says
// something else for one expiry.
func (f *fixture) awaitStatusLine(text string) {
	f.t.Helper()
	f.await("the status says: "+text, func() bool { return strings.Contains(f.client("status", "-o", "table").stdout, text) })
}

// awaitFailoverBlocked waits until the monitor says why nobody is promoted, and checks
// that it names who is awaited.
func (f *fixture) awaitFailoverBlocked(awaited string) {
	f.t.Helper()
	f.await("a failover is refused, naming "+awaited, func() bool {
		g := f.mapStatus()
		return !g.Serving && !g.Failover.Possible && strings.Contains(g.Failover.Reason, awaited)
	})
}

// requireNoFailover checks for longer than an expiry that no node is promoted.
func (f *fixture) requireNoFailover() {
	f.t.Helper()
	before := f.mapStatus()
	require.NotContains(f.t, success, f.put(1700*time.Millisecond, f.MonitorURL(), "refused", "x"))
	after := f.mapStatus()
	require.Equal(f.t, before.Epoch, after.Epoch)
	require.False(f.t, after.Serving)
}

// mapReport is the node's word on its replica, zero where it does not answer.
func (f *fixture) mapReport(node string) protocol.MapReport {
	f.t.Helper()
	hb, err := f.Heartbeat(f.t.Context(), node)
	if err != nil || len(hb.Maps) != 1 {
		return protocol.MapReport{}
	}
	return hb.Maps[0]
}
