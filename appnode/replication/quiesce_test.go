package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// mustQuiesce quiesces the primary for a switchover to the given standby.
func (f *fixture) mustQuiesce(to protocol.UUID) {
	f.t.Helper()
	require.NoError(f.t, f.r.Primary().Quiesce(f.r.AcceptedEpoch(), to, f.now))
	f.maybeRunEffects()
}

// effects returns the recorded effects of one kind, and clears all recorded effects.
func (f *fixture) effects(kind EffectKind) []Effect {
	var out []Effect
	for _, e := range f.executed {
		if e.Kind == kind {
			out = append(out, e)
		}
	}
	f.executed = nil
	return out
}

func TestQuiesce_ReportsOnceAllIsCommitted(t *testing.T) {
	s := servingPrimary(t, "A", "B", "C")
	s.appendRecords(2)
	s.mustQuiesce("B")
	require.True(t, s.r.Primary().IsQuiesced())
	require.Equal(t, protocol.StateDraining, s.r.State())
	require.True(t, s.r.Serving(), "requests in flight continue")
	s.sync()
	s.ack(1, 3)
	require.Empty(t, s.effects(EffectQuiesced), "C has not acknowledged")
	s.ack(2, 3)
	require.Equal(t, []Effect{{Kind: EffectQuiesced, Epoch: 1, Peer: "B", Position: protocol.Position{Epoch: 1, Seq: 3}}}, s.effects(EffectQuiesced))
	s.advance(time.Second)
	require.Empty(t, s.effects(EffectQuiesced))
}

func TestQuiesce_ReportsImmediatelyWhenIdle(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	s.mustQuiesce("B")
	require.Equal(t, protocol.Position{Epoch: 1, Seq: 1}, s.effects(EffectQuiesced)[0].Position)
	s.advance(1500 * ms)
	s.mustQuiesce("B")
	require.Len(t, s.effects(EffectQuiesced), 1, "a retry gets another response")
	s.advance(500 * ms)
	require.False(t, s.r.Primary().IsQuiesced(), "a retry does not extend the timeout")
}

func TestQuiesce_RejectsInvalidRequests(t *testing.T) {
	for _, c := range []struct {
		name  string
		code  problem.Code
		to    protocol.UUID
		epoch protocol.Epoch
		at    func(t *testing.T) *fixture
	}{
		{"a standby", problem.NotPrimary, "A", 2, laggingStandby},
		{"a primary that is not serving yet", problem.NotPrimary, "B", 1, func(t *testing.T) *fixture {
			t.Helper()
			s := newFixture(t, replicaID("A", 1), PersistentState{})
			s.applyConfig(newConfig(1, 1, replicaID("A", 1), "A", "B"))
			return s
		}},
		{"for another epoch", problem.NotPrimary, "B", 2, func(t *testing.T) *fixture { t.Helper(); return servingPrimary(t, "A", "B") }},
		{"to itself", problem.BadRequest, "A", 1, func(t *testing.T) *fixture { t.Helper(); return servingPrimary(t, "A", "B") }},
		{"to an out-of-sync standby", problem.WouldLoseData, "C", 1, func(t *testing.T) *fixture { t.Helper(); return servingPrimary(t, "A", "B") }},
		{"to a disconnected standby", problem.StaleVersion, "B", 1, func(t *testing.T) *fixture {
			t.Helper()
			s := servingPrimary(t, "A", "B")
			s.disconnect(1)
			return s
		}},
		{"to a faulty standby", problem.StaleVersion, "B", 1, func(t *testing.T) *fixture {
			t.Helper()
			s := servingPrimary(t, "A", "B")
			s.r.Primary().HandleFault(1, 1, "disk_full", s.now)
			return s
		}},
		{"to a leaving standby", problem.StaleVersion, "B", 1, func(t *testing.T) *fixture {
			t.Helper()
			s := servingPrimary(t, "A", "B")
			r := newConfig(2, 1, replicaID("A", 1), "A", "B")
			r.Leaving = []protocol.UUID{"B"}
			s.applyConfig(r)
			return s
		}},
		{"to a standby in maintenance", problem.StaleVersion, "B", 1, func(t *testing.T) *fixture {
			t.Helper()
			s := servingPrimary(t, "A", "B")
			r := newConfig(2, 1, replicaID("A", 1), "A", "B")
			r.InMaintenance = []protocol.UUID{"B"}
			s.applyConfig(r)
			return s
		}},
		{"while quiesced for another standby", problem.StaleVersion, "C", 1, func(t *testing.T) *fixture {
			t.Helper()
			s := servingPrimary(t, "A", "B", "C")
			s.mustQuiesce("B")
			return s
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := c.at(t)
			quiesced := s.r.Primary().IsQuiesced()
			err := s.r.Primary().Quiesce(c.epoch, c.to, s.now)
			require.Error(t, err)
			require.Equal(t, c.code, problem.CodeOf(err))
			require.NotEmpty(t, err.Error())
			require.Equal(t, quiesced, s.r.Primary().IsQuiesced())
		})
	}
}

func TestQuiesce_Resumes(t *testing.T) {
	t.Run("after two seconds", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		s.mustQuiesce("B")
		s.advance(1990 * ms)
		require.True(t, s.r.Primary().IsQuiesced())
		s.executed = nil
		s.advance(10 * ms)
		require.False(t, s.r.Primary().IsQuiesced())
		require.Equal(t, []EffectKind{EffectResume}, s.kinds())
		require.Equal(t, protocol.StatePrimary, s.r.State())
	})
	t.Run("after a suspension", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		s.mustQuiesce("B")
		s.suspend(time.Minute)
		require.Len(t, s.effects(EffectResume), 1)
	})
	t.Run("on a newer configuration of its epoch", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		s.mustQuiesce("B")
		s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A", "B"))
		require.False(t, s.r.Primary().IsQuiesced())
		require.Len(t, s.effects(EffectResume), 1)
		s.advance(3 * time.Second)
		require.Empty(t, s.effects(EffectResume), "once")
	})
	t.Run("with a log message", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		s.mustQuiesce("B")
		s.advance(2 * time.Second)
		var reasons []string
		for _, e := range s.effects(EffectLog) {
			reasons = append(reasons, e.Text)
		}
		require.Equal(t, []string{"quiesced for switchover", "resumed: no standby took over within 2s"}, reasons)
	})
	t.Run("not when it is deposed", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		s.mustQuiesce("B")
		s.executed = nil
		s.applyConfig(newConfig(2, 2, replicaID("B", 1), "A", "B"))
		require.False(t, s.r.Primary().IsQuiesced())
		require.NotContains(t, s.kinds(), EffectResume)
		s.advance(3 * time.Second)
		require.NotContains(t, s.kinds(), EffectResume)
	})
}

// An addition would change the configuration, which resumes the primary.
func TestQuiesce_BlocksAdditions(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	s.mustQuiesce("B")
	s.connect(2, "C")
	s.ack(2, 1)
	s.respondFor(1, time.Second)
	s.requireNoProposal()
	s.advance(time.Second)
	s.ack(2, 1)
	s.requireProposed("A", "B", "C")
}

func TestQuiesce_AllowsRemovals(t *testing.T) {
	s := servingPrimary(t, "A", "B", "C")
	s.appendRecords(1)
	s.mustQuiesce("B")
	s.sync()
	s.ack(1, 2)
	s.disconnect(2)
	s.advance(60 * ms)
	s.requireProposed("A", "B")
}
