package understudy

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

func TestRouting_SkipsDeadFirstMonitor(t *testing.T) {
	for name, kill := range map[string]func(f *fixture){
		"refused": func(f *fixture) { f.crash("m1") },
		"silent":  func(f *fixture) { f.net.PowerOff("m1"); f.stop["m1"]() },
		"frozen":  func(f *fixture) { f.net.Freeze("m1") },
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, []string{"m1", "m2"}, func(t *testing.T, f *fixture) {
				kill(f)
				start := time.Now()
				f.put("k")
				require.Less(t, time.Since(start), 1100*time.Millisecond)
			})
		})
	}
}

func TestRouting_LeavesUnresponsiveMonitor(t *testing.T) {
	withFixture(t, []string{"m1", "m2"}, func(t *testing.T, f *fixture) {
		f.put("k")
		f.net.Freeze("m1")
		f.crash("a")
		start := time.Now()
		f.failover("b")
		f.put("k")
		require.Less(t, time.Since(start), 1200*time.Millisecond)
		require.Equal(t, 1, f.monitors["m2"].streamCount())
		time.Sleep(time.Minute)
		require.Equal(t, 1, f.monitors["m2"].streamCount(), "the client stays with the working monitor")
	})
}

// A monitor that is partitioned from the others is unaware of the new primary.
func TestRouting_LeavesStaleMonitor(t *testing.T) {
	withFixture(t, []string{"m1", "m2"}, func(t *testing.T, f *fixture) {
		f.put("k")
		f.monitors["m2"].announce("b", f.data.promote("b"))
		start := time.Now()
		f.put("k")
		require.Less(t, time.Since(start), 1350*time.Millisecond, "one second, and the next keep-alive")
		// If the client falls back to the first monitor, it ignores the stale route.
		f.crash("m2")
		time.Sleep(time.Second)
		f.put("k")
	})
}

func TestRouting_SurvivesLossOfAllMonitors(t *testing.T) {
	withFixture(t, []string{"m1", "m2"}, func(t *testing.T, f *fixture) {
		f.put("k")
		f.crash("m1")
		f.crash("m2")
		for range 100 {
			f.put("k")
			time.Sleep(100 * time.Millisecond)
		}
		// One monitor returns after the primary has changed.
		f.crash("a")
		f.startMonitor("m2")
		start := time.Now()
		f.failover("b")
		f.put("k")
		require.Less(t, time.Since(start), time.Second)
	})
}

func TestRouting_RejectsForeignCluster(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		f.put("k")
		f.monitors["m1"].announceEvent(wire.PrimaryEvent{Cluster: "c2", Name: "b", Address: "b:8081", Epoch: 9, Version: 9, Serving: true})
		f.crash("a")
		_, err := f.Put(t.Context(), "k", []byte("v"))
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err))
		require.ErrorIs(t, err, ErrNoMonitor)
		require.ErrorContains(t, err, `monitor at m1:8080 belongs to cluster "c2", expected "c1"`)
	})
}

// If the primary is serving but unreachable from the client, requests and watches go through a monitor until the direct
// route recovers.
func TestRouting_FallsBackToMonitor(t *testing.T) {
	withFixture(t, []string{"m1", "m2"}, func(t *testing.T, f *fixture) {
		f.net.CutBoth("client", "a")
		f.net.CutBoth("client", "b")
		forwarded := func() int32 { return f.monitors["m1"].forwarded.Load() + f.monitors["m2"].forwarded.Load() }
		start := time.Now()
		f.put("first")
		require.Less(t, time.Since(start), 4*time.Second, "dominated by the open connection's timeout")
		r := &watchCache{}
		f.withWatch(r, nil, func() {
			time.Sleep(time.Second)
			f.crash("a")
			f.failover("b")
			f.put("second")
			f.net.HealAll()
			time.Sleep(10 * time.Second)
			before := forwarded()
			require.NotZero(t, before)
			f.put("third")
			require.Equal(t, before, forwarded())
			time.Sleep(time.Second)
			state, history := r.snapshot()
			require.Len(t, state, 3)
			require.Equal(t, []string{"second", "third"}, history)
		})
		applied, _ := f.data.counts()
		require.Equal(t, 3, applied)
	})
}

// A client that never connected to the primary does not have to wait for a connection to time out.
func TestRouting_FallsBackToMonitorOnFirstRequest(t *testing.T) {
	withFixture(t, []string{"m1", "m2"}, func(t *testing.T, f *fixture) {
		f.net.CutBoth("new", "a")
		c, err := Open(Options{Monitors: []string{"m1:8080", "m2:8080"}, Dial: f.net.Host("new").Dial})
		require.NoError(t, err)
		defer c.Close()
		start := time.Now()
		_, err = c.Put(t.Context(), "k", []byte("v"))
		require.NoError(t, err)
		require.Less(t, time.Since(start), time.Second)
	})
}
