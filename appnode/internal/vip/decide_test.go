package vip

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

// fixture drives the state machine of a primary, initially in epoch 1, with a fake clock.
type fixture struct {
	state
	inputs
	now time.Time
}

func newAwaiting(t *testing.T) *fixture {
	f := &fixture{inputs: inputs{epoch: 1}, now: time.Unix(1000, 0)}
	require.Zero(t, f.stepAfter(0), "no round has been confirmed")
	require.Equal(t, protocol.VIPAbsent, f.phase)
	require.Zero(t, f.confirm().stepAfter(0))
	require.Equal(t, protocol.VIPPending, f.phase)
	return f
}

func newHolding(t *testing.T) *fixture {
	f := newAwaiting(t)
	require.Equal(t, effects{admit: true, set: true, announce: true}, f.receiveClaim(ClaimNone).stepAfter(0))
	return f
}

func newReleasing(t *testing.T) *fixture {
	f := newHolding(t)
	f.inputs.epoch = 0
	require.Equal(t, effects{reject: true}, f.stepAfter(1))
	return f
}

func (f *fixture) confirm() *fixture {
	f.confirmedEpoch, f.confirmedAt = f.inputs.epoch, f.now
	return f
}

func (f *fixture) receiveClaim(claim Claim) *fixture {
	f.claim, f.queriedAt = claim, f.now
	return f
}

func (f *fixture) advance(d time.Duration) *fixture {
	f.now = f.now.Add(d)
	return f
}

func (f *fixture) stepAfter(d time.Duration) effects { return f.step(f.inputs, f.advance(d).now) }

func TestStep_WaitsForPreviousHolder(t *testing.T) {
	for _, claim := range []Claim{ClaimPending, ClaimUnknown, ClaimOwned} {
		f := newAwaiting(t)
		require.Zero(t, f.advance(handoffTimeout-1).confirm().receiveClaim(claim).stepAfter(0))
		require.True(t, f.stepAfter(1).admit, "the wait must be bounded")
	}
	f := newAwaiting(t)
	f.queriedAt = f.now.Add(-1)
	require.Zero(t, f.stepAfter(0), "the response predates the wait")
	require.Zero(t, f.receiveClaim(ClaimNone).stepAfter(maxResponseAge), "the round is stale")
	f.inputs.epoch = 2
	require.Zero(t, f.stepAfter(0))
	require.Zero(t, f.state)
}

func TestStep_RenewsOncePerRound(t *testing.T) {
	f := newHolding(t)
	require.Zero(t, f.stepAfter(renewInterval))
	require.True(t, f.confirm().stepAfter(maxResponseAge-1).set)
	require.Zero(t, f.confirm().stepAfter(maxResponseAge), "the process was frozen after the round")
	require.Equal(t, protocol.VIPHeld, f.reportedPhase(f.setAt.Add(lifetime-1)))
	require.Equal(t, protocol.VIPPending, f.reportedPhase(f.setAt.Add(lifetime)))
}

func TestStep_AnnouncesOnSchedule(t *testing.T) {
	f := newHolding(t)
	var announced []int
	for i := 1; i <= 35; i++ {
		if f.advance(renewInterval).confirm().stepAfter(0).announce {
			announced = append(announced, i)
		}
	}
	require.Equal(t, []int{1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 30}, announced)
	require.True(t, f.advance(lifetime).confirm().stepAfter(0).announce, "the address had expired")
}

func TestStep_CompletesRelease(t *testing.T) {
	f := newReleasing(t)
	f.drained = true
	require.Zero(t, f.stepAfter(minDrainDelay-1))
	require.Equal(t, effects{remove: true}, f.stepAfter(1))
	require.Zero(t, f.state)

	f = newReleasing(t)
	require.Equal(t, effects{set: true}, f.advance(renewInterval).receiveClaim(ClaimPending).stepAfter(0))
	require.Zero(t, f.receiveClaim(ClaimUnknown).stepAfter(drainTimeout-renewInterval-1), "the next primary may hold the address")
	require.Equal(t, effects{remove: true}, f.stepAfter(1))

	require.Equal(t, effects{remove: true}, newReleasing(t).receiveClaim(ClaimOwned).stepAfter(0))
	require.Zero(t, newReleasing(t).receiveClaim(ClaimPending).stepAfter(maxResponseAge), "the response is stale")
}
