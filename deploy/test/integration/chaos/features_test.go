package chaos

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// Bandwidth limits and bursts are the only faults here, so every failover is unnecessary. Some bursts exceed what a
// standby may fall behind, and remove it for a while.
func TestChaos_BurstsCauseNoFailover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.ForSeeds(t, 0, func(t *testing.T, seed uint64, o framework.Options) {
		framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
			rng := rand.New(rand.NewPCG(seed, 2))
			c.Network.SetLANLatency()
			c.LoadInterval = 50 * time.Millisecond
			epoch := c.MapStatus().Epoch
			load := c.Clients.StartLoad("w", 2)

			for range 3 {
				c.Network.LimitBandwidth(125_000 << rng.IntN(4))
				for _, resp := range c.Clients.WriteBurst(framework.MonitorAddress, 2+rng.IntN(14), 5_000<<rng.IntN(4), time.Second) {
					require.Empty(t, resp.Code())
				}
				c.Network.SetLANLatency()
				c.WaitReplicas()
			}

			load.Stop()
			c.Verify()
			require.Equal(t, epoch, c.MapStatus().Epoch, "unnecessary failover")
			require.Equal(t, c.Ledger.Total(), c.Ledger.Acknowledged())
		})
	})
}

// These are the random faults of [TestChaos]. They overlap, so commands may fail.
func TestReadLease_IsLinearizableUnderChaos(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.ForSeeds(t, 0, func(t *testing.T, seed uint64, o framework.Options) {
		o.Nodes = 2 + int(seed%2)
		framework.WithProxiedPair(t, framework.PairOptions{Options: o}, func(t *testing.T, p *framework.ProxiedPair) {
			load := p.StartLeasedLoad(5 * time.Millisecond)
			time.Sleep(200 * time.Millisecond)
			require.Positive(t, p.LeasedReads(p.Primary))
			require.Positive(t, p.LeasedReads(p.Standby))

			injector := newChaos(p.Cluster, seed)
			injector.backup = p.Nodes.ByName[injector.victim].Mem.Copy()
			for range 12 {
				injector.injectFault()
				time.Sleep(time.Duration(injector.rng.IntN(500)) * time.Millisecond)
			}
			injector.healAll()
			time.Sleep(time.Second)

			load.Stop()
			require.Positive(t, p.Proxies[p.Primary].CacheHits())
			require.Positive(t, p.Proxies[p.Standby].CacheHits())
			require.Empty(t, load.Violations)
		})
	})
}

// Runs the random faults of TestRandomFaults_FailNoRequest with spread reads.
func TestSpreadReads_RandomFaultsFailNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.ForSeeds(t, 2, func(t *testing.T, seed uint64, o framework.Options) {
		framework.WithCluster(t, framework.WithSpreadReads(o), func(t *testing.T, c *framework.Cluster) {
			runRandomFaults(c, rand.New(rand.NewPCG(seed, 3)))
		})
	})
}

func TestSpreadReads_SurviveChaos(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.ForSeeds(t, 6, func(t *testing.T, seed uint64, o framework.Options) {
		framework.WithCluster(t, framework.WithSpreadReads(o), func(t *testing.T, c *framework.Cluster) { newChaos(c, seed+1000).run() })
	})
}

// TestChaos_Encrypted runs a small sample of TestChaos with TLS.
func TestChaos_Encrypted(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for seed, o := range []framework.Options{{Nodes: 3}, {Nodes: 3, Replicas: 2, Monitors: 3}} {
		o.Secret = true
		framework.WithCluster(t, o, func(_ *testing.T, c *framework.Cluster) { newChaos(c, uint64(seed)).run() })
	}
}
