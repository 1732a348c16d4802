package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// suspend suspends the monitor for d. Probes in flight time out in the meantime.
func (f *fixture) suspend(d time.Duration) {
	f.now = f.now.Add(d)
	f.m.DetectPause(f.now)
	f.runEffects()
}

func TestSuspension_PausesExpiryTimer(t *testing.T) {
	cluster := func(t *testing.T) *fixture { return newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg) }
	throttle := func(f *fixture) {
		for range 50 {
			f.suspend(250 * ms)
			f.advance(150 * ms)
		}
	}
	t.Run("a crashed primary is replaced", func(t *testing.T) {
		f := cluster(t)
		f.crash("A")
		throttle(f)
		f.requirePromoted("B", "primary-down")
	})
	t.Run("pauses longer than the expiry are not a total loss of contact", func(t *testing.T) {
		f := cluster(t)
		f.suspend(time.Second)
		f.heartbeat("B")
		f.crash("A")
		f.advance(50 * ms)
		f.requirePromoted("B", "primary-down")
	})
	t.Run("the status explains why a failed primary is not replaced", func(t *testing.T) {
		f := newReadyFixture(t, registrytest.Bootstrapped(t, "A").Reg)
		f.crash("A")
		throttle(f)
		require.Contains(t, f.m.Prediction(0, f.now).Reason.Error(), "A is down")
	})
	t.Run("an unresponsive primary is replaced", func(t *testing.T) {
		f := cluster(t)
		f.unresponsive["A"] = true
		throttle(f)
		f.requirePromoted("B", "primary-down")
	})
	t.Run("probes that time out during a pause do not count", func(t *testing.T) {
		f := cluster(t)
		f.unresponsive["A"] = true
		for len(f.pendingProbes) < 3 && !f.isDown("A") {
			f.m.HandleConnClosed("A", f.nodes["A"].Incarnation, f.now)
			f.runEffects()
			f.advance(10 * ms)
		}
		f.suspend(time.Second)
		f.advance(10 * ms)
		require.False(t, f.isDown("A"))
		f.advance(100 * ms)
		require.True(t, f.isDown("A"))
	})
	t.Run("a healthy primary stays", func(t *testing.T) {
		f := cluster(t)
		throttle(f)
		require.Empty(t, f.promotions())
	})
	t.Run("all machines pause, and the primary resumes 300 ms late", func(t *testing.T) {
		for phase := range time.Duration(10) {
			f := cluster(t)
			f.advance(phase * 10 * ms)
			f.unresponsive["A"] = true
			f.suspend(time.Hour)
			f.advance(300 * ms)
			f.unresponsive["A"] = false
			f.heartbeat("A")
			f.advance(time.Second)
			require.Empty(t, f.promotions())
		}
	})
	t.Run("all machines pause during a write of the primary", func(t *testing.T) {
		f := cluster(t)
		f.suspend(time.Hour)
		f.nodes["A"].Disk.OldestUnsyncedMS = time.Hour.Milliseconds()
		f.heartbeat("B")
		f.heartbeat("A")
		f.nodes["A"].Disk.OldestUnsyncedMS = 0
		f.advance(time.Second)
		require.Empty(t, f.promotions())
	})
	t.Run("a throttled monitor loses its network, and regains the standby first", func(t *testing.T) {
		f := cluster(t)
		f.refusing["A"], f.refusing["B"], f.refusing["C"] = true, true, true
		throttle(f)
		f.refusing["B"] = false
		f.heartbeat("B")
		f.advance(100 * ms)
		f.refusing["A"] = false
		throttle(f)
		require.Empty(t, f.promotions())
	})
}

// The probe timeout is longer than the monitor runs between two pauses.
func TestSuspension_ProbesKeepRemainingTime(t *testing.T) {
	reg := registrytest.Bootstrapped(t, "A", "B").Reg
	reg.Settings.HeartbeatExpiry = protocol.Duration(3 * time.Second)
	f := newReadyFixture(t, reg)
	f.advance(3 * time.Second)
	f.unresponsive["A"] = true
	var longest time.Duration
	for range 25 {
		f.suspend(1100 * ms)
		f.advance(300 * ms)
		if f.isDown("A") {
			break
		}
		for _, probe := range f.pendingProbes {
			longest = max(longest, probe.Timeout)
		}
	}
	require.Equal(t, time.Second, longest, "a third of the expiry")
	f.requirePromoted("B", "primary-down")
}

// All machines pause together, so the primary then reports a disk write that has lasted for the whole pause.
func TestSuspension_CausesNoFailoverAtAnyExpiry(t *testing.T) {
	for expiry, threshold := range map[time.Duration]time.Duration{300 * ms: 200 * ms, time.Second: 450 * ms, 5 * time.Second: time.Second} {
		for _, pause := range []time.Duration{threshold - ms, threshold, threshold + ms, 2200 * ms} {
			reg := registrytest.Bootstrapped(t, "A", "B").Reg
			reg.Settings.HeartbeatExpiry = protocol.Duration(expiry)
			f := newReadyFixture(t, reg)
			f.advance(2 * expiry)
			f.m.DetectPause(f.now)

			f.suspend(pause)
			require.Equal(t, pause > threshold, f.m.inGracePeriod(f.now), "expiry %s, pause %s", expiry, pause)

			f.nodes["A"].Disk.OldestUnsyncedMS = pause.Milliseconds()
			f.heartbeat("B")
			f.heartbeat("A")
			f.advance(50 * ms)
			f.nodes["A"].Disk.OldestUnsyncedMS = 0
			f.advance(2 * expiry)
			require.Empty(t, f.promotions(), "expiry %s, pause %s", expiry, pause)
		}
	}
}
