package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// stalls suspends the monitor. Probes in flight time out in the meantime.
func (f *fixture) stalls(d time.Duration) {
	f.now = f.now.Add(d)
	f.m.Awake(f.now)
	f.carryOut()
}

func TestSuspension_StopsSilenceClock(t *testing.T) {
	cluster := func(t *testing.T) *fixture { return at(t, registrytest.Bootstrapped(t, "A", "B").Reg) }
	throttle := func(f *fixture) {
		for range 50 {
			f.stalls(250 * ms)
			f.passes(150 * ms)
		}
	}
	t.Run("a crashed primary is replaced", func(t *testing.T) {
		f := cluster(t)
		f.crashes("A")
		throttle(f)
		f.promotes("B", "primary-down")
	})
	t.Run("pauses longer than the expiry are no total silence", func(t *testing.T) {
		f := cluster(t)
		f.stalls(time.Second)
		f.beats("B")
		f.crashes("A")
		f.passes(50 * ms)
		f.promotes("B", "primary-down")
	})
	t.Run("the status explains why a failed primary is not replaced", func(t *testing.T) {
		f := at(t, registrytest.Bootstrapped(t, "A").Reg)
		f.crashes("A")
		throttle(f)
		require.Contains(t, f.m.Prediction(0, f.now).Reason, "A is down")
	})
	t.Run("a silent primary is replaced", func(t *testing.T) {
		f := cluster(t)
		f.silent["A"] = true
		throttle(f)
		f.promotes("B", "primary-down")
	})
	t.Run("probes that time out during a pause do not count", func(t *testing.T) {
		f := cluster(t)
		f.silent["A"] = true
		for len(f.probes) < 3 && !f.down("A") {
			f.m.ConnClosed("A", f.nodes["A"].Incarnation, f.now)
			f.carryOut()
			f.passes(10 * ms)
		}
		f.stalls(time.Second)
		f.passes(10 * ms)
		require.False(t, f.down("A"))
		f.passes(100 * ms)
		require.True(t, f.down("A"))
	})
	t.Run("a healthy primary stays", func(t *testing.T) {
		f := cluster(t)
		throttle(f)
		require.Empty(t, f.promotions())
	})
	t.Run("all machines pause, and the primary resumes 300 ms late", func(t *testing.T) {
		for phase := range time.Duration(10) {
			f := cluster(t)
			f.passes(phase * 10 * ms)
			f.silent["A"] = true
			f.stalls(time.Hour)
			f.passes(300 * ms)
			f.silent["A"] = false
			f.beats("A")
			f.passes(time.Second)
			require.Empty(t, f.promotions())
		}
	})
	t.Run("all machines pause during a write of the primary", func(t *testing.T) {
		f := cluster(t)
		f.stalls(time.Hour)
		f.nodes["A"].Disk.OldestUnsyncedMS = time.Hour.Milliseconds()
		f.beats("B")
		f.beats("A")
		f.nodes["A"].Disk.OldestUnsyncedMS = 0
		f.passes(time.Second)
		require.Empty(t, f.promotions())
	})
	t.Run("a throttled monitor loses its network, and hears the standby first", func(t *testing.T) {
		f := cluster(t)
		f.rejecting["A"], f.rejecting["B"], f.rejecting["C"] = true, true, true
		throttle(f)
		f.rejecting["B"] = false
		f.beats("B")
		f.passes(100 * ms)
		f.rejecting["A"] = false
		throttle(f)
		require.Empty(t, f.promotions())
	})
}

// Each probe's timeout is longer than the time for which the monitor runs between two pauses.
func TestSuspension_ProbesKeepRemainingTime(t *testing.T) {
	reg := registrytest.Bootstrapped(t, "A", "B").Reg
	reg.Settings.HeartbeatExpiry = protocol.Duration(3 * time.Second)
	f := at(t, reg)
	f.passes(3 * time.Second)
	f.silent["A"] = true
	var longest time.Duration
	for range 25 {
		f.stalls(300 * ms)
		f.passes(300 * ms)
		if f.down("A") {
			break
		}
		for _, probe := range f.probes {
			longest = max(longest, probe.Timeout)
		}
	}
	require.Equal(t, time.Second, longest, "a third of the expiry")
	f.promotes("B", "primary-down")
}
