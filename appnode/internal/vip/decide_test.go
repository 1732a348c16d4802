package vip

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

// fixture is a primary of epoch 1 that waits for the address.
type fixture struct {
	state
	facts
	now time.Time
}

func awaiting(t *testing.T) *fixture {
	f := &fixture{facts: facts{epoch: 1}, now: time.Unix(1000, 0)}
	require.Zero(t, f.after(0), "no round was answered")
	require.Equal(t, protocol.AddressAbsent, f.phase)
	require.Zero(t, f.confirm().after(0))
	require.Equal(t, protocol.AddressAwaited, f.phase)
	return f
}

func holding(t *testing.T) *fixture {
	f := awaiting(t)
	require.Equal(t, effects{admit: true, set: true, announce: true}, f.hear(ClaimNone).after(0))
	return f
}

func releasing(t *testing.T) *fixture {
	f := holding(t)
	f.facts.epoch = 0
	require.Equal(t, effects{reject: true}, f.after(1))
	return f
}

func (f *fixture) confirm() *fixture {
	f.confirmedEpoch, f.confirmedAt = f.facts.epoch, f.now
	return f
}

func (f *fixture) hear(o Claim) *fixture {
	f.claim, f.queriedAt = o, f.now
	return f
}

func (f *fixture) wait(d time.Duration) *fixture {
	f.now = f.now.Add(d)
	return f
}

func (f *fixture) after(d time.Duration) effects { return f.step(f.facts, f.wait(d).now) }

func TestTheWaitForTheOldHolder(t *testing.T) {
	for _, o := range []Claim{ClaimMoving, ClaimUnknown, ClaimHeld} {
		f := awaiting(t)
		require.Zero(t, f.wait(awaitTimeout-1).confirm().hear(o).after(0))
		require.True(t, f.after(1).admit, "it is bounded")
	}
	f := awaiting(t)
	f.queriedAt = f.now.Add(-1)
	require.Zero(t, f.after(0), "the answer is older than the wait")
	require.Zero(t, f.hear(ClaimNone).after(maxResponseAge), "the round is old")
	f.facts.epoch = 2
	require.Zero(t, f.after(0))
	require.Zero(t, f.state)
}

func TestEachRoundRenewsOnce(t *testing.T) {
	f := holding(t)
	require.Zero(t, f.after(renewInterval))
	require.True(t, f.confirm().after(maxResponseAge-1).set)
	require.Zero(t, f.confirm().after(maxResponseAge), "the process was frozen after the round")
	require.Equal(t, protocol.AddressHeld, f.reportedPhase(f.setAt.Add(lifetime-1)))
	require.Equal(t, protocol.AddressAwaited, f.reportedPhase(f.setAt.Add(lifetime)))
}

func TestAnnouncements(t *testing.T) {
	f := holding(t)
	var announced []int
	for i := 1; i <= 35; i++ {
		if f.wait(renewInterval).confirm().after(0).announce {
			announced = append(announced, i)
		}
	}
	require.Equal(t, []int{1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 30}, announced)
	require.True(t, f.wait(lifetime).confirm().after(0).announce, "it had expired")
}

func TestTheEndOfARelease(t *testing.T) {
	f := releasing(t)
	f.drained = true
	require.Zero(t, f.after(minDrainDelay-1))
	require.Equal(t, effects{remove: true}, f.after(1))
	require.Zero(t, f.state)

	f = releasing(t)
	require.Equal(t, effects{set: true}, f.wait(renewInterval).hear(ClaimMoving).after(0))
	require.Zero(t, f.hear(ClaimUnknown).after(drainTimeout-renewInterval-1), "the next primary may have it")
	require.Equal(t, effects{remove: true}, f.after(1))

	require.Equal(t, effects{remove: true}, releasing(t).hear(ClaimHeld).after(0))
	require.Zero(t, releasing(t).hear(ClaimMoving).after(maxResponseAge), "the answer is old")
}
