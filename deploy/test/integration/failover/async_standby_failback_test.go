package failover

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// On this link, establishing a TLS connection takes over a second and an acknowledgement takes 300 ms.
func TestAsyncStandby_FailsBackUnderLoadWithHighLatency(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(true), func(t *testing.T, c *framework.Cluster) {
		c.Nodes.AddAsyncStandby(framework.AsyncName, memnet.Link{Delay: 150 * time.Millisecond, Rate: framework.WANLink.Rate})
		c.WaitAsyncCaughtUp(framework.AsyncName)
		require.Empty(t, c.Clients.Put(framework.NodeAt(framework.AsyncName), "passed-on", "v"))
		c.WaitAsyncCaughtUp(framework.AsyncName)
		c.Nodes.PowerOff("app1")
		c.Nodes.PowerOff("app2")
		c.Admin.ForceFailover(framework.AsyncName)
		c.Clients.MustPut("through-the-monitor", "v")
		c.LoadTarget, c.LoadInterval = framework.NodeAt(framework.AsyncName), 20*time.Millisecond
		load := c.Clients.StartLoad("load", 2)
		c.Nodes.Start("app1")
		c.Nodes.Start("app2")
		c.WaitInSync("app1", "app2")
		load.Stop()
		c.Verify()
	})
}

// The link has the minimum bandwidth specified in docs/installation.md#asynchronous-standbys.
func TestAsyncStandby_FailsBackOverSlowLink(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		large := strings.Repeat("x", 600_000) // larger than the connection's buffer
		c.Nodes.AddAsyncStandby(framework.AsyncName, memnet.Link{Delay: framework.WANLink.Delay, Rate: 300_000 / 8})
		c.WaitAsyncCaughtUp(framework.AsyncName)
		c.Nodes.PowerOff("app1")
		c.Nodes.PowerOff("app2")
		c.Admin.ForceFailover(framework.AsyncName)
		require.Equal(t, http.StatusNoContent, c.HTTP.Put(framework.NodeAt(framework.AsyncName), "back", large).Status)
		c.Nodes.Start("app1")
		c.WaitInSync("app1")
		require.Len(t, c.Clients.StaleRead("app1", "/v1/kv/back").Body, len(large))
	})
}

func TestAsyncStandby_HandsOverOnlyReplica(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	asyncStandby := ""
	o := framework.Options{Nodes: 2, Replicas: 1, Node: func(name string, o *appnode.Options) { o.Async = name == asyncStandby }}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		time.Sleep(framework.LevelPropagationTime)
		c.Clients.MustPut("k", "1")
		primary, spare := c.Roles()
		asyncStandby = primary
		c.Nodes.Crash(asyncStandby)
		c.Nodes.Start(asyncStandby)
		c.WaitInSync(spare)
		c.WaitAsyncCaughtUp(asyncStandby)
		c.Verify()
	})
}

func TestAsyncStandby_DiscardsWritesLostByForcedFailover(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.WithAsyncStandbys(false), func(t *testing.T, c *framework.Cluster) {
		c.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
		primary, standby := c.Roles()
		c.Nodes.Crash(standby)
		c.WaitInSync(primary)
		c.Clients.TimedPut("/v1/kv/lost", "1")
		c.WaitAsyncCaughtUp(framework.AsyncName)
		c.Nodes.PowerOff(primary)
		c.Nodes.Start(standby)
		time.Sleep(2 * time.Second)
		request := `{"to":"` + standby + `","force":true,"confirm_stopped":true,"reason":"fire"`
		require.Contains(t, string(c.Admin.Send(http.MethodPost, "/v1/failover", request+"}").Body), "the asynchronous standby far is running and is ahead")
		c.Admin.MustSend(http.MethodPost, "/v1/failover", request+`,"discard":["far"]}`)
		require.Contains(t, string(c.HTTP.Send(http.MethodGet, framework.MonitorAddress+"/v1/history", "").Body), "the asynchronous standby far is ahead")
		c.Clients.TimedPut("/v1/kv/after", "1")
		c.WaitAsyncCaughtUp(framework.AsyncName)
		s, err := c.HTTP.Replica(framework.AsyncName)
		require.NoError(t, err)
		require.Equal(t, map[string]string{"after": "1"}, s.Values)
	})
}
