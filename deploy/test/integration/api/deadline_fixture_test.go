package api

import (
	"fmt"
	"net/http"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
)

// keyRequest sends a request with the body "1" through the first monitor. The path is a key and an optional query.
func keyRequest(c *framework.Cluster, method, path string, header ...string) framework.Response {
	return c.HTTP.Send(method, framework.MonitorAddress+"/v1/kv/"+path, "1", header...)
}

// putExpiring writes a key with the value "1" and a TTL in whole seconds.
func putExpiring(c *framework.Cluster, key string, ttl time.Duration, header ...string) framework.ExpiringKey {
	c.T.Helper()
	sent := time.Now()
	resp := keyRequest(c, http.MethodPut, fmt.Sprintf("%s?ttl=%d", key, ttl/time.Second), header...)
	require.Empty(c.T, resp.Code(), "%v %s", resp.Err, resp.Body)
	return framework.ExpiringKey{Name: key, Earliest: sent.Add(ttl), Latest: time.Now().Add(ttl)}
}

// touchKey gives an existing key a new TTL in whole seconds.
func touchKey(c *framework.Cluster, key string, ttl time.Duration) framework.ExpiringKey {
	c.T.Helper()
	sent := time.Now()
	resp := c.HTTP.Send(http.MethodPost, fmt.Sprintf("%s/v1/kv/%s?touch=%d", framework.MonitorAddress, key, ttl/time.Second), "")
	require.Empty(c.T, resp.Code(), "%v %s", resp.Err, resp.Body)
	return framework.ExpiringKey{Name: key, Earliest: sent.Add(ttl), Latest: time.Now().Add(ttl)}
}

// keyExists reports whether a linearizable read through addr finds key. The read must not fail.
func keyExists(c *framework.Cluster, addr, key string) bool {
	c.T.Helper()
	resp := c.HTTP.Get(addr, key)
	require.Contains(c.T, []problem.Code{"", problem.NotFound}, resp.Code(), "%v %s", resp.Err, resp.Body)
	return resp.Code() == ""
}

// requireExpiry waits until k has expired, and asserts that this happened at most limit after its deadline and not
// before. It returns the lateness.
func requireExpiry(c *framework.Cluster, k framework.ExpiringKey, limit time.Duration) time.Duration {
	c.T.Helper()
	require.Positive(c.T, time.Until(k.Earliest), "the scenario outlasted the TTL of %s", k.Name)

	var lateness time.Duration
	time.Sleep(time.Until(k.Earliest) - time.Millisecond)
	for keyExists(c, framework.MonitorAddress, k.Name) {
		require.LessOrEqual(c.T, lateness, limit, "%s has not expired", k.Name)
		time.Sleep(max(time.Millisecond, lateness/20))
		lateness = time.Since(k.Latest)
	}
	require.LessOrEqual(c.T, time.Until(k.Earliest), time.Duration(0), "%s expired early", k.Name)

	c.T.Logf("%s expired %s after its deadline", k.Name, lateness)
	return lateness
}

// crashPrimary crashes the primary, waits until another node serves, and returns the name of the crashed node.
func crashPrimary(c *framework.Cluster) string {
	c.T.Helper()
	old := c.MapStatus().Primary
	c.Nodes.Crash(old)
	c.WaitSettled("a new primary serves", func() bool {
		m := c.MapStatus()
		return m.Serving && m.Primary != old
	})
	return old
}

// makePrimary switches over to a node, unless it is already the primary.
func makePrimary(c *framework.Cluster, name string) {
	c.T.Helper()
	if c.MapStatus().Primary != name {
		c.Admin.MustSend(http.MethodPost, "/v1/switchover", fmt.Sprintf(`{"to":%q}`, name))
	}
	c.WaitReplicas()
}
