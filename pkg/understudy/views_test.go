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
	for name, kill := range map[string]func(s *scene){
		"refused": func(s *scene) { s.crash("m1") },
		"silent":  func(s *scene) { s.net.PowerOff("m1"); s.stop["m1"]() },
		"frozen":  func(s *scene) { s.net.Freeze("m1") },
	} {
		t.Run(name, func(t *testing.T) {
			play(t, []string{"m1", "m2"}, func(t *testing.T, s *scene) {
				kill(s)
				began := time.Now()
				s.put("k")
				require.Less(t, time.Since(began), 1100*time.Millisecond)
			})
		})
	}
}

func TestAMonitorThatFallsSilentIsLeft(t *testing.T) {
	play(t, []string{"m1", "m2"}, func(t *testing.T, s *scene) {
		s.put("k")
		s.net.Freeze("m1")
		s.crash("a")
		began := time.Now()
		s.failover("b")
		s.put("k")
		require.Less(t, time.Since(began), 1200*time.Millisecond)
		require.Equal(t, 1, s.monitors["m2"].followed())
		time.Sleep(time.Minute)
		require.Equal(t, 1, s.monitors["m2"].followed(), "it stays with the one that works")
	})
}

// A monitor that is cut off from the others knows nothing of the new primary.
func TestAMonitorThatMisleadsIsLeft(t *testing.T) {
	play(t, []string{"m1", "m2"}, func(t *testing.T, s *scene) {
		s.put("k")
		s.monitors["m2"].say("b", s.data.leads("b"))
		began := time.Now()
		s.put("k")
		require.Less(t, time.Since(began), time.Second)
		// Back at the first one, by whatever accident, nothing old is believed.
		s.crash("m2")
		time.Sleep(time.Second)
		s.put("k")
	})
}

func TestTheMonitorsAbsenceStopsNothing(t *testing.T) {
	play(t, []string{"m1", "m2"}, func(t *testing.T, s *scene) {
		s.put("k")
		s.crash("m1")
		s.crash("m2")
		for range 100 {
			s.put("k")
			time.Sleep(100 * time.Millisecond)
		}
		// One returns, and the primary is another by then.
		s.crash("a")
		s.startMonitor("m2")
		began := time.Now()
		s.failover("b")
		s.put("k")
		require.Less(t, time.Since(began), time.Second)
	})
}

func TestAnotherClusterIsNotTaken(t *testing.T) {
	play(t, one(), func(t *testing.T, s *scene) {
		s.put("k")
		s.monitors["m1"].sayThat(wire.PrimaryEvent{Cluster: "c2", Name: "b", Address: "b:8081", Epoch: 9, Version: 9, Serving: true})
		s.crash("a")
		_, err := s.Put(t.Context(), "k", []byte("v"))
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err))
		require.ErrorIs(t, err, ErrNoMonitor)
		require.ErrorContains(t, err, `the monitor at m1:8080 is of cluster "c2", and this client of cluster "c1"`)
	})
}

func TestOldNewsAreNotBelieved(t *testing.T) {
	v := newViews(nil, zerolog.Nop())
	hears := func(epoch protocol.Epoch, version protocol.Version, name string) {
		_, err := v.take("m", wire.PrimaryEvent{Cluster: "c", Epoch: epoch, Version: version, Name: name, Address: name})
		require.NoError(t, err)
	}
	hears(3, 7, "a")
	first, changed := v.of(0)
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
	next, _ := v.of(0)
	require.Equal(t, "b", next.Primary.Name)
}

// Where the primary serves and cannot be reached, requests and watches go through a monitor,
// and directly again as soon as that is possible.
func TestThroughAMonitor(t *testing.T) {
	play(t, []string{"m1", "m2"}, func(t *testing.T, s *scene) {
		s.net.CutBoth("client", "a")
		s.net.CutBoth("client", "b")
		passed := func() int32 { return s.monitors["m1"].passed.Load() + s.monitors["m2"].passed.Load() }
		began := time.Now()
		s.put("first")
		require.Less(t, time.Since(began), 4*time.Second, "most of it is the silence of the open connection")
		r := &replica{}
		s.following(r, nil, func() {
			time.Sleep(time.Second)
			s.crash("a")
			s.failover("b")
			s.put("second")
			s.net.HealAll()
			time.Sleep(10 * time.Second)
			before := passed()
			require.NotZero(t, before)
			s.put("third")
			require.Equal(t, before, passed())
			time.Sleep(time.Second)
			state, history := r.look()
			require.Len(t, state, 3)
			require.Equal(t, []string{"second", "third"}, history)
		})
		applied, _ := s.data.counts()
		require.Equal(t, 3, applied)
	})
}

// A client that never had a connection to the primary has no silence to wait for.
func TestThroughAMonitorFromTheStart(t *testing.T) {
	play(t, []string{"m1", "m2"}, func(t *testing.T, s *scene) {
		s.net.CutBoth("new", "a")
		c, err := Open(Options{Monitors: []string{"m1:8080", "m2:8080"}, Dial: s.net.Host("new").Dial})
		require.NoError(t, err)
		defer c.Close()
		began := time.Now()
		_, err = c.Put(t.Context(), "k", []byte("v"))
		require.NoError(t, err)
		require.Less(t, time.Since(began), time.Second)
	})
}
