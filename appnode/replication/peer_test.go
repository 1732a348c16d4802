package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// timedWrite appends a record that the primary syncs after local, and that B acknowledges after standby.
func (f *fixture) timedWrite(local, standby time.Duration) {
	start := f.now
	f.appendRecords(1)
	f.now = start.Add(min(local, standby))
	if local <= standby {
		f.sync()
	}
	f.now = start.Add(standby)
	f.ack(1, f.r.Last().Seq)
	f.now = start.Add(max(local, standby))
	f.sync()
}

// writeDelays repeats write for d, and returns the successive values of the delay that is reported for B.
func (f *fixture) writeDelays(d time.Duration, write func()) []time.Duration {
	delays := []time.Duration{f.r.Primary().Peers(f.now)[0].WriteDelay}
	for end := f.now.Add(d); f.now.Before(end); {
		write()
		if delay := f.r.Primary().Peers(f.now)[0].WriteDelay; delay != delays[len(delays)-1] {
			delays = append(delays, delay)
		}
	}
	return delays
}

func TestWriteDelay_ReportsOnlyPersistentlySlowStandby(t *testing.T) {
	for name, test := range map[string]struct {
		local, laggingStandby, pause time.Duration
		stallEvery                   int // every nth acknowledgement takes 400 ms
		want                         time.Duration
	}{
		"healthy":                      {local: 5 * ms, laggingStandby: 45 * ms},
		"distant":                      {local: ms, laggingStandby: 61 * ms, want: 60 * ms},
		"distant, few writes":          {local: ms, laggingStandby: 301 * ms, pause: 5 * time.Second, want: 300 * ms},
		"distant, nearly idle":         {local: ms, laggingStandby: 301 * ms, pause: time.Minute},
		"equally slow disks":           {local: 200 * ms, laggingStandby: 400 * ms},
		"equally slow, few writes":     {local: 400 * ms, laggingStandby: 410 * ms, pause: 700 * ms},
		"slow primary":                 {local: 400 * ms, laggingStandby: 5 * ms},
		"occasional stall":             {local: 5 * ms, laggingStandby: 10 * ms, stallEvery: 400},
		"occasional stall, few writes": {local: 5 * ms, laggingStandby: 10 * ms, pause: 2 * time.Second, stallEvery: 3},
		"stall every second":           {local: ms, laggingStandby: 10 * ms, stallEvery: 61, want: 170 * ms},
	} {
		t.Run(name, func(t *testing.T) {
			s, n := servingPrimary(t, "A", "B"), 0
			delays := s.writeDelays(30*time.Second+10*test.pause, func() {
				n++
				if test.stallEvery > 0 && n%test.stallEvery == 0 {
					s.timedWrite(test.local, 400*ms)
				} else {
					s.timedWrite(test.local, test.laggingStandby)
				}
				s.now = s.now.Add(test.pause)
			})
			if test.want == 0 {
				require.Equal(t, []time.Duration{0}, delays)
			} else {
				require.Equal(t, []time.Duration{0, test.want}, delays)
			}
		})
	}
}

func TestWriteDelay_ClearsWithHysteresis(t *testing.T) {
	slow := func() *fixture {
		s := servingPrimary(t, "A", "B")
		require.Equal(t, []time.Duration{0, 60 * ms}, s.writeDelays(7*time.Second, func() { s.timedWrite(0, 60*ms) }))
		return s
	}
	t.Run("not just below the threshold", func(t *testing.T) {
		s := slow()
		require.NotContains(t, s.writeDelays(time.Minute, func() { s.timedWrite(0, 40*ms) }), time.Duration(0))
	})
	t.Run("after five fast seconds", func(t *testing.T) {
		s := slow()
		require.NotContains(t, s.writeDelays(4*time.Second, func() { s.timedWrite(0, 10*ms) }), time.Duration(0))
		require.Contains(t, s.writeDelays(3*time.Second, func() { s.timedWrite(0, 10*ms) }), time.Duration(0))
	})
	t.Run("after a minute without writes", func(t *testing.T) {
		s := slow()
		require.NotZero(t, s.r.Primary().Peers(s.now.Add(50 * time.Second))[0].WriteDelay)
		require.Zero(t, s.r.Primary().Peers(s.now.Add(time.Minute))[0].WriteDelay)
	})
	t.Run("outside the in-sync set", func(t *testing.T) {
		s := slow()
		config := newConfig(2, 1, replicaID("A", 1), "A")
		config.InMaintenance = append(config.InMaintenance, "B")
		s.applyConfig(config)
		require.Equal(t, []time.Duration{0}, s.writeDelays(10*time.Second, func() { s.timedWrite(0, 60*ms) }))
	})
}
