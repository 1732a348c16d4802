package integration

import (
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// putUntilResponse retries a write with the idempotency key id until it receives a response. Each attempt times out
// after wait.
func putUntilResponse(c *cluster, key, value, id string, wait time.Duration, condition ...string) response {
	c.t.Helper()
	var resp response
	c.eventually("a response for "+id, func() bool {
		header := append([]string{wire.HeaderKey, id}, condition...)
		resp = c.http.sendWithin(wait, http.MethodPut, monitorAddress+"/v1/kv/"+key, value, header...)
		return resp.err == nil
	})
	return resp
}

// A caller times out and retries across a failover. The write is applied once, and every retry returns the original
// response.
func TestIdempotencyKey_AppliesOnceAcrossFailover(t *testing.T) {
	t.Parallel()
	run := sampledRunner(t)
	for _, test := range []struct {
		name   string
		inject func(c *cluster, primary string)
	}{
		{"crash", func(c *cluster, p string) { c.crash(p) }},
		{"power loss", func(c *cluster, p string) { c.powerOff(p) }},
		{"freeze", func(c *cluster, p string) { c.freeze(p) }},
		{"switchover", func(c *cluster, _ string) { c.switchover() }},
	} {
		run(test.name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				c.setHighLatency()
				primary, _ := c.roles()
				for i := range 40 { // one per millisecond, around the time of the fault
					key := "strict-once-" + strconv.Itoa(i)
					go c.http.sendWithin(30*time.Millisecond, http.MethodPut, monitorAddress+"/v1/kv/"+key, "v", wire.HeaderKey, key, "If-None-Match", "*")
					time.Sleep(time.Millisecond)
				}
				test.inject(c, primary)
				for i := range 40 {
					key := "strict-once-" + strconv.Itoa(i)
					resp := putUntilResponse(c, key, "v", key, 100*time.Millisecond, "If-None-Match", "*")
					require.Equal(t, http.StatusNoContent, resp.status, "a duplicate write would fail the precondition: %s", resp.body)
					retry := putUntilResponse(c, key, "v", key, time.Second, "If-None-Match", "*")
					require.Equal(t, resp.header.Get("ETag"), retry.header.Get("ETag"))
					other := putUntilResponse(c, key, "other", key, time.Second)
					require.Equal(t, problem.IDReused, other.code(), "idempotency key reused for a different request")
				}
				c.revive(primary)
				c.verify()
			})
		})
	}
}

// If there is no primary for longer than the request timeout, each error must be accurate. A write that was never
// forwarded is reported as not applied. One that was forwarded returns an idempotency key with which the caller can
// resolve its outcome.
func TestRequestTimeout_ReportsOutcomeAccurately(t *testing.T) {
	t.Parallel()
	o := twoNodes()
	o.settings = func(s *protocol.Settings) { s.RequestTimeout = protocol.Duration(time.Second) }
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, standby := c.roles()
		c.mustPut("before", "v")
		c.net.Cut(standby, primary) // the next write reaches both disks but is never acknowledged
		sent := make(chan response, 1)
		go func() { sent <- c.http.put(monitorAddress, "strict-sent", "v") }()
		time.Sleep(50 * time.Millisecond)
		c.crash(primary)
		c.crash(standby)
		time.Sleep(50 * time.Millisecond)

		start := time.Now()
		reads := make(chan response, 1)
		go func() { reads <- c.http.get(monitorAddress, "before") }()
		written := c.http.put(monitorAddress, "strict-not-sent", "v")
		for _, resp := range []response{written, <-reads} {
			require.Equal(t, problem.NoPrimary, resp.code(), "%s", resp.body)
			require.Equal(t, http.StatusServiceUnavailable, resp.status)
			require.NotEmpty(t, resp.header.Get("Retry-After"))
		}
		require.InDelta(t, 1, time.Since(start).Seconds(), 0.1)
		resp := <-sent
		require.Equal(t, problem.OutcomeUnknown, resp.code(), "%s", resp.body)
		require.Equal(t, http.StatusGatewayTimeout, resp.status)
		id := httpx.ParseError(resp.status, resp.header, resp.body).Key
		require.NotEmpty(t, id)

		c.net.HealAll()
		c.start(primary)
		c.start(standby)
		c.waitInSync(c.nodeNames()...)
		require.Equal(t, http.StatusNotFound, c.http.get(monitorAddress, "strict-not-sent").status, "a rejected write must not be applied")
		firstResp := putUntilResponse(c, "strict-sent", "v", id, time.Second)
		require.Equal(t, http.StatusNoContent, firstResp.status)
		for _, addr := range []string{monitorAddress, address(c.mapStatus().Primary)} {
			retry := c.http.send(http.MethodPut, addr+"/v1/kv/strict-sent", "v", wire.HeaderKey, id)
			require.Equal(t, firstResp.header.Get("ETag"), retry.header.Get("ETag"), "%s should return the same ETag", addr)
		}
		require.Equal(t, firstResp.header.Get("ETag"), c.http.get(monitorAddress, "strict-sent").header.Get("ETag"), "applied once")
		c.verify()
	})
}
