package integration

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/testsize"
)

// awaitExitAndRestart waits for a node to exit because its data directory is missing, and restarts it.
func awaitExitAndRestart(c *cluster, name string) {
	c.t.Helper()
	n := c.nodes[name]
	c.eventually(name+" exits", func() bool { return !n.running() })
	require.ErrorIs(c.t, n.err, disk.ErrGone)
	c.crash(name)
	c.start(name)
}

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
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				lost := choose(c.roles())
				l := c.startLoad("load", 2)
				c.renameDataDir(lost)
				awaitExitAndRestart(c, lost)
				l.stop()
				c.verify()
				require.Empty(t, c.ledger.rejected)
			})
		})
	}
}

// All data directories disappear. One node exits, possibly after handing over. The other's in-memory state remains
// readable, and is replicated to the first node once that restarts.
func TestRenamedDirectory_AllNodesKeepData(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.mustPut("before", "v")
		first, last := c.roles()
		c.renameDataDir(first)
		c.renameDataDir(last)
		c.eventually("one node exits", func() bool { return !c.nodes[first].running() || !c.nodes[last].running() })
		if c.nodes[first].running() {
			first, last = last, first
		}
		require.Equal(t, problem.NoPrimary, c.put(c.loadTarget, "lost", "v"))
		require.Equal(t, "v", string(c.http.get(c.loadTarget, "before").body))
		for _, n := range c.http.cluster().Nodes {
			require.True(t, n.Disk.DirMissing, n.Name)
		}
		awaitExitAndRestart(c, first)
		awaitExitAndRestart(c, last)
		c.verify()
		require.Equal(t, "v", string(c.http.get(c.loadTarget, "before").body))
	})
}
