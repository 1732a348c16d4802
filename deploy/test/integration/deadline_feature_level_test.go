package integration

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/understudy"
)

// leaseOf returns the lease that an existing key's entry reports.
func (c *cluster) leaseOf(lib *understudy.Client, key string) kv.LeaseID {
	c.t.Helper()
	res, err := lib.Txn(c.t.Context(), kv.Txn{Then: []kv.Op{{Kind: kv.OpRange, Key: key}}})
	require.NoError(c.t, err)
	require.Len(c.t, res.Op(0).Entries, 1, key)
	return res.Op(0).Entries[0].Lease
}

// Keys that got a TTL before the upgrade was finalized keep their lease until the next put or touch.
func TestDeadline_StartsWithFeatureLevel(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	l := levels{"m1": protocol.LevelDeadlines, "app1": protocol.LevelDeadlines}
	o := l.options()
	o.monitors = 1
	withCluster(t, o, func(t *testing.T, c *cluster) {
		lib := c.library()
		defer lib.Close()
		l.install(c, "app2", protocol.LevelDeadlines)

		// Every process supports deadlines, but a rollback is still possible.
		unchanged := c.putExpiring("unchanged", 10*time.Second)
		for _, key := range []string{"put", "touched"} {
			c.putExpiring(key, 10*time.Second)
			require.NotEqual(t, kv.DeadlineLease, c.leaseOf(lib, key))
		}
		for _, txn := range []kv.Txn{
			preciseTxn("precise", time.Hour),
			{Then: []kv.Op{{Kind: kv.OpRange, Key: "put", Precise: true}}},
			{If: []kv.Cond{{Key: "put", Target: kv.TargetDeadline, Operator: kv.Less, Numbers: []uint64{1}}}},
		} {
			_, err := lib.Txn(t.Context(), txn)
			require.Equal(t, problem.UnsupportedVersion, problem.CodeOf(err), "%v", err)
		}

		// The nodes learn of the level immediately, not with their next heartbeat.
		require.Empty(t, c.finishUpgrade().code())
		time.Sleep(time.Millisecond)
		_, err := lib.Txn(t.Context(), preciseTxn("precise", time.Hour))
		require.NoError(t, err)

		// Only the touch that converts the lease changes the key's revision.
		revision := func() string { return c.keyRequest(http.MethodGet, "touched").header.Get("ETag") }
		leased := revision()
		c.touchKey("touched", time.Hour)
		converted := revision()
		touched := c.touchKey("touched", 12*time.Second)
		require.NotEqual(t, leased, converted)
		require.Equal(t, converted, revision())

		put := c.putExpiring("put", 13*time.Second)
		require.Equal(t, kv.DeadlineLease, c.leaseOf(lib, "put"))
		require.Equal(t, kv.DeadlineLease, c.leaseOf(lib, "touched"))
		require.NotEqual(t, kv.DeadlineLease, c.leaseOf(lib, "unchanged"))

		// The converted keys outlive their former leases.
		c.requireExpiry(unchanged, time.Second)
		c.switchover()
		c.requireExpiry(touched, onTime)
		c.requireExpiry(put, onTime)
	})
}
