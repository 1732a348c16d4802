package understudy

import (
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestTheFirstMonitorIsDead(t *testing.T) {
	for name, kill := range map[string]func(f *fixture){
		"refused": func(f *fixture) { f.crash("m1") },
		"silent":  func(f *fixture) { f.net.PowerOff("m1"); f.stop["m1"]() },
		"frozen":  func(f *fixture) { f.net.Freeze("m1") },
	} {
		t.Run(name, func(t *testing.T) {
			play(t, []string{"m1", "m2"}, func(t *testing.T, f *fixture) {
				kill(f)
				began := time.Now()
				f.put("k")
				require.Less(t, time.Since(began), 1100*time.Millisecond)
			})
		})
	}
}

func TestAMonitorThatFallsSilentIsLeft(t *testing.T) {
	play(t, []string{"m1", "m2"}, func(t *testing.T, f *fixture) {
		f.put("k")
		f.net.Freeze("m1")
		f.crash("a")
		began := time.Now()
		f.failover("b")
		f.put("k")
		require.Less(t, time.Since(began), 1200*time.Millisecond)
		require.Equal(t, 1, f.monitors["m2"].followed())
		time.Sleep(time.Minute)
		require.Equal(t, 1, f.monitors["m2"].followed(), "it stays with the one that works")
	})
}

// A monitor that is cut off from the others knows nothing of the new primary.
func TestAMonitorThatMisleadsIsLeft(t *testing.T) {
	play(t, []string{"m1", "m2"}, func(t *testing.T, f *fixture) {
		f.put("k")
		f.monitors["m2"].say("b", f.data.leads("b"))
		began := time.Now()
		f.put("k")
		require.Less(t, time.Since(began), time.Second)
		// Back at the first one, by whatever accident, nothing old is believed.
		f.crash("m2")
		time.Sleep(time.Second)
		f.put("k")
	})
}

func TestTheMonitorsAbsenceStopsNothing(t *testing.T) {
	play(t, []string{"m1", "m2"}, func(t *testing.T, f *fixture) {
		f.put("k")
		f.crash("m1")
		f.crash("m2")
		for range 100 {
			f.put("k")
			time.Sleep(100 * time.Millisecond)
		}
		// One returns, and the primary is another by then.
		f.crash("a")
		f.startMonitor("m2")
		began := time.Now()
		f.failover("b")
		f.put("k")
		require.Less(t, time.Since(began), time.Second)
	})
}

func TestAnotherClusterIsNotTaken(t *testing.T) {
	play(t, one(), func(t *testing.T, f *fixture) {
		f.put("k")
		f.monitors["m1"].sayThat(wire.PrimaryEvent{Cluster: "c2", Name: "b", Address: "b:8081", Epoch: 9, Version: 9, Serving: true})
		f.crash("a")
		_, err := f.Put(t.Context(), "k", []byte("v"))
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err))
		require.ErrorIs(t, err, ErrNoMonitor)
		require.ErrorContains(t, err, `monitor at m1:8080 belongs to cluster "c2", expected "c1"`)
	})
}

func TestOldNewsAreNotBelieved(t *testing.T) {
	v := newRouteTable(nil, zerolog.Nop())
	hears := func(epoch protocol.Epoch, version protocol.Version, name string) {
		_, err := v.update("m", wire.PrimaryEvent{Cluster: "c", Epoch: epoch, Version: version, Name: name, Address: name})
		require.NoError(t, err)
	}
	hears(3, 7, "a")
	first, changed := v.get(0)
	require.Equal(t, wire.PrimaryEvent{Cluster: "c", Name: "a", Address: "a", Epoch: 3, Version: 7}, first.Primary)
	hears(2, 8, "b")
	hears(3, 6, "b")
	hears(3, 7, "a")
	select {
	case <-changed:
		require.Fail(t, "nothing is new")
	default:
	}
	hears(4, 9, "b")
	<-changed
	next, _ := v.get(0)
	require.Equal(t, "b", next.Primary.Name)
}

// Where the primary serves and cannot be reached, requests and watches go through a monitor,
// and directly again as soon as that is possible.
func TestThroughAMonitor(t *testing.T) {
	play(t, []string{"m1", "m2"}, func(t *testing.T, f *fixture) {
		f.net.CutBoth("client", "a")
		f.net.CutBoth("client", "b")
		passed := func() int32 { return f.monitors["m1"].passed.Load() + f.monitors["m2"].passed.Load() }
		began := time.Now()
		f.put("first")
		require.Less(t, time.Since(began), 4*time.Second, "most of it is the silence of the open connection")
		r := &replica{}
		f.following(r, nil, func() {
			time.Sleep(time.Second)
			f.crash("a")
			f.failover("b")
			f.put("second")
			f.net.HealAll()
			time.Sleep(10 * time.Second)
			before := passed()
			require.NotZero(t, before)
			f.put("third")
			require.Equal(t, before, passed())
			time.Sleep(time.Second)
			state, history := r.look()
			require.Len(t, state, 3)
			require.Equal(t, []string{"second", "third"}, history)
		})
		applied, _ := f.data.counts()
		require.Equal(t, 3, applied)
	})
}

// A client that never had a connection to the primary has no silence to wait for.
func TestThroughAMonitorFromTheStart(t *testing.T) {
	play(t, []string{"m1", "m2"}, func(t *testing.T, f *fixture) {
		f.net.CutBoth("new", "a")
		c, err := Open(Options{Monitors: []string{"m1:8080", "m2:8080"}, Dial: f.net.Host("new").Dial})
		require.NoError(t, err)
		defer c.Close()
		began := time.Now()
		_, err = c.Put(t.Context(), "k", []byte("v"))
		require.NoError(t, err)
		require.Less(t, time.Since(began), time.Second)
	})
}
