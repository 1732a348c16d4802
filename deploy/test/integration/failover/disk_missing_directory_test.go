package failover

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

// A node whose data directory disappears hands over its role and resynchronizes fully on its next start. No request
// fails.
func TestRenamedDirectory_NodeHandsOver(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, choose := range map[string]func(primary, standby string) string{
		"primary": func(primary, _ string) string { return primary },
		"standby": func(_, standby string) string { return standby },
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				lost := choose(c.Roles())
				l := c.Clients.StartLoad("load", 2)
				c.Disks.RenameDataDir(lost)
				c.Nodes.AwaitExitAndRestart(lost)
				l.Stop()
				c.Verify()
				require.Empty(t, c.Ledger.Rejected)
			})
		})
	}
}

// All data directories disappear. One node exits, possibly after handing over. The other's in-memory state remains
// readable, and is replicated to the first node once that restarts.
func TestRenamedDirectory_AllNodesKeepData(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Clients.MustPut("before", "v")
		first, last := c.Roles()
		c.Disks.RenameDataDir(first)
		c.Disks.RenameDataDir(last)
		c.Eventually("one node exits", func() bool { return !c.Nodes.ByName[first].Running() || !c.Nodes.ByName[last].Running() })
		if c.Nodes.ByName[first].Running() {
			first, last = last, first
		}
		require.Equal(t, problem.NoPrimary, c.Clients.Put(c.LoadTarget, "lost", "v"))
		require.Equal(t, "v", string(c.HTTP.Get(c.LoadTarget, "before").Body))
		for _, n := range c.HTTP.Cluster().Nodes {
			require.True(t, n.Disk.DirMissing, n.Name)
		}
		c.Nodes.AwaitExitAndRestart(first)
		c.Nodes.AwaitExitAndRestart(last)
		c.Verify()
		require.Equal(t, "v", string(c.HTTP.Get(c.LoadTarget, "before").Body))
	})
}
