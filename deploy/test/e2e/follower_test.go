package e2e

import (
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/netns"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// farLink has a round trip of 80 ms, and 20 Mbit/s.
var farLink = netns.Link{Delay: 40 * time.Millisecond, Rate: 2_500_000}

// becomeFollower restarts a node as a follower, and waits until it has everything.
func (s *story) becomeFollower(name string) {
	s.t.Helper()
	require.NoError(s.t, s.Flags(name, "-follower"))
	require.NoError(s.t, s.Terminate(name))
	s.start(name)
	s.awaitFollowing(name)
}

func (s *story) awaitFollowing(name string) {
	s.t.Helper()
	s.await(name+" follows and has everything", func() bool {
		view, _ := s.View(s.t.Context())
		return slices.ContainsFunc(view.Nodes, func(n wire.NodeView) bool {
			return n.Name == name && len(n.Maps) > 0 && n.State == protocol.StateFollower && n.Maps[0].Upstream != "" && n.Maps[0].LagRecords == 0
		})
	})
}

// writeTimes returns the times of n writes, one after the other.
func (s *story) writeTimes(n int) (all []time.Duration) {
	primary := s.Node(s.mapView().Primary)
	for i := range n {
		began := time.Now()
		require.Equal(s.t, 204, s.put(soon, primary, fmt.Sprint("k", i%100), strings.Repeat("x", 1000)))
		all = append(all, time.Since(began))
	}
	return all
}

func percentile(all []time.Duration, p int) time.Duration {
	return slices.Sorted(slices.Values(all))[len(all)*p/100]
}

// With UNDERSTUDY_FOLLOWER_ROUNDS it also compares writes with and without the follower, in turn.
func TestAFollowerFarAway(t *testing.T) {
	s := tell(t, three, func(_ *story, o *cluster.Options) { o.WantCopies = 2 }, machines)
	g := s.mapView()
	far := slices.DeleteFunc(s.Nodes(), func(n string) bool { return slices.Contains(g.Members, n) })[0]
	for _, other := range append(g.Members, "m1") {
		s.net.Both(far, other, farLink)
	}
	require.NoError(t, s.Flags(far, "-fsync", "none")) // here it shares the disk with the others
	s.becomeFollower(far)
	s.writeTimes(50)

	var with, without []time.Duration
	rounds, _ := strconv.Atoi(os.Getenv("UNDERSTUDY_FOLLOWER_ROUNDS"))
	for range rounds {
		with = append(with, s.writeTimes(1000)...)
		s.kill(far)
		without = append(without, s.writeTimes(1000)...)
		s.start(far)
		s.awaitFollowing(far)
	}
	if rounds > 0 {
		t.Logf("with the follower: median %s, p99 %s; without: median %s, p99 %s",
			percentile(with, 50), percentile(with, 99), percentile(without, 50), percentile(without, 99))
	}

	require.Equal(t, 204, s.put(soon, s.Monitor(), "last", "1"))
	s.await("the follower has the last write", func() bool { return s.has(far, "last") })
	s.kill(g.Members...)
	s.awaitRefused("down")
	s.order("-failover", "-to", far, "-force", "-primary-is-stopped", "-reason", "both are lost")
	status, value := s.call(soon, "GET", s.Monitor()+"/v1/kv/last", "")
	require.Equal(t, 200, status)
	require.Equal(t, "1", value)
	s.start(g.Members...)
	s.awaitFollowing(far)
	require.Contains(t, g.Members, s.mapView().Primary)
}
