package e2e

import (
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/netns"
)

var severed = netns.Link{Cut: true}

func TestTheSideWithoutTheMonitorAnswersNothingOld(t *testing.T) {
	s := tell(t, quickExpiry, three, machines)
	s.write()
	_, next := s.roles()
	apart := slices.DeleteFunc(s.Nodes(), func(n string) bool { return n == next })
	judge := s.ticking()
	for _, n := range apart {
		s.net.Both(n, next, severed)
		s.net.Both(n, "m1", severed)
	}
	s.awaitTakeover(next)
	s.moreAcknowledged(20)
	for range 3 {
		for _, n := range apart {
			status, _ := s.call(300*time.Millisecond, http.MethodGet, s.Node(n)+"/v1/kv/name", "")
			require.NotEqual(t, http.StatusOK, status, "%s answered a read", n)
			// Nothing acknowledges it here. A request goes on without its client, so it can be written after the cut.
			require.NotContains(t, success, s.put(200*time.Millisecond, s.Node(n), "minority", "x"))
		}
	}
	for _, n := range apart {
		require.Less(t, s.status(n).Epoch, s.mapView().Epoch)
		require.True(t, s.has(n, "name"), "a stale read is answered")
	}
	s.net.Heal()
	s.awaitInSync(s.Nodes()...)
	s.moreAcknowledged(20)
	judge()
	s.rest()
	s.settled()
}

func TestAPrimaryThatLosesItsNetworkIsReplaced(t *testing.T) {
	s := tell(t, quickExpiry, machines)
	s.write()
	primary, standby := s.roles()
	judge := s.ticking()
	lines := len(s.logged("m1"))
	require.NoError(t, s.hosts[primary].Up(false))
	s.awaitTakeover(standby)
	s.moreAcknowledged(20)
	took := s.awaitComplete(lines)["serving_ms"]
	t.Logf("served %.0f ms after the last sign of life", took)
	require.NoError(t, s.hosts[primary].Up(true))
	s.awaitInSync("app1", "app2")
	s.moreAcknowledged(20)
	judge()
	s.rest()
	s.settled()
}

func TestOneWayCutsAreSlowAtWorst(t *testing.T) {
	for _, link := range [][2]string{{"app1", "app2"}, {"app1", "m1"}, {"app2", "m1"}} {
		t.Run(link[0]+" and "+link[1], func(t *testing.T) {
			s := tell(t, quickExpiry, machines)
			s.write()
			for _, way := range [][2]string{link, {link[1], link[0]}} {
				judge := s.ticking()
				s.net.Set(way[0], way[1], severed)
				time.Sleep(700 * time.Millisecond) // longer than anything expires
				s.moreAcknowledged(20)
				s.await("packets are dropped", func() bool { return s.net.Traffic(way[0], way[1]).Dropped > 0 })
				s.net.Heal()
				s.awaitInSync("app1", "app2")
				s.moreAcknowledged(20)
				judge()
			}
			s.rest()
			s.settled()
		})
	}
}

func TestBadLinksAreSlowAtWorst(t *testing.T) {
	for name, bad := range map[string]netns.Link{
		"loss":                {Loss: 0.3},
		"delay":               {Delay: 200 * time.Millisecond},
		"doubled, disordered": {Delay: 5 * time.Millisecond, Duplicate: 0.3, Reorder: 0.3},
	} {
		t.Run(name, func(t *testing.T) {
			s := tell(t, quickExpiry, machines)
			s.write()
			judge := s.ticking()
			for _, link := range [][2]string{{"app1", "app2"}, {"m1", "app2"}, {netns.Client, "m1"}, {"m1", "app1"}} {
				s.through(link, bad)
			}
			s.awaitInSync("app1", "app2")
			s.moreAcknowledged(20)
			judge()
			s.rest()
			s.settled()
		})
	}
}

// through has writes go on for a while beside a bad link.
func (s *story) through(link [2]string, bad netns.Link) {
	s.t.Helper()
	s.net.Both(link[0], link[1], bad)
	time.Sleep(700 * time.Millisecond) // longer than anything expires
	s.moreAcknowledged(5)
	s.net.Heal()
}
