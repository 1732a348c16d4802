package e2e

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/wire"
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

// replacePrimary does harm to the primary of two nodes, and returns it and its successor. On a busy
// machine the standby may have left the in-sync set just before. Then it undoes the harm, and begins again.
func (s *story) replacePrimary(harm, undo func(name string)) (old, next string) {
	s.t.Helper()
	s.await("the primary is replaced", func() bool {
		s.awaitQuiet()
		if old = s.mapView().Primary; old == "" {
			return false
		}
		harm(old)
		s.await("a failover, or none is possible", func() bool {
			g := s.mapView()
			next = g.Primary
			return next != "" && next != old || slices.Equal(g.InSync, []string{old})
		})
		if next == old {
			undo(old)
		}
		return next != old
	})
	return old, next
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

// staysRefused checks for a while, many expiries long, that nobody is promoted.
func (s *story) staysRefused() {
	s.t.Helper()
	before := s.mapView()
	for end := time.Now().Add(700 * time.Millisecond); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
		g := s.mapView()
		require.Equal(s.t, before.Epoch, g.Epoch)
		require.False(s.t, g.Serving)
	}
	require.NotContains(s.t, []int{200, 204}, s.put(time.Second, s.Monitor(), "refused", "x"))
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
