package api

import (
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// putUntilResponse retries a write with the idempotency key id until it receives a response. Each attempt times out
// after wait.
func putUntilResponse(c *framework.Cluster, key, value, id string, wait time.Duration, condition ...string) framework.Response {
	c.T.Helper()
	var resp framework.Response
	c.Eventually("a response for "+id, func() bool {
		header := append([]string{wire.HeaderKey, id}, condition...)
		resp = c.HTTP.SendWithin(wait, http.MethodPut, framework.MonitorAddress+"/v1/kv/"+key, value, header...)
		return resp.Err == nil
	})
	return resp
}

// A caller times out and retries across a failover. The write is applied once, and every retry returns the original
// response.
func TestIdempotencyKey_AppliesOnceAcrossFailover(t *testing.T) {
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, test := range []struct {
		name   string
		inject func(c *framework.Cluster, primary string)
	}{
		{"crash", func(c *framework.Cluster, p string) { c.Nodes.Crash(p) }},
		{"power loss", func(c *framework.Cluster, p string) { c.Nodes.PowerOff(p) }},
		{"freeze", func(c *framework.Cluster, p string) { c.Freeze(p) }},
		{"switchover", func(c *framework.Cluster, _ string) { c.Admin.Switchover() }},
	} {
		run(test.name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				c.Network.SetHighLatency()
				primary, _ := c.Roles()
				for i := range 40 { // one per millisecond, around the time of the fault
					key := "strict-once-" + strconv.Itoa(i)
					go c.HTTP.SendWithin(30*time.Millisecond, http.MethodPut, framework.MonitorAddress+"/v1/kv/"+key, "v", wire.HeaderKey, key, "If-None-Match", "*")
					time.Sleep(time.Millisecond)
				}
				test.inject(c, primary)
				for i := range 40 {
					key := "strict-once-" + strconv.Itoa(i)
					resp := putUntilResponse(c, key, "v", key, 100*time.Millisecond, "If-None-Match", "*")
					require.Equal(t, http.StatusNoContent, resp.Status, "a duplicate write would fail the precondition: %s", resp.Body)
					retry := putUntilResponse(c, key, "v", key, time.Second, "If-None-Match", "*")
					require.Equal(t, resp.Header.Get("ETag"), retry.Header.Get("ETag"))
					other := putUntilResponse(c, key, "other", key, time.Second)
					require.Equal(t, problem.IDReused, other.Code(), "idempotency key reused for a different request")
				}
				c.Revive(primary)
				c.Verify()
			})
		})
	}
}

// If there is no primary for longer than the request timeout, each error must be accurate. A write that was never
// forwarded is reported as not applied. One that was forwarded returns an idempotency key with which the caller can
// resolve its outcome.
func TestRequestTimeout_ReportsOutcomeAccurately(t *testing.T) {
	t.Parallel()
	o := framework.TwoNodes()
	o.Settings = func(s *protocol.Settings) { s.RequestTimeout = protocol.Duration(time.Second) }
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, standby := c.Roles()
		c.Clients.MustPut("before", "v")
		c.Net.Cut(standby, primary) // the next write reaches both disks but is never acknowledged
		sent := make(chan framework.Response, 1)
		go func() { sent <- c.HTTP.Put(framework.MonitorAddress, "strict-sent", "v") }()
		time.Sleep(50 * time.Millisecond)
		c.Nodes.Crash(primary)
		c.Nodes.Crash(standby)
		time.Sleep(50 * time.Millisecond)

		start := time.Now()
		reads := make(chan framework.Response, 1)
		go func() { reads <- c.HTTP.Get(framework.MonitorAddress, "before") }()
		written := c.HTTP.Put(framework.MonitorAddress, "strict-not-sent", "v")
		for _, resp := range []framework.Response{written, <-reads} {
			require.Equal(t, problem.NoPrimary, resp.Code(), "%s", resp.Body)
			require.Equal(t, http.StatusServiceUnavailable, resp.Status)
			require.NotEmpty(t, resp.Header.Get("Retry-After"))
		}
		require.InDelta(t, 1, time.Since(start).Seconds(), 0.1)
		resp := <-sent
		require.Equal(t, problem.OutcomeUnknown, resp.Code(), "%s", resp.Body)
		require.Equal(t, http.StatusGatewayTimeout, resp.Status)
		id := httpx.ParseError(resp.Status, resp.Header, resp.Body).Key
		require.NotEmpty(t, id)

		c.Net.HealAll()
		c.Nodes.Start(primary)
		c.Nodes.Start(standby)
		c.WaitInSync(c.Nodes.Names()...)
		require.Equal(t, http.StatusNotFound, c.HTTP.Get(framework.MonitorAddress, "strict-not-sent").Status, "a rejected write must not be applied")
		firstResp := putUntilResponse(c, "strict-sent", "v", id, time.Second)
		require.Equal(t, http.StatusNoContent, firstResp.Status)
		for _, addr := range []string{framework.MonitorAddress, framework.NodeAt(c.MapStatus().Primary)} {
			retry := c.HTTP.Send(http.MethodPut, addr+"/v1/kv/strict-sent", "v", wire.HeaderKey, id)
			require.Equal(t, firstResp.Header.Get("ETag"), retry.Header.Get("ETag"), "%s should return the same ETag", addr)
		}
		require.Equal(t, firstResp.Header.Get("ETag"), c.HTTP.Get(framework.MonitorAddress, "strict-sent").Header.Get("ETag"), "applied once")
		c.Verify()
	})
}
