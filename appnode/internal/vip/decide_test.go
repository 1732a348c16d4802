package vip

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

// scene is a primary of epoch 1 that waits for the address.
type scene struct {
	state
	facts
	now time.Time
}

func awaiting(t *testing.T) *scene {
	s := &scene{facts: facts{epoch: 1}, now: time.Unix(1000, 0)}
	require.Zero(t, s.after(0), "no round was answered")
	require.Equal(t, wire.AddressAbsent, s.phase)
	require.Zero(t, s.confirm().after(0))
	require.Equal(t, wire.AddressAwaited, s.phase)
	return s
}

func holding(t *testing.T) *scene {
	s := awaiting(t)
	require.Equal(t, effects{admit: true, set: true, announce: true}, s.hear(None).after(0))
	return s
}

func releasing(t *testing.T) *scene {
	s := holding(t)
	s.facts.epoch = 0
	require.Equal(t, effects{refuse: true}, s.after(1))
	return s
}

func (s *scene) confirm() *scene { s.confirmedIn, s.confirmed = s.facts.epoch, s.now; return s }

func (s *scene) hear(o Others) *scene { s.others, s.asked = o, s.now; return s }

func (s *scene) wait(d time.Duration) *scene {
	s.now = s.now.Add(d)
	return s
}

func (s *scene) after(d time.Duration) effects { return s.step(s.facts, s.wait(d).now) }

func TestTheWaitForTheOldHolder(t *testing.T) {
	for _, o := range []Others{Between, Silent, Held} {
		s := awaiting(t)
		require.Zero(t, s.wait(awaitFor-1).confirm().hear(o).after(0))
		require.True(t, s.after(1).admit, "it is bounded")
	}
	s := awaiting(t)
	s.asked = s.now.Add(-1)
	require.Zero(t, s.after(0), "the answer is older than the wait")
	require.Zero(t, s.hear(None).after(validFor), "the round is old")
	s.facts.epoch = 2
	require.Zero(t, s.after(0))
	require.Zero(t, s.state)
}

func TestEachRoundRenewsOnce(t *testing.T) {
	s := holding(t)
	require.Zero(t, s.after(renewEvery))
	require.True(t, s.confirm().after(validFor-1).set)
	require.Zero(t, s.confirm().after(validFor), "the process was frozen after the round")
	require.Equal(t, wire.AddressHeld, s.shown(s.set.Add(lifetime-1)))
	require.Equal(t, wire.AddressAwaited, s.shown(s.set.Add(lifetime)))
}

func TestAnnouncements(t *testing.T) {
	s := holding(t)
	var announced []int
	for i := 1; i <= 35; i++ {
		if s.wait(renewEvery).confirm().after(0).announce {
			announced = append(announced, i)
		}
	}
	require.Equal(t, []int{1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 30}, announced)
	require.True(t, s.wait(lifetime).confirm().after(0).announce, "it had expired")
}

func TestTheEndOfARelease(t *testing.T) {
	s := releasing(t)
	s.drained = true
	require.Zero(t, s.after(drainLeast-1))
	require.Equal(t, effects{remove: true}, s.after(1))
	require.Zero(t, s.state)

	s = releasing(t)
	require.Equal(t, effects{set: true}, s.wait(renewEvery).hear(Between).after(0))
	require.Zero(t, s.hear(Silent).after(drainFor-renewEvery-1), "the next primary may have it")
	require.Equal(t, effects{remove: true}, s.after(1))

	require.Equal(t, effects{remove: true}, releasing(t).hear(Held).after(0))
	require.Zero(t, releasing(t).hear(Between).after(validFor), "the answer is old")
}
