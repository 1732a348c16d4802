package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestRemoval(t *testing.T) {
	t.Run("an acknowledgement is awaited for 500 ms", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.passes(10 * time.Second) // idle: nothing is awaited
		s.asksNothing()
		s.writes(1)
		s.removedAfter(500*ms, "its answer is overdue", "A")
		require.Equal(t, protocol.Seq(1), s.r.Commit(), "it goes on alone only when the record says so")
		s.takes(rec(2, 1, of("A", 1), "A"))
		require.Equal(t, protocol.Seq(2), s.r.Commit())
	})
	t.Run("a later acknowledgement is awaited from its own append on", func(t *testing.T) {
		s := primary(t, "A", "B")
		for range 40 {
			s.writes(1)
			s.passes(20 * ms)
			s.acks(1, s.r.Last().Seq)
		}
		s.asksNothing()
	})
	t.Run("a confirm is awaited for 500 ms", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.r.Primary().NextConfirm(s.now)
		s.removedAfter(500*ms, "its answer is overdue", "A")
	})
	t.Run("a confirm that was answered is not awaited", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.r.Primary().NextConfirm(s.now)
		s.r.Primary().Confirmed(1, 1, 1, s.now)
		s.passes(2 * time.Second)
		s.asksNothing()
	})
	t.Run("acknowledgements do not answer for confirms", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.r.Primary().NextConfirm(s.now)
		s.writes(1)
		s.acks(1, 2)
		s.removedAfter(500*ms, "its answer is overdue", "A")
	})
	t.Run("confirms do not answer for acknowledgements", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.writes(1)
		s.r.Primary().NextConfirm(s.now)
		s.r.Primary().Confirmed(1, 1, 1, s.now)
		s.removedAfter(500*ms, "its answer is overdue", "A")
	})
	t.Run("closed for 50 ms", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.passes(time.Second)
		s.breaks(1)
		s.removedAfter(50*ms, "its connection closed and did not return", "A")
	})
	t.Run("closed, and back within 50 ms", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.breaks(1)
		s.passes(40 * ms)
		s.connects(7, "B")
		s.passes(time.Second)
		s.asksNothing()
	})
	t.Run("more than 1 s of waiting in 10 s", func(t *testing.T) {
		s := primary(t, "A", "B")
		slow := func() {
			s.writes(1)
			s.passes(260 * ms) // 210 of them count: the first 50 are free
			s.acks(1, s.r.Last().Seq)
		}
		for range 4 {
			slow()
			s.passes(500 * ms)
		}
		s.asksNothing()
		slow()
		s.passes(10 * ms)
		require.Equal(t, "it is too slow", s.asksFor("A").Reason)
	})
	t.Run("much waiting, in which it takes 4 MiB a second", func(t *testing.T) {
		for _, much := range []bool{true, false} {
			s := primary(t, "A", "B")
			bytes := int64(1 << 20)
			if !much {
				bytes--
			}
			for range 100 {
				s.writes(1)
				for range 5 {
					s.passes(50 * ms)
					s.r.Primary().Confirmed(1, s.r.Accepted(), s.r.Primary().NextConfirm(s.now), s.now) // the disk is busy, not the process
				}
				s.r.Primary().Acked(1, s.r.Accepted(), Ack{Seq: s.r.Last().Seq, Bytes: bytes}, s.now)
				s.then()
				if !much && s.r.Pending() {
					break
				}
			}
			if much {
				s.asksNothing()
				continue
			}
			s.passes(10 * ms)
			require.Equal(t, "it is too slow", s.asksFor("A").Reason)
		}
	})
	t.Run("late answers in confirm rounds, and much taken in between", func(t *testing.T) {
		s := primary(t, "A", "B")
		late := func() {
			n := s.r.Primary().NextConfirm(s.now)
			s.passes(300 * ms)
			s.r.Primary().Confirmed(1, s.r.Accepted(), n, s.now)
			s.writes(1)
			s.passes(40 * ms)
			s.r.Primary().Acked(1, s.r.Accepted(), Ack{Seq: s.r.Last().Seq, Bytes: 8 << 20}, s.now)
			s.then()
		}
		for range 4 {
			late()
		}
		s.asksNothing()
		late()
		s.passes(10 * ms)
		require.Equal(t, "it is too slow", s.asksFor("A").Reason)
	})
	t.Run("1 s of waiting in more than 10 s", func(t *testing.T) {
		s := primary(t, "A", "B")
		for range 20 {
			s.writes(1)
			s.passes(250 * ms)
			s.acks(1, s.r.Last().Seq)
			s.passes(3 * time.Second)
		}
		s.asksNothing()
	})
	t.Run("trouble", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.r.Primary().Trouble(1, 0, "disk_full", s.now)
		s.r.Primary().Trouble(9, 1, "disk_full", s.now)
		require.False(t, s.r.Pending())
		s.r.Primary().Trouble(1, 1, "disk_full", s.now)
		s.then()
		require.Equal(t, "disk_full", s.asksFor("A").Reason)
	})
	t.Run("leaving", func(t *testing.T) {
		s := primary(t, "A", "B")
		r := rec(2, 1, of("A", 1), "A", "B")
		r.Leaving = []protocol.UUID{"B"}
		s.takes(r)
		require.Equal(t, "it is leaving", s.asksFor("A").Reason)
	})
	t.Run("no member", func(t *testing.T) {
		s := primary(t, "A", "B")
		r := rec(2, 1, of("A", 1), "A", "B")
		r.Members = []protocol.UUID{"A", "C"}
		s.takes(r)
		require.Equal(t, "it is not a member any more", s.asksFor("A").Reason)
	})
	t.Run("a down mark says nothing of who has been here since", func(t *testing.T) {
		s := primary(t, "A", "B")
		r := rec(2, 1, of("A", 1), "A", "B")
		r.Down = []protocol.UUID{"B"}
		s.takes(r)
		s.asksNothing()
	})
}

// A normal promotion: the new primary removes replicas that are marked as down at once,
// and silent ones after 500 ms. Then it serves.
func TestNewPrimaryRemovesWhoDoesNotCome(t *testing.T) {
	r := rec(4, 2, of("B", 1), "A", "B", "C")
	r.Down = []protocol.UUID{"A"}
	s := replicaOf(t, of("B", 1), Saved{Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
	s.takes(r)
	require.Equal(t, "the monitor has declared it down", s.asksFor("B", "C").Reason)
	s.takes(rec(5, 2, of("B", 1), "B", "C"))
	s.writes(1)
	s.removedAfter(500*ms, "its answer is overdue", "B")
	require.False(t, s.r.Serving())
	s.takes(rec(6, 2, of("B", 1), "B"))
	require.True(t, s.r.Serving())
}

func TestBackOff(t *testing.T) {
	s := primary(t, "A", "B")
	v := protocol.Version(1)
	record := func(set ...protocol.UUID) {
		v++
		s.takes(rec(v, 1, of("A", 1), set...))
	}
	c := ConnID(1)
	remove := func() {
		s.breaks(c)
		s.passes(50 * ms)
		s.asksFor("A")
		record("A")
	}
	returnsAfter := func(want time.Duration) {
		t.Helper()
		c++
		s.connects(c, "B")
		s.answersFor(c, want-60*ms)
		s.asksNothing()
		s.answersFor(c, 100*ms)
		s.asksFor("A", "B")
		record("A", "B")
		s.done = nil
	}
	for _, want := range []time.Duration{1, 2, 4, 8, 16, 32, 60, 60} {
		remove()
		returnsAfter(want * time.Second)
	}
	s.answersFor(c, 5*time.Minute-time.Second)
	remove()
	returnsAfter(time.Minute)
	s.answersFor(c, 5*time.Minute)
	remove()
	returnsAfter(time.Second)
}

// After a suspension every answer seems overdue. But answers may have arrived and not
// been read yet, so all waits begin again.
func TestSleptProcessCondemnsNobody(t *testing.T) {
	s := primary(t, "A", "B", "C")
	s.passes(100 * ms)
	s.writes(1)
	s.r.Primary().NextConfirm(s.now)
	s.breaks(2)
	s.jumps(time.Minute)
	s.asksNothing()
	s.passes(40 * ms)
	s.asksNothing()
	s.passes(20 * ms)
	s.asksFor("A", "B") // C had 50 ms to return
	s.takes(rec(2, 1, of("A", 1), "A", "B"))
	s.passes(420 * ms)
	s.asksNothing()
	s.passes(30 * ms)
	s.asksFor("A")
}

// The first event after a suspension may come before the first tick.
func TestSleptProcessCondemnsNobodyBeforeItsFirstTick(t *testing.T) {
	for name, first := range map[string]func(s *scene){
		"a connection closes":   func(s *scene) { s.breaks(2) },
		"a standby has trouble": func(s *scene) { s.r.Primary().Trouble(2, 1, "disk_full", s.now); s.then() },
		"a record comes":        func(s *scene) { s.takes(rec(2, 1, of("A", 1), "A", "B", "C")) },
		"a spare's word comes":  func(s *scene) { s.acks(3, 1) },
	} {
		t.Run(name, func(t *testing.T) {
			s := primary(t, "A", "B", "C")
			s.r.record.Members = []protocol.UUID{"A", "B", "C", "D"}
			s.connects(3, "D")
			s.passes(100 * ms)
			s.writes(1)
			s.r.Primary().NextConfirm(s.now)
			s.done = nil
			s.now = s.now.Add(time.Minute)
			first(s)
			for _, c := range s.asked() {
				require.Contains(t, c.InSync, protocol.UUID("B"), c.Reason)
			}
			s.passes(430 * ms)
			for _, c := range s.asked() {
				require.Contains(t, c.InSync, protocol.UUID("B"), c.Reason)
			}
			s.passes(100 * ms)
			last := s.asked()
			require.NotEmpty(t, last)
			require.NotContains(t, last[len(last)-1].InSync, protocol.UUID("B"), "it is awaited from the waking on")
		})
	}
}

func TestAppendTimesAreBounded(t *testing.T) {
	var a appendTimes
	for seq := protocol.Seq(1); seq <= 3*maxAppendTimes; seq++ {
		a.add(seq, wall.Add(time.Duration(seq)))
	}
	require.Len(t, a.entries, maxAppendTimes)
	at, ok := a.oldestAfter(3*maxAppendTimes - 1)
	require.True(t, ok)
	require.False(t, at.After(wall.Add(time.Duration(3*maxAppendTimes))), "a record may look older, never younger")
	a.forget(3 * maxAppendTimes)
	require.Empty(t, a.entries)
	_, ok = a.oldestAfter(0)
	require.False(t, ok)
}
