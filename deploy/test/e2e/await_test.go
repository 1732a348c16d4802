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

// awaitTimeout bounds each wait for a cluster state. On a busy host, a standby may leave the in-sync set repeatedly,
// and the primary then backs off for up to a minute before readmitting it.
const awaitTimeout = 90 * time.Second

// await polls until cond returns true.
func (f *fixture) await(what string, cond func() bool) {
	f.t.Helper()
	deadline := time.Now().Add(awaitTimeout)
	for !cond() {
		if time.Now().After(deadline) {
			status, err := f.Status(f.t.Context())
			require.FailNow(f.t, "timed out waiting until: "+what, "the cluster: %+v (%v)", status.Maps, err)
		}
		time.Sleep(5 * time.Millisecond)
	}
}

func (f *fixture) awaitConverged() {
	f.t.Helper()
	ctx, cancel := context.WithTimeout(f.t.Context(), awaitTimeout)
	defer cancel()
	require.NoError(f.t, f.WaitConverged(ctx))
}

// mapStatus returns the monitor's status of the map, or the zero value if the monitor does not respond.
func (f *fixture) mapStatus() wire.MapStatus {
	f.t.Helper()
	status, err := f.Status(f.t.Context())
	if err != nil || len(status.Maps) != 1 {
		return wire.MapStatus{}
	}
	return status.Maps[0]
}

// awaitPrimary waits until the node serves as primary.
func (f *fixture) awaitPrimary(name string) {
	f.t.Helper()
	f.await(name+" serves as primary", func() bool {
		m := f.mapStatus()
		return m.Primary == name && m.Serving
	})
}

// awaitInSync waits until the in-sync set equals names.
func (f *fixture) awaitInSync(names ...string) {
	f.t.Helper()
	f.await(strings.Join(names, " and ")+" are in sync", func() bool { return slices.Equal(f.mapStatus().InSync, names) })
}

// awaitSuccessor waits until a primary serves in a later epoch. It returns false if that is impossible: after a pause,
// the standbys may have left the in-sync set just before the primary failed.
func (f *fixture) awaitSuccessor(before wire.MapStatus) (found bool) {
	f.t.Helper()
	f.await("the next primary serves, or no standby is in sync", func() bool {
		m := f.mapStatus()
		found = m.Serving && m.Epoch > before.Epoch
		return found || (!m.Serving && slices.Equal(m.InSync, []string{before.Primary}))
	})
	if !found {
		require.True(f.t, f.paused(), "the standbys left the in-sync set, although the host did not pause")
		f.t.Logf("there was no failover, because only %s was in sync", before.Primary)
	}
	return found
}

// awaitPromotion waits until the registry lists standby as the primary. If standby has left the in-sync set, the test
// fails, or is skipped if a pause of the host explains the removal.
func (f *fixture) awaitPromotion(standby string) {
	f.t.Helper()
	f.await(standby+" is promoted", func() bool {
		m := f.mapStatus()
		if len(m.InSync) > 0 && !slices.Contains(m.InSync, standby) {
			require.Empty(f.t, f.ledger.Violations())
			require.Empty(f.t, f.observer.Violations())
			require.True(f.t, f.paused(), "%s left the in-sync set, although the host did not pause", standby)
			f.t.Skipf("the host paused, and %s left the in-sync set before the failover", standby)
		}
		return m.Primary == standby
	})
}

// awaitTakeover is like [fixture.awaitPromotion], but also waits until the new primary serves.
func (f *fixture) awaitTakeover(standby string) {
	f.t.Helper()
	f.awaitPromotion(standby)
	f.awaitServing()
}

// awaitServing waits until a primary serves and returns the map's status.
func (f *fixture) awaitServing() (m wire.MapStatus) {
	f.t.Helper()
	f.await("a primary serves", func() bool {
		m = f.mapStatus()
		return m.Serving
	})
	return m
}

// roles waits until a failover is possible and returns the primary and the failover candidate. Call it immediately
// before injecting a fault, because the primary may change at any time on a busy host.
func (f *fixture) roles() (primary, standby string) {
	f.t.Helper()
	f.await("a standby can take over", func() bool {
		m := f.mapStatus()
		primary, standby = m.Primary, m.Failover.Candidate
		return m.Serving && m.Failover.Possible
	})
	return primary, standby
}

// awaitStatusLine waits until the CLI status contains text. After a pause, the monitor reports its grace period for one
// expiry instead.
func (f *fixture) awaitStatusLine(text string) {
	f.t.Helper()
	f.await("the status contains: "+text, func() bool { return strings.Contains(f.client("status", "-o", "wide").stdout, text) })
}

// awaitFailoverBlocked waits until failover is blocked for a reason that contains the given text.
func (f *fixture) awaitFailoverBlocked(reason string) {
	f.t.Helper()
	f.await("failover is blocked by: "+reason, func() bool {
		m := f.mapStatus()
		return !m.Serving && !m.Failover.Possible && strings.Contains(m.Failover.Reason.Error(), reason)
	})
}

// requireNoFailover verifies that no node is promoted for longer than the heartbeat expiry.
func (f *fixture) requireNoFailover() {
	f.t.Helper()
	before := f.mapStatus()
	require.NotContains(f.t, success, f.put(1700*time.Millisecond, f.MonitorURL(), "refused", "x"))
	after := f.mapStatus()
	require.Equal(f.t, before.Epoch, after.Epoch)
	require.False(f.t, after.Serving)
}

// mapReport returns the node's report on its replica, or the zero value if the node does not respond.
func (f *fixture) mapReport(node string) protocol.MapReport {
	f.t.Helper()
	hb, err := f.Heartbeat(f.t.Context(), node)
	if err != nil || len(hb.Maps) != 1 {
		return protocol.MapReport{}
	}
	return hb.Maps[0]
}
