package detector

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const ms = time.Millisecond

var start = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

// newDetector returns a detector that last saw node a at start.
func newDetector() *Detector {
	d := New(Config{
		HeartbeatInterval: 100 * ms, Expiry: 300 * ms, RemoteExpiry: 10 * time.Second, Retries: 3,
		RetryInterval: 50 * ms, FastRetryInterval: 5 * ms, PauseThreshold: 200 * ms,
	}, start)
	d.Watch("a", start)
	return d
}

// failProbes fails every probe immediately, and returns how long after start the node is declared dead.
func failProbes(d *Detector, failure Failure, now time.Time) time.Duration {
	for {
		action := d.Check("a", 100*ms, now)
		if action.DeclaredDead {
			return now.Sub(start)
		}
		if !d.ProbeFailed("a", action.Probe, failure, now) {
			now = d.NextCheck(now)
		}
	}
}

func TestDetector_DeclaresNodeDeadAfterExpiryAndRetries(t *testing.T) {
	require.Equal(t, 400*ms+1, failProbes(newDetector(), NoResponse, start))
}

func TestDetector_ClosedConnectionSkipsExpiry(t *testing.T) {
	d := newDetector()
	require.True(t, d.ConnClosed("a", start))
	require.Equal(t, 10*ms, failProbes(d, Refused, start))
}

func TestDetector_ResponseClearsSuspicion(t *testing.T) {
	d, now := newDetector(), start.Add(301*ms)
	require.Equal(t, 1, d.Check("a", 100*ms, now).Attempt)
	d.ProbeSucceeded("a", now)
	require.Equal(t, Alive, d.Status("a").State)
}

func TestDetector_OwnPauseDoesNotCountTowardExpiry(t *testing.T) {
	d, now := newDetector(), start.Add(time.Hour)
	_, paused := d.DetectPause(now)
	require.True(t, paused)
	require.Equal(t, time.Hour+400*ms+1, failProbes(d, NoResponse, now))
}

func TestDetector_RemoteNodeExpiresLater(t *testing.T) {
	d := newDetector()
	d.SetRemote("a", true)
	require.Equal(t, 10*time.Second+100*ms+1, failProbes(d, NoResponse, start))
}

func TestDetector_StaleResponseRepeatsProbe(t *testing.T) {
	d, now := newDetector(), start.Add(301*ms)
	probe := d.Check("a", 100*ms, now).Probe
	require.False(t, d.IsStale("a", probe))
	d.ConnClosed("a", now)
	require.True(t, d.IsStale("a", probe))
	require.True(t, d.ProbeFailed("a", probe, Stale, now))
	require.Equal(t, 1, d.Check("a", 100*ms, now.Add(5*ms)).Attempt)
}

func TestDetector_PauseResendsProbeWithRemainingTime(t *testing.T) {
	d, now := newDetector(), start.Add(30*ms)
	d.ConnClosed("a", start)
	first := d.Check("a", 100*ms, start).Probe
	d.DetectPause(now)
	now = now.Add(time.Second)
	pause, _ := d.DetectPause(now)
	var timeouts []time.Duration
	d.Resend("a", pause, now, func(_ uint64, timeout time.Duration) { timeouts = append(timeouts, timeout) })
	require.Equal(t, []time.Duration{70 * ms}, timeouts)
	require.False(t, d.ProbeFailed("a", first, NoResponse, now))
}

// If both nodes were unresponsive and one returns, the fault was probably in the monitor's network.
func TestDetector_TotalOutageRestartsExpiry(t *testing.T) {
	d, now := newDetector(), start.Add(time.Second)
	d.Watch("b", start)
	require.True(t, d.Heartbeat("b", now))
	require.Equal(t, time.Second+400*ms+1, failProbes(d, NoResponse, now))
}
