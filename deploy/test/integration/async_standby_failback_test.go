package integration

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// On this link, establishing a TLS connection takes over a second and an acknowledgement takes 300 ms.
func TestAsyncStandby_FailsBackUnderLoadWithHighLatency(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(true), func(t *testing.T, c *cluster) {
		c.addAsyncStandby(asyncName, memnet.Link{Delay: 150 * time.Millisecond, Rate: wanLink.Rate})
		c.waitAsyncCaughtUp(asyncName)
		require.Empty(t, c.put(address(asyncName), "passed-on", "v"))
		c.waitAsyncCaughtUp(asyncName)
		c.powerOff("app1")
		c.powerOff("app2")
		c.forceFailover(asyncName)
		c.mustPut("through-the-monitor", "v")
		c.loadTarget, c.loadInterval = address(asyncName), 20*time.Millisecond
		load := c.startLoad("load", 2)
		c.start("app1")
		c.start("app2")
		c.waitInSync("app1", "app2")
		load.stop()
		c.verify()
	})
}

// The link has the minimum bandwidth specified in docs/deployment.md#asynchronous-standbys.
func TestAsyncStandby_FailsBackOverSlowLink(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		large := strings.Repeat("x", 600_000) // larger than the connection's buffer
		c.addAsyncStandby(asyncName, memnet.Link{Delay: wanLink.Delay, Rate: 300_000 / 8})
		c.waitAsyncCaughtUp(asyncName)
		c.powerOff("app1")
		c.powerOff("app2")
		c.forceFailover(asyncName)
		require.Equal(t, http.StatusNoContent, c.http.put(address(asyncName), "back", large).status)
		c.start("app1")
		c.waitInSync("app1")
		require.Len(t, c.staleRead("app1", "/v1/kv/back").body, len(large))
	})
}

func TestAsyncStandby_HandsOverOnlyReplica(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	asyncStandby := ""
	o := clusterOptions{nodes: 2, replicas: 1, node: func(name string, o *appnode.Options) { o.Async = name == asyncStandby }}
	withCluster(t, o, func(t *testing.T, c *cluster) {
		time.Sleep(levelPropagationTime)
		c.mustPut("k", "1")
		primary, spare := c.roles()
		asyncStandby = primary
		c.crash(asyncStandby)
		c.start(asyncStandby)
		c.waitInSync(spare)
		c.waitAsyncCaughtUp(asyncStandby)
		c.verify()
	})
}

func TestAsyncStandby_DiscardsWritesLostByForcedFailover(t *testing.T) {
	t.Parallel()
	withCluster(t, withAsyncStandbys(false), func(t *testing.T, c *cluster) {
		c.addAsyncStandby(asyncName, wanLink)
		primary, standby := c.roles()
		c.crash(standby)
		c.waitInSync(primary)
		c.timedPut("/v1/kv/lost", "1")
		c.waitAsyncCaughtUp(asyncName)
		c.powerOff(primary)
		c.start(standby)
		time.Sleep(2 * time.Second)
		request := `{"to":"` + standby + `","force":true,"confirm_stopped":true,"reason":"fire"`
		require.Contains(t, string(c.admin(http.MethodPost, "/v1/failover", request+"}").body), "the asynchronous standby far is running and is ahead")
		c.mustAdmin(http.MethodPost, "/v1/failover", request+`,"discard":["far"]}`)
		require.Contains(t, string(c.http.send(http.MethodGet, monitorAddress+"/v1/history", "").body), "the asynchronous standby far is ahead")
		c.timedPut("/v1/kv/after", "1")
		c.waitAsyncCaughtUp(asyncName)
		s, err := c.http.replica(asyncName)
		require.NoError(t, err)
		require.Equal(t, map[string]string{"after": "1"}, s.values)
	})
}
