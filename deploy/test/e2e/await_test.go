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

// patience bounds the wait for a state of the cluster. On a busy machine a standby may leave
// the in-sync set several times, and the primary keeps it out for up to a minute then.
const patience = 90 * time.Second

// await polls until the condition holds.
func (s *story) await(what string, holds func() bool) {
	s.t.Helper()
	deadline := time.Now().Add(patience)
	for !holds() {
		if time.Now().After(deadline) {
			view, err := s.View(s.t.Context())
			require.FailNow(s.t, "this never came to be: "+what, "the cluster: %+v (%v)", view.Maps, err)
		}
		time.Sleep(5 * time.Millisecond)
	}
}

func (s *story) awaitQuiet() {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), patience)
	defer cancel()
	require.NoError(s.t, s.WaitQuiet(ctx))
}

// map is the monitor's view of the map, zero where it does not answer.
func (s *story) mapView() wire.MapView {
	s.t.Helper()
	view, err := s.View(s.t.Context())
	if err != nil || len(view.Maps) != 1 {
		return wire.MapView{}
	}
	return view.Maps[0]
}

// awaitPrimary waits until the node serves as primary.
func (s *story) awaitPrimary(name string) {
	s.t.Helper()
	s.await(name+" serves as primary", func() bool {
		g := s.mapView()
		return g.Primary == name && g.Serving
	})
}

// awaitInSync waits until exactly these are in sync.
func (s *story) awaitInSync(names ...string) {
	s.t.Helper()
	s.await(strings.Join(names, " and ")+" are in sync", func() bool { return slices.Equal(s.mapView().InSync, names) })
}

// awaitSuccessor waits until a primary serves in a later epoch. It returns false if that cannot happen:
// on a busy machine the standbys may have left the in-sync set just before the primary failed.
func (s *story) awaitSuccessor(before wire.MapView) (found bool) {
	s.t.Helper()
	s.await("the next primary serves, or no standby is in sync", func() bool {
		m := s.mapView()
		found = m.Serving && m.Epoch > before.Epoch
		return found || (!m.Serving && slices.Equal(m.InSync, []string{before.Primary}))
	})
	if !found {
		s.t.Logf("there was no failover, because only %s was in sync", before.Primary)
	}
	return found
}

// awaitPromotion waits until the registry has the standby as primary. If it had left the in-sync set, the rest
// of the story cannot happen, and is skipped. Package bubble tests that no standby leaves without a reason.
func (s *story) awaitPromotion(standby string) {
	s.t.Helper()
	s.await(standby+" is promoted", func() bool {
		m := s.mapView()
		if len(m.InSync) > 0 && !slices.Contains(m.InSync, standby) {
			require.Empty(s.t, s.ledger.Violations())
			require.Empty(s.t, s.watch.Violations())
			s.t.Skipf("%s left the in-sync set before the failover: the machine is too busy for this test", standby)
		}
		return m.Primary == standby
	})
}

// awaitTakeover is [story.awaitPromotion], and then waits until the new primary serves.
func (s *story) awaitTakeover(standby string) {
	s.t.Helper()
	s.awaitPromotion(standby)
	s.awaitView()
}

// awaitView returns the monitor's view of the map once a primary serves.
func (s *story) awaitView() (m wire.MapView) {
	s.t.Helper()
	s.await("a primary serves", func() bool {
		m = s.mapView()
		return m.Serving
	})
	return m
}

// roles waits until a failover is possible, and returns the primary and its successor. A story asks
// right before it does harm: on a busy machine the primary may have changed since the start.
func (s *story) roles() (primary, standby string) {
	s.t.Helper()
	s.await("a standby can take over", func() bool {
		m := s.mapView()
		primary, standby = m.Primary, m.Failover.Candidate
		return m.Serving && m.Failover.Possible
	})
	return primary, standby
}

// awaitStatusLine waits until the client's status has the text. After a pause a monitor says
// something else for one expiry.
func (s *story) awaitStatusLine(text string) {
	s.t.Helper()
	s.await("the status says: "+text, func() bool { return strings.Contains(s.client("-status").stdout, text) })
}

// awaitRefused waits until the monitor says why nobody is promoted, and checks
// that it names who is awaited.
func (s *story) awaitRefused(awaited string) {
	s.t.Helper()
	s.await("a failover is refused, naming "+awaited, func() bool {
		g := s.mapView()
		return !g.Serving && !g.Failover.Possible && strings.Contains(g.Failover.Reason, awaited)
	})
}

// staysRefused checks for longer than an expiry that no node is promoted.
func (s *story) staysRefused() {
	s.t.Helper()
	before := s.mapView()
	require.NotContains(s.t, success, s.put(1700*time.Millisecond, s.Monitor(), "refused", "x"))
	after := s.mapView()
	require.Equal(s.t, before.Epoch, after.Epoch)
	require.False(s.t, after.Serving)
}

// status is the node's word on its replica, zero where it does not answer.
func (s *story) status(node string) protocol.MapReport {
	s.t.Helper()
	hb, err := s.Heartbeat(s.t.Context(), node)
	if err != nil || len(hb.Maps) != 1 {
		return protocol.MapReport{}
	}
	return hb.Maps[0]
}
