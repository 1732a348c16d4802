package api

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/understudy"
)

// A library client sees no errors during failovers, each write is applied exactly once, and its watch neither misses
// nor repeats events.
func TestLibrary_SurvivesFailovers(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		lib := c.Clients.Library()
		defer lib.Close()
		k := c.Clients.StartCounters(lib, 8)
		for _, inject := range []func(name string){c.Nodes.Crash, c.Nodes.PowerOff, c.Nodes.Crash} {
			time.Sleep(time.Second)
			primary, standby := c.Roles()
			inject(primary)
			c.WaitInSync(standby)
			time.Sleep(500 * time.Millisecond)
			c.Nodes.Start(primary)
			c.WaitInSync(c.Nodes.Names()...)
		}
		k.Stop()
		require.Less(t, k.MaxLatency, 4*time.Second)
		require.EqualValues(t, 4, c.WaitInSync(c.Nodes.Names()...).Epoch)
	})
}

// A monitor outage alone does not affect an application that can reach the nodes.
func TestLibrary_WorksWithoutMonitor(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		lib := c.Clients.Library()
		defer lib.Close()
		k := c.Clients.StartCounters(lib, 2)
		time.Sleep(time.Second)
		c.Monitors.CrashFirst()
		time.Sleep(10 * time.Second)
		c.Monitors.StartFirst()
		time.Sleep(2 * time.Second)
		primary, standby := c.Roles()
		c.Nodes.Crash(primary)
		c.WaitInSync(standby)
		k.Stop()
		require.Less(t, k.MaxLatency, time.Second)
	})
}

// An application that cannot reach the nodes falls back to the monitor, and returns to the direct route once it can.
func TestLibrary_FallsBackToMonitor(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		lib := c.Clients.Library()
		defer lib.Close()
		k := c.Clients.StartCounters(lib, 2)
		time.Sleep(time.Second)
		for _, name := range c.Nodes.Names() {
			c.Net.CutBoth(framework.LibraryHost, name)
		}
		time.Sleep(10 * time.Second)
		primary, standby := c.Roles()
		c.Nodes.Crash(primary)
		c.WaitInSync(standby)
		time.Sleep(time.Second)
		c.Net.HealAll()
		time.Sleep(5 * time.Second)
		k.Stop()
		require.Less(t, k.MaxLatency, 7*time.Second)
		require.Positive(t, c.Logs.Count("routing requests through another process"))
		require.Positive(t, c.Logs.Count("direct route to primary restored"))
	})
}

// A new client can discover the primary through any node, even with no monitor running.
func TestLibrary_DiscoversPrimaryThroughNode(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.Clients.MustPut("k", "1")
		for _, withoutMonitor := range []bool{false, true} {
			if withoutMonitor {
				c.Monitors.CrashFirst()
				time.Sleep(2 * time.Second)
			}
			for _, node := range c.Nodes.Names() {
				lib, err := understudy.Open(understudy.Options{
					Monitors: []string{framework.NodeAt(node)}, Dial: c.Net.Host(framework.LibraryHost).Dial, SecretFile: c.Encryption(framework.LibraryHost).SecretFile,
				})
				require.NoError(t, err)
				e, err := lib.Get(t.Context(), "k")
				require.NoError(t, err, "%s, without the monitor: %v", node, withoutMonitor)
				require.Equal(t, "1", string(e.Value))
				_, err = lib.Map(t.Context(), "nope")
				require.Error(t, err)
				require.Equal(t, !withoutMonitor, errors.Is(err, understudy.ErrNoSuchMap), "only a monitor may deny that a map exists: %v", err)
				lib.Close()
			}
		}
		c.Monitors.StartFirst()
		c.Verify()
	})
}
