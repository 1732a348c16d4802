package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// quiesces requires that a seal is accepted.
func (f *fixture) quiesces(to protocol.UUID) {
	f.t.Helper()
	require.NoError(f.t, f.r.Primary().Quiesce(f.r.Accepted(), to, f.now))
	f.then()
}

// effects returns the new effects of one kind.
func (f *fixture) effects(kind EffectKind) []Effect {
	var out []Effect
	for _, e := range f.done {
		if e.Kind == kind {
			out = append(out, e)
		}
	}
	f.done = nil
	return out
}

func TestSealTellsOnceThatEverythingIsCommitted(t *testing.T) {
	s := primary(t, "A", "B", "C")
	s.appends(2)
	s.quiesces("B")
	require.True(t, s.r.Primary().Quiesced())
	require.Equal(t, protocol.StateDraining, s.r.State())
	require.True(t, s.r.Serving(), "what was judged before goes on")
	s.syncs()
	s.acks(1, 3)
	require.Empty(t, s.effects(EffectQuiesced), "C has not acknowledged")
	s.acks(2, 3)
	require.Equal(t, []Effect{{Kind: EffectQuiesced, Epoch: 1, Peer: "B", Position: protocol.Position{Epoch: 1, Seq: 3}}}, s.effects(EffectQuiesced))
	s.passes(time.Second)
	require.Empty(t, s.effects(EffectQuiesced))
}

func TestSealOfAnIdlePrimaryIsToldAtOnce(t *testing.T) {
	s := primary(t, "A", "B")
	s.quiesces("B")
	require.Equal(t, protocol.Position{Epoch: 1, Seq: 1}, s.effects(EffectQuiesced)[0].Position)
	s.passes(1500 * ms)
	s.quiesces("B")
	require.Len(t, s.effects(EffectQuiesced), 1, "a repeated request is answered again")
	s.passes(500 * ms)
	require.False(t, s.r.Primary().Quiesced(), "and it is not longer for that")
}

func TestSealRefuses(t *testing.T) {
	for _, c := range []struct {
		name  string
		code  problem.Code
		to    protocol.UUID
		epoch protocol.Epoch
		at    func(t *testing.T) *fixture
	}{
		{"a standby", problem.NotPrimary, "A", 2, standby},
		{"one that does not serve yet", problem.NotPrimary, "B", 1, func(t *testing.T) *fixture {
			t.Helper()
			s := replicaOf(t, of("A", 1), Saved{})
			s.takes(configOf(1, 1, of("A", 1), "A", "B"))
			return s
		}},
		{"for another epoch", problem.NotPrimary, "B", 2, func(t *testing.T) *fixture { t.Helper(); return primary(t, "A", "B") }},
		{"to itself", problem.BadRequest, "A", 1, func(t *testing.T) *fixture { t.Helper(); return primary(t, "A", "B") }},
		{"to who is not in sync", problem.WouldLoseData, "C", 1, func(t *testing.T) *fixture { t.Helper(); return primary(t, "A", "B") }},
		{"to who is not connected", problem.StaleVersion, "B", 1, func(t *testing.T) *fixture {
			t.Helper()
			s := primary(t, "A", "B")
			s.breaks(1)
			return s
		}},
		{"to who has trouble", problem.StaleVersion, "B", 1, func(t *testing.T) *fixture {
			t.Helper()
			s := primary(t, "A", "B")
			s.r.Primary().Fault(1, 1, "disk_full", s.now)
			return s
		}},
		{"to who is leaving", problem.StaleVersion, "B", 1, func(t *testing.T) *fixture {
			t.Helper()
			s := primary(t, "A", "B")
			r := configOf(2, 1, of("A", 1), "A", "B")
			r.Leaving = []protocol.UUID{"B"}
			s.takes(r)
			return s
		}},
		{"to who is held out", problem.StaleVersion, "B", 1, func(t *testing.T) *fixture {
			t.Helper()
			s := primary(t, "A", "B")
			r := configOf(2, 1, of("A", 1), "A", "B")
			r.InMaintenance = []protocol.UUID{"B"}
			s.takes(r)
			return s
		}},
		{"while sealed for another", problem.StaleVersion, "C", 1, func(t *testing.T) *fixture {
			t.Helper()
			s := primary(t, "A", "B", "C")
			s.quiesces("B")
			return s
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := c.at(t)
			quiesced := s.r.Primary().Quiesced()
			err := s.r.Primary().Quiesce(c.epoch, c.to, s.now)
			require.Error(t, err)
			require.Equal(t, c.code, problem.CodeOf(err))
			require.NotEmpty(t, err.Error())
			require.Equal(t, quiesced, s.r.Primary().Quiesced())
		})
	}
}

func TestSealReopens(t *testing.T) {
	t.Run("after two seconds", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.quiesces("B")
		s.passes(1990 * ms)
		require.True(t, s.r.Primary().Quiesced())
		s.done = nil
		s.passes(10 * ms)
		require.False(t, s.r.Primary().Quiesced())
		require.Equal(t, []EffectKind{EffectReopen}, s.kinds())
		require.Equal(t, protocol.StatePrimary, s.r.State())
	})
	t.Run("after a long sleep", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.quiesces("B")
		s.jumps(time.Minute)
		require.Len(t, s.effects(EffectReopen), 1)
	})
	t.Run("on a later record of its epoch", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.quiesces("B")
		s.takes(configOf(2, 1, of("A", 1), "A", "B"))
		require.False(t, s.r.Primary().Quiesced())
		require.Len(t, s.effects(EffectReopen), 1)
		s.passes(3 * time.Second)
		require.Empty(t, s.effects(EffectReopen), "once")
	})
	t.Run("and says so in the log", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.quiesces("B")
		s.passes(2 * time.Second)
		var told []string
		for _, e := range s.effects(EffectLog) {
			told = append(told, e.Text)
		}
		require.Equal(t, []string{"quiesced for switchover", "reopened: no standby took over within 2s"}, told)
	})
	t.Run("not when it is deposed", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.quiesces("B")
		s.done = nil
		s.takes(configOf(2, 2, of("B", 1), "A", "B"))
		require.False(t, s.r.Primary().Quiesced())
		require.NotContains(t, s.kinds(), EffectReopen)
		s.passes(3 * time.Second)
		require.NotContains(t, s.kinds(), EffectReopen)
	})
}

// An addition would change the configuration, which ends the seal.
func TestNobodyEntersASealedPrimary(t *testing.T) {
	s := primary(t, "A", "B")
	s.quiesces("B")
	s.connects(2, "C")
	s.acks(2, 1)
	s.answersFor(1, time.Second)
	s.asksNothing()
	s.passes(time.Second)
	s.acks(2, 1)
	s.asksFor("A", "B", "C")
}

func TestSealedPrimaryRemovesWhoDoesNotAnswer(t *testing.T) {
	s := primary(t, "A", "B", "C")
	s.appends(1)
	s.quiesces("B")
	s.syncs()
	s.acks(1, 2)
	s.breaks(2)
	s.passes(60 * ms)
	s.asksFor("A", "B")
}
