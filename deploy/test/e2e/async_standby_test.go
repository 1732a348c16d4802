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

// wanLink has a round-trip time of 80 ms and a bandwidth of 20 Mbit/s.
var wanLink = netns.Link{Delay: 40 * time.Millisecond, Rate: 2_500_000}

// becomeAsyncStandby restarts a node as an asynchronous standby and waits until it has caught up.
func (f *fixture) becomeAsyncStandby(name string) {
	f.t.Helper()
	require.NoError(f.t, f.AddFlags(name, "-async"))
	require.NoError(f.t, f.Terminate(name))
	f.start(name)
	f.awaitAsyncCaughtUp(name)
}

func (f *fixture) awaitAsyncCaughtUp(name string) {
	f.t.Helper()
	f.await(name+" has caught up asynchronously", func() bool {
		status, _ := f.Status(f.t.Context())
		return slices.ContainsFunc(status.Nodes, func(n wire.NodeStatus) bool {
			return n.Name == name && len(n.Maps) > 0 && n.State == protocol.StateAsync && n.Maps[0].Upstream != "" && n.Maps[0].LagRecords == 0
		})
	})
}

// writeLatencies returns the latencies of n sequential writes.
func (f *fixture) writeLatencies(n int) (all []time.Duration) {
	primary := f.URL(f.mapStatus().Primary)
	for i := range n {
		started := time.Now()
		require.Equal(f.t, 204, f.put(requestTimeout, primary, fmt.Sprint("k", i%100), strings.Repeat("x", 1000)))
		all = append(all, time.Since(started))
	}
	return all
}

func percentile(all []time.Duration, p int) time.Duration {
	return slices.Sorted(slices.Values(all))[len(all)*p/100]
}

// If UNDERSTUDY_ASYNC_ROUNDS is set, the test also compares write latency with and without the asynchronous standby,
// in alternating rounds.
func TestAsyncStandby_ReplicatesOverWAN(t *testing.T) {
	f := startCluster(t, threeNodes, func(_ *fixture, o *cluster.Options) { o.ReplicationFactor = 2 }, withNamespaces)
	m := f.mapStatus()
	far := slices.DeleteFunc(f.Nodes(), func(n string) bool { return slices.Contains(m.Members, n) })[0]
	for _, other := range append(m.Members, "m1") {
		f.net.SetBoth(far, other, wanLink)
	}
	require.NoError(t, f.AddFlags(far, "-fsync", "none")) // it shares a disk with the other nodes here
	f.becomeAsyncStandby(far)
	f.writeLatencies(50)

	var withAsync, withoutAsync []time.Duration
	rounds, _ := strconv.Atoi(os.Getenv("UNDERSTUDY_ASYNC_ROUNDS"))
	for range rounds {
		withAsync = append(withAsync, f.writeLatencies(1000)...)
		f.kill(far)
		withoutAsync = append(withoutAsync, f.writeLatencies(1000)...)
		f.start(far)
		f.awaitAsyncCaughtUp(far)
	}
	if rounds > 0 {
		t.Logf("with the asynchronous standby: median %s, p99 %s; without: median %s, p99 %s",
			percentile(withAsync, 50), percentile(withAsync, 99), percentile(withoutAsync, 50), percentile(withoutAsync, 99))
	}

	require.Equal(t, 204, f.put(requestTimeout, f.MonitorURL(), "last", "1"))
	f.await("the asynchronous standby has the last write", func() bool { return f.hasKey(far, "last") })
	f.kill(m.Members...)
	f.awaitFailoverBlocked("down")
	f.admin("failover", "--to", far, "--force", "--confirm-stopped", "--reason", "both are lost")
	status, value := f.call(requestTimeout, "GET", f.MonitorURL()+"/v1/kv/last", "")
	require.Equal(t, 200, status)
	require.Equal(t, "1", value)
	f.start(m.Members...)
	f.awaitAsyncCaughtUp(far)
	require.Contains(t, m.Members, f.mapStatus().Primary)
}
