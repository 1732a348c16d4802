package api

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/understudy"
)

// A key's lease expires even if the primary changes more often than its TTL.
func TestLease_ExpiresDespiteSwitchovers(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		lib := c.Clients.Library()
		defer lib.Close()
		_, err := lib.Txn(t.Context(), kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, Lease: 7, TTL: 4 * time.Second}}})
		require.NoError(t, err)
		_, err = lib.Txn(t.Context(), kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "login", Lease: 7}}})
		require.NoError(t, err)

		// The TTL counts from the first switchover, plus the 2 s margin.
		for _, want := range []error{nil, nil, nil, understudy.ErrNotFound} {
			c.Admin.Switchover()
			c.WaitReplicas()
			time.Sleep(1800 * time.Millisecond)
			_, err = lib.Get(t.Context(), "login")
			require.ErrorIs(t, err, want)
		}
	})
}

// An asynchronous standby has the lease checkpoints but missed a renewal, so the lease must get its full TTL there.
func TestLease_GetsFullTTLAfterForcedFailover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		c.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
		send := func(call, body string) string {
			resp := c.HTTP.Send(http.MethodPost, framework.MonitorAddress+"/v3/lease/"+call, body)
			require.Equal(t, http.StatusOK, resp.Status, "%v %s", resp.Err, resp.Body)
			return strings.ReplaceAll(string(resp.Body), " ", "")
		}
		send("grant", `{"ID":7,"TTL":30}`)
		for range 2 {
			c.Admin.Switchover()
			c.WaitReplicas()
			time.Sleep(10 * time.Second)
		}
		c.WaitAsyncCaughtUp(framework.AsyncName)
		c.Network.PartitionFromCluster(framework.AsyncName)
		require.Contains(t, send("keepalive", `{"ID":7}`), `"TTL":"30"`)
		c.Nodes.PowerOff("app1")
		c.Nodes.PowerOff("app2")
		c.Network.Reconnect(framework.AsyncName)
		time.Sleep(5 * time.Second)
		c.Admin.ForceFailover(framework.AsyncName)
		time.Sleep(30 * time.Second)
		require.Contains(t, send("timetolive", `{"ID":7}`), `"grantedTTL":"30"`)
		time.Sleep(5 * time.Second)
		require.Contains(t, send("timetolive", `{"ID":7}`), `"TTL":"-1"`)
	})
}

// A touch has no revision, but it must reach the standby like any other write.
func TestTouch_SurvivesFailover(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		lib := c.Clients.Library()
		defer lib.Close()
		revision, err := lib.Put(t.Context(), "login", nil, understudy.TTL(time.Second))
		require.NoError(t, err)
		_, err = lib.Touch(t.Context(), "login", 6*time.Second)
		require.NoError(t, err)

		c.Nodes.Crash(c.MapStatus().Primary)
		time.Sleep(6*time.Second - framework.OnTime)
		entry, err := lib.Get(t.Context(), "login")
		require.NoError(t, err)
		require.Equal(t, revision, entry.Revision)

		time.Sleep(2 * framework.OnTime)
		_, _, err = lib.TTL(t.Context(), "login")
		require.ErrorIs(t, err, understudy.ErrNotFound)
	})
}
