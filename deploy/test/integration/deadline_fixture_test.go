package integration

import (
	"fmt"
	"net/http"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

// How long after its deadline a linearizable read may return a key.
const (
	// onTime covers only rounding to milliseconds, because links have no delay unless a test sets one.
	onTime = 5 * time.Millisecond
	// maxUsualLateness applies unless a lagging standby was promoted or all replicas were stopped.
	maxUsualLateness = 100 * time.Millisecond
	// maxLateness applies after one of those events.
	maxLateness = 2 * time.Second
)

const (
	year = 365 * 24 * time.Hour
	// deadlinePrefix is the prefix of the keys that expire during a test.
	deadlinePrefix = "expiring/"
)

// expiringKey is a key with a TTL. Its client knows only that the TTL started between the request and the response, so
// the deadline is between earliest and latest.
type expiringKey struct {
	name             string
	earliest, latest time.Time
}

// shifted returns k with its deadline moved by d.
func (k expiringKey) shifted(d time.Duration) expiringKey {
	return expiringKey{k.name, k.earliest.Add(d), k.latest.Add(d)}
}

// keyRequest sends a request with the body "1" through the first monitor. The path is a key and an optional query.
func keyRequest(c *cluster, method, path string, header ...string) response {
	return c.http.send(method, monitorAddress+"/v1/kv/"+path, "1", header...)
}

// putExpiring writes a key with the value "1" and a TTL in whole seconds.
func putExpiring(c *cluster, key string, ttl time.Duration, header ...string) expiringKey {
	c.t.Helper()
	sent := time.Now()
	resp := keyRequest(c, http.MethodPut, fmt.Sprintf("%s?ttl=%d", key, ttl/time.Second), header...)
	require.Empty(c.t, resp.code(), "%v %s", resp.err, resp.body)
	return expiringKey{key, sent.Add(ttl), time.Now().Add(ttl)}
}

// touchKey gives an existing key a new TTL in whole seconds.
func touchKey(c *cluster, key string, ttl time.Duration) expiringKey {
	c.t.Helper()
	sent := time.Now()
	resp := c.http.send(http.MethodPost, fmt.Sprintf("%s/v1/kv/%s?touch=%d", monitorAddress, key, ttl/time.Second), "")
	require.Empty(c.t, resp.code(), "%v %s", resp.err, resp.body)
	return expiringKey{key, sent.Add(ttl), time.Now().Add(ttl)}
}

// keyExists reports whether a linearizable read through addr finds key. The read must not fail.
func keyExists(c *cluster, addr, key string) bool {
	c.t.Helper()
	resp := c.http.get(addr, key)
	require.Contains(c.t, []problem.Code{"", problem.NotFound}, resp.code(), "%v %s", resp.err, resp.body)
	return resp.code() == ""
}

// requireExpiry waits until k has expired, and asserts that this happened at most limit after its deadline and not
// before. It returns the lateness.
func requireExpiry(c *cluster, k expiringKey, limit time.Duration) time.Duration {
	c.t.Helper()
	require.Positive(c.t, time.Until(k.earliest), "the scenario outlasted the TTL of %s", k.name)

	var lateness time.Duration
	time.Sleep(time.Until(k.earliest) - time.Millisecond)
	for keyExists(c, monitorAddress, k.name) {
		require.LessOrEqual(c.t, lateness, limit, "%s has not expired", k.name)
		time.Sleep(max(time.Millisecond, lateness/20))
		lateness = time.Since(k.latest)
	}
	require.LessOrEqual(c.t, time.Until(k.earliest), time.Duration(0), "%s expired early", k.name)

	c.t.Logf("%s expired %s after its deadline", k.name, lateness)
	return lateness
}

// causeOutage cuts the power of all nodes for d. It calls beforeStart, unless that is nil, just before they return.
func causeOutage(c *cluster, d time.Duration, beforeStart func()) {
	c.t.Helper()
	for _, name := range c.nodeNames() {
		c.powerOff(name)
	}
	epoch := c.mapStatus().Epoch
	time.Sleep(d)

	if beforeStart != nil {
		beforeStart()
	}
	for _, name := range c.nodeNames() {
		c.start(name)
	}
	c.eventually("a new epoch begins", func() bool { return c.mapStatus().Epoch > epoch })
	c.waitReplicas()
}

// crashPrimary crashes the primary, waits until another node serves, and returns the name of the crashed node.
func crashPrimary(c *cluster) string {
	c.t.Helper()
	old := c.mapStatus().Primary
	c.crash(old)
	c.waitSettled("a new primary serves", func() bool {
		m := c.mapStatus()
		return m.Serving && m.Primary != old
	})
	return old
}

// makePrimary switches over to a node, unless it is already the primary.
func makePrimary(c *cluster, name string) {
	c.t.Helper()
	if c.mapStatus().Primary != name {
		c.mustAdmin(http.MethodPost, "/v1/switchover", fmt.Sprintf(`{"to":%q}`, name))
	}
	c.waitReplicas()
}
