package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

func TestCommitIsTheLowestOverTheView(t *testing.T) {
	s := primary(t, "A", "B", "C")
	s.writes(4) // 1.2 to 1.5
	require.Equal(t, protocol.Seq(1), s.r.Commit())
	s.acks(1, 5)
	require.Equal(t, protocol.Seq(1), s.r.Commit(), "C has not acknowledged")
	s.acks(2, 3)
	require.Equal(t, protocol.Seq(3), s.r.Commit())
	s.acks(2, 2) // an acknowledgement does not go back
	require.Equal(t, protocol.Seq(3), s.r.Commit())
	s.appends(1)
	s.acks(1, 6)
	s.acks(2, 6)
	require.Equal(t, protocol.Seq(5), s.r.Commit(), "the primary's own disk has not answered")
	s.syncs()
	require.Equal(t, protocol.Seq(6), s.r.Commit())
	require.Equal(t, 3, s.r.Primary().Copies())
}

func TestCommitDoesNotGoBack(t *testing.T) {
	s := primary(t, "A", "B")
	s.writes(4)
	s.acks(1, 5)
	s.connects(7, "B") // a new connection: nothing is acknowledged on it yet
	require.Equal(t, protocol.Seq(5), s.r.Commit())
	s.writes(1)
	s.acks(7, 3)
	require.Equal(t, protocol.Seq(5), s.r.Commit())
	s.joins("C")
	s.takes(rec(2, 1, of("A", 1), "A", "B", "C")) // in the configuration, but never connected
	require.Equal(t, protocol.Seq(5), s.r.Commit())
	s.acks(7, 6)
	require.Equal(t, protocol.Seq(6), s.r.Commit())
}

func TestNothingIsServedBeforeTheEpochStartIsCommitted(t *testing.T) {
	s := replicaOf(t, of("A", 2), Saved{Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Commit: 3, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
	s.takes(rec(4, 2, of("A", 2), "A", "B"))
	s.appends(1) // the epoch-start, 2.6
	s.connects(1, "B")
	s.acks(1, 5)
	require.False(t, s.r.Serving())
	s.acks(1, 6)
	require.Equal(t, protocol.Seq(5), s.r.Commit(), "its own disk has not answered")
	require.False(t, s.r.Serving())
	s.kinds()
	s.syncs()
	require.Equal(t, protocol.Seq(6), s.r.Commit())
	require.True(t, s.r.Serving())
	require.Equal(t, []EffectKind{EffectServe}, s.kinds())
	s.writes(1)
	require.Empty(t, s.kinds(), "it is reported once")
}

func TestViewHoldsTheRecordsSetBeforeAnyoneIsHeard(t *testing.T) {
	s := replicaOf(t, of("A", 1), Saved{})
	s.takes(rec(1, 1, of("A", 1), "A", "B"))
	s.writes(1)
	require.ElementsMatch(t, []protocol.UUID{"A", "B"}, s.r.Primary().View())
	require.Zero(t, s.r.Commit())
	s.takes(rec(2, 1, of("A", 1), "A", "B", "C")) // named by a record, never heard of
	require.ElementsMatch(t, []protocol.UUID{"A", "B", "C"}, s.r.Primary().View())
	s.connects(1, "B")
	s.acks(1, 1)
	require.Zero(t, s.r.Commit())
}

func TestAcknowledgementsThatDoNotCount(t *testing.T) {
	for name, ack := range map[string]func(s *scene){
		"on a connection that was replaced":      func(s *scene) { s.connects(7, "B"); s.acks(1, 2) },
		"on a connection that has closed":        func(s *scene) { s.breaks(1); s.acks(1, 2) },
		"on a connection that never shook hands": func(s *scene) { s.acks(9, 2) },
		"on no connection":                       func(s *scene) { s.breaks(1); s.acks(0, 2) },
		"of an earlier epoch":                    func(s *scene) { s.r.Primary().Acked(1, 0, Ack{Seq: 2}, s.now) },
		"of a later epoch":                       func(s *scene) { s.r.Primary().Acked(1, 2, Ack{Seq: 2}, s.now) },
		"what the standby says it has, in a hello": func(s *scene) {
			s.says(7, Hello{UUID: "B", Epoch: 1, Last: 2, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := primary(t, "A", "B")
			s.writes(1)
			ack(s)
			require.Equal(t, protocol.Seq(1), s.r.Commit())
		})
	}
	s := primary(t, "A", "B")
	require.Panics(t, func() { s.acks(1, 2) }, "acknowledged what was not written")
}

// What was acknowledged before a connection broke still counts, because the records are
// on that disk.
func TestAcknowledgedBeforeABreakStillCounts(t *testing.T) {
	s := primary(t, "A", "B")
	s.appends(1)
	s.acks(1, 2)
	s.breaks(1) // the old connection's end is reported late
	s.syncs()
	require.Equal(t, protocol.Seq(2), s.r.Commit())
}

func TestHelloIsRefused(t *testing.T) {
	leading := func() *scene {
		s := primary(t, "A", "B")
		out := rec(2, 1, of("A", 1), "A", "B")
		out.Members = []protocol.UUID{"A", "B"}
		s.takes(out)
		return s
	}
	following := replicaOf(t, of("A", 1), Saved{})
	following.takes(rec(1, 1, of("B", 1), "A", "B"))
	for _, c := range []struct {
		name string
		s    *scene
		h    Hello
		code problem.Code
	}{
		{"by a standby", following, Hello{UUID: "C", Epoch: 1}, problem.NotPrimary},
		{"of a later epoch", leading(), Hello{UUID: "B", Epoch: 2}, problem.NotPrimary},
		{"of an earlier epoch", leading(), Hello{UUID: "B", Epoch: 0}, problem.StaleVersion},
		{"of the primary itself", leading(), Hello{UUID: "A", Epoch: 1}, problem.DuplicateNode},
		{"of no member", leading(), Hello{UUID: "C", Epoch: 1}, problem.NotPrimary},
	} {
		t.Run(c.name, func(t *testing.T) { require.Equal(t, c.code, c.s.says(5, c.h).Refused) })
	}
	s := leading()
	require.Equal(t, HelloAnswer{Epoch: 1, Part: 1}, s.says(5, Hello{UUID: "B", Epoch: 1, Last: 1, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}}))
}

func TestNewConnectionReplacesTheOld(t *testing.T) {
	s := primary(t, "A", "B")
	s.connects(7, "B")
	require.Equal(t, []Effect{{Kind: EffectDropPeer, Conn: 1, Peer: "B"}}, s.done)
	s.done = nil
	s.breaks(1) // the old connection's end comes late
	require.Empty(t, s.done)
	s.writes(1)
	s.acks(7, 2)
	require.Equal(t, protocol.Seq(2), s.r.Commit())
}

func TestPeersForPeople(t *testing.T) {
	s := primary(t, "A", "B")
	s.writes(1)
	s.now = s.now.Add(30 * time.Millisecond)
	s.connects(2, "C")
	require.Equal(t, []PeerView{
		{UUID: "B", Connected: true, InView: true, Durable: 1, Behind: 30 * time.Millisecond},
		{UUID: "C", Connected: true, Behind: 30 * time.Millisecond},
	}, s.r.Primary().Peers(s.now))
}

func TestConfirmRounds(t *testing.T) {
	s := primary(t, "A", "B")
	require.True(t, s.r.Primary().ConfirmDue(s.now))
	require.Equal(t, uint64(1), s.r.Primary().NextConfirm(s.now))
	require.False(t, s.r.Primary().ConfirmDue(s.now.Add(449*time.Millisecond)), "the round is not answered")
	s.r.Primary().Confirmed(1, 2, 1, s.now) // of another epoch
	s.r.Primary().Confirmed(9, 1, 1, s.now) // of another connection
	require.False(t, s.r.Primary().ConfirmDue(s.now.Add(449*time.Millisecond)))
	require.True(t, s.r.Primary().ConfirmDue(s.now.Add(450*time.Millisecond)), "others want to be heard")
	s.r.Primary().Confirmed(1, 1, 1, s.now)
	require.False(t, s.r.Primary().ConfirmDue(s.now.Add(89*time.Millisecond)))
	require.True(t, s.r.Primary().ConfirmDue(s.now.Add(90*time.Millisecond)))
	require.Equal(t, uint64(2), s.r.Primary().NextConfirm(s.now))
	require.Equal(t, uint64(2), s.r.Primary().ConfirmNumber())

	s.takes(rec(2, 2, of("B", 1), "A", "B"))
	require.Zero(t, s.r.Primary().ConfirmNumber())
	require.False(t, s.r.Primary().ConfirmDue(s.now.Add(time.Hour)))
}

// A leadership ends with the first configuration of a higher epoch. After it, messages
// of its standbys have no effect.
func TestNothingOfALeadershipCountsAfterIt(t *testing.T) {
	s := primary(t, "A", "B")
	s.writes(1)
	s.held = true
	s.takes(rec(2, 2, of("B", 1), "A", "B"))
	for range 2 {
		s.r.Primary().Acked(1, 1, Ack{Seq: 2}, s.now)
		s.r.Primary().Confirmed(1, 1, 1, s.now)
		s.r.Primary().Trouble(1, 1, "disk_full", s.now)
		s.r.Primary().PeerGone(1, s.now)
		require.Equal(t, problem.NotPrimary, s.r.Primary().Hello(9, Hello{UUID: "B", Epoch: 1}, s.now).Refused)
		s.r.Tick(s.now.Add(time.Minute))
		require.Equal(t, protocol.Seq(1), s.r.Commit())
		require.False(t, s.r.Serving())
		s.carryOut()
	}
	require.Equal(t, []EffectKind{EffectEndRole, EffectPersistEpoch, EffectSettle, EffectBeginStandby}, s.kinds())
}
