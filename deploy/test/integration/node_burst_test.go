package integration

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// writeBurst lets each writer overwrite its own key with size bytes until d has passed. It then deletes the keys, and
// returns the responses to the writes.
func writeBurst(c *cluster, via string, writers, size int, d time.Duration) (responses []response) {
	value, end := strings.Repeat("x", size), time.Now().Add(d)

	var mu sync.Mutex
	var wg sync.WaitGroup
	for w := range writers {
		wg.Go(func() {
			key := fmt.Sprint(strictPrefix, "burst-", w)
			for time.Now().Before(end) {
				resp := c.http.put(via, key, value)
				mu.Lock()
				responses = append(responses, resp)
				mu.Unlock()
				time.Sleep(50 * time.Millisecond) // Without a standby, a write takes no virtual time.
			}
			c.http.send(http.MethodDelete, via+"/v1/kv/"+key, "")
		})
	}
	wg.Wait()
	return responses
}

// requireReplicated checks that every write succeeded on all replicas.
func requireReplicated(c *cluster, responses []response) {
	c.t.Helper()
	require.NotEmpty(c.t, responses)
	for _, resp := range responses {
		require.Empty(c.t, resp.code())
		require.Equal(c.t, fmt.Sprint(c.replicationFactor()), resp.header.Get(wire.HeaderReplicas))
	}
}

// The standby needs over 500 ms for the queued writes, but acknowledges steadily. The writers must slow down instead of
// losing it.
func TestBurst_KeepsStandbyInSync(t *testing.T) {
	t.Parallel()
	for name, b := range map[string]struct {
		writers, size, rate int
		standbySync         time.Duration
	}{
		"20 Mbit":     {16, 1e5, 25e5, 40 * time.Millisecond},
		"100 Mbit":    {8, 1e6, 12e6, 40 * time.Millisecond},
		"slower disk": {32, 1e6, 0, 60 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			if b.size >= 1e6 {
				testsize.FullOnly(t)
			}
			withCluster(t, withLargeSegments(), func(t *testing.T, c *cluster) {
				primary, standby := c.roles()
				c.limitBandwidth(b.rate)
				c.nodes[primary].disk.Slow("journal sync", 40*time.Millisecond)
				c.nodes[standby].disk.Slow("journal sync", b.standbySync)

				requireReplicated(c, writeBurst(c, address(primary), b.writers, b.size, 2*time.Second))

				c.crash(primary)
				c.waitInSync(standby)
				c.mustPut("after", "v")
			})
		})
	}
}

func withLargeSegments() clusterOptions {
	return clusterOptions{nodes: 2, node: func(_ string, o *appnode.Options) {
		o.SegmentBytes, o.SnapshotBytes, o.HistoryBytes = 4<<20, 64<<20, 8<<20
	}}
}

// injectBurst saturates the links between the nodes.
func (c *chaos) injectBurst() {
	c.limitBandwidth(250_000 << c.rng.IntN(3))
	via, writers := monitorAt(c.randomMonitor()), 2+c.rng.IntN(8)
	c.background.Go(func() { writeBurst(c.cluster, via, writers, 30_000, 300*time.Millisecond) })
}

// Bandwidth limits and bursts are the only faults here, so every failover is unnecessary. Some bursts exceed what a
// standby may fall behind, and remove it for a while.
func TestChaos_BurstsCauseNoFailover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	forSeeds(t, 0, func(t *testing.T, seed uint64, o clusterOptions) {
		withCluster(t, o, func(t *testing.T, c *cluster) {
			rng := rand.New(rand.NewPCG(seed, 2))
			c.setLANLatency()
			c.loadInterval = 50 * time.Millisecond
			epoch := c.mapStatus().Epoch
			load := c.startLoad("w", 2)

			for range 3 {
				c.limitBandwidth(125_000 << rng.IntN(4))
				for _, resp := range writeBurst(c, monitorAddress, 2+rng.IntN(14), 5_000<<rng.IntN(4), time.Second) {
					require.Empty(t, resp.code())
				}
				c.setLANLatency()
				c.waitReplicas()
			}

			load.stop()
			c.verify()
			require.Equal(t, epoch, c.mapStatus().Epoch, "unnecessary failover")
			require.Equal(t, c.ledger.total(), c.ledger.acknowledged())
		})
	})
}
