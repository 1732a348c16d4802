package integration

import (
	"encoding/json"
	"fmt"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	health "understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// webUIStatus fetches the data that a process's web UI displays.
func (c *client) webUIStatus(addr string) (v webui.View, ok bool) {
	resp := c.sendWithin(time.Second, http.MethodGet, addr+webui.PathView, "")
	return v, resp.err == nil && resp.code() == "" && json.Unmarshal(resp.body, &v) == nil
}

// The web UI must show a new primary within a second. This tests the server's share of that time.
func TestWebUI_ShowsNewPrimaryImmediately(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, standby := c.roles()
		start := time.Now()
		c.crash(primary)
		require.Regexp(t, `(?s)event: primary\n.*"name":"`+primary+`".*"name":"`+standby+`"`,
			string(readStream(c, monitorAddress+wire.PathEvents, 280*time.Millisecond)))
		v, ok := c.http.webUIStatus(monitorAddress)
		require.True(t, ok)
		require.Equal(t, standby, v.Maps[0].Primary)
		require.Less(t, time.Since(start), 300*time.Millisecond)
	})
}

// Only the primary reports the usage, so the other processes must ask it on the user's behalf.
func TestWebUI_ShowsCacheUsageOnEveryProcess(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 1, secret: true}, func(t *testing.T, c *cluster) {
		c.createMap("shop")
		user := c.addUser(wire.UserRequest{Name: "shop", Permission: "write", Map: "shop"})
		time.Sleep(userPropagationDelay)
		for _, key := range []string{redisformat.CacheKey(1), redisformat.ReservedPrefix + "db1/key/a"} {
			require.Empty(t, user.request(http.MethodPut, monitorAddress+"/v1/maps/shop/kv/"+key, "1048576").code())
		}
		time.Sleep(time.Second) // The standby reads its own replica.

		for _, addr := range c.addresses() {
			resp := user.request(http.MethodGet, addr+webui.PathData+"?map=shop", "")
			require.Regexp(t, `"caches":\[\{"database":1,"limit":1048576,"bytes":[1-9]`, string(resp.body), addr)
		}
	})
}

func TestWebUI_CountsRequestsByPath(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		primary, standby := c.roles()
		paths := func() wire.RequestPaths {
			time.Sleep(time.Second) // Wait for a heartbeat.
			v, ok := c.http.webUIStatus(monitorAddress)
			require.True(t, ok)
			return v.Nodes[slices.IndexFunc(v.Nodes, func(n webui.Node) bool { return n.Name == primary })].RequestPaths
		}
		want := paths()

		require.Empty(t, c.http.put(monitorAddress, "a", "v").code())
		want.Monitor++
		require.Equal(t, want, paths())

		require.Empty(t, c.http.put(address(standby), "a", "v").code())
		library := c.library()
		defer library.Close()
		_, err := library.Get(t.Context(), "a")
		require.NoError(t, err)
		want.Direct += 2
		require.Equal(t, want, paths())
	})
}

// A follower queries the leader on behalf of the user.
func TestWebUI_FollowerEnforcesPermissions(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 3, secret: true}, func(t *testing.T, c *cluster) {
		c.createMap("orders")
		shown := func(o wire.UserRequest) []any {
			user := c.addUser(o)
			time.Sleep(userPropagationDelay)
			var v webui.View
			require.NoError(t, json.Unmarshal(user.request(http.MethodGet, monitorAt(c.followers()[0])+webui.PathView, "").body, &v))
			require.Equal(t, c.leader(), v.Reporter)
			return []any{len(v.Maps), len(v.Nodes), v.LastHour != nil, v.CanAdminister}
		}
		require.Equal(t, []any{1, 0, false, false}, shown(wire.UserRequest{Name: "dan", Permission: "write", Map: "orders"}))
		require.Equal(t, []any{2, 2, true, false}, shown(wire.UserRequest{Name: "eve", Permission: "read"}))
		require.Equal(t, []any{2, 2, true, true}, shown(wire.UserRequest{Name: "ann", Permission: "admin"}))
	})
}

// checkWebUI checks that the leader's web UI is consistent with its status under any fault. The status may change and
// change back between the requests, so only a persistent mismatch is an error.
func (c *chaos) checkWebUI(name string, replicas int) {
	for attempt := 1; ; attempt++ {
		before := c.http.clusterAt(monitorAt(name))
		view, ok := c.http.webUIStatus(monitorAt(name))
		after := c.http.clusterAt(monitorAt(name))
		if !ok || before.Leader != name || len(before.Maps) != 1 || !reflect.DeepEqual(withoutVolatileFields(before), withoutVolatileFields(after)) {
			return
		}
		mismatch := findContradiction(view, before, replicas)
		switch {
		case mismatch == "":
			return
		case attempt == 3:
			c.fail("web UI of %s shows %q and %q, but %s: %+v", name, view.Summary, view.Problems, mismatch, before)
			return
		}
	}
}

// withoutVolatileFields returns c with its constantly changing fields cleared.
func withoutVolatileFields(c wire.Cluster) wire.Cluster {
	c.Maps, c.Nodes = slices.Clone(c.Maps), slices.Clone(c.Nodes)
	for i := range c.Maps {
		c.Maps[i].Size, c.Maps[i].Failover.Candidate = wire.MapSize{}, "" // depends on the journal positions
	}
	for i, n := range c.Nodes {
		c.Nodes[i] = wire.NodeStatus{
			Name: n.Name, State: n.State, Maintenance: n.Maintenance, Removed: n.Removed,
			Disk: protocol.Disk{Full: n.Disk.Full}, PeerStatus: n.PeerStatus, UnreachableReason: n.UnreachableReason,
		}
	}
	for i := range c.Rejected {
		c.Rejected[i].AgeMS = 0
	}
	return c
}

// findContradiction describes how the status c contradicts the view v, or returns "".
func findContradiction(v webui.View, c wire.Cluster, replicas int) string {
	m := c.Maps[0]
	shownAsDown := func(name string) bool {
		return slices.ContainsFunc(v.Problems, func(p string) bool {
			return strings.HasPrefix(p, name+" is down. ") || strings.HasPrefix(p, name+" is unresponsive") ||
				strings.HasPrefix(p, name+" is running with an empty data directory")
		})
	}
	for _, n := range c.Nodes {
		if down := n.State == protocol.StateUnreachable; down != shownAsDown(n.Name) {
			return fmt.Sprintf("%s is %s", n.Name, n.State)
		}
	}
	switch {
	case m.Serving != strings.HasPrefix(v.Summary, m.Primary+" serves map default") && v.Health != webui.Failure:
		return fmt.Sprintf("%s serves: %t", m.Primary, m.Serving)
	case m.Failover.Possible && m.Serving && v.Health != webui.Failure && strings.Contains(v.Summary, "no failover is possible"),
		!m.Failover.Possible && strings.Contains(v.Summary, " would take over"):
		return fmt.Sprintf("a failover is possible: %t", m.Failover.Possible)
	case strings.Contains(v.Summary, " would take over") && !slices.ContainsFunc(m.InSync, func(name string) bool {
		return name != m.Primary && strings.Contains(v.Summary, "If it failed now, "+name+" ")
	}):
		return "the in-sync set is " + strings.Join(m.InSync, ", ")
	case v.Health == webui.Failure && m.Serving && len(m.InSync) >= c.Settings.MinReplicas &&
		!diagnose.Check(c, time.Now()).Has(diagnose.PrimaryDiskUnwritable):
		return "requests are served"
	case v.Health != webui.Healthy && health.Diagnose(c, replicas) == "" && !needsOperator(c):
		return "the cluster is healthy"
	case v.Health == webui.Healthy && (!m.Serving || len(m.InSync) < replicas || (replicas > 1 && !m.Failover.Possible)):
		return "the cluster is unhealthy"
	}
	return ""
}

// needsOperator reports whether c has a problem that only an operator can resolve, even if the cluster is otherwise
// healthy.
func needsOperator(c wire.Cluster) bool {
	if slices.ContainsFunc(c.Monitors, func(m wire.MonitorStatus) bool { return m.StalledMS > 0 || m.DiskFault != "" }) {
		return true
	}
	return c.Settings.ReplicationFactor == 1 ||
		diagnose.Check(c, time.Now()).Has(diagnose.FailoverPaused, diagnose.MonitorListMismatch, diagnose.DiskSlow,
			diagnose.ClockSkew) ||
		len(c.Rejected) > 0 ||
		slices.ContainsFunc(c.Nodes, func(n wire.NodeStatus) bool {
			return n.Disk.Full || n.UnreachableReason != "" || isLagging(n)
		})
}

// isLagging reports whether n is an asynchronous standby whose lag the web UI reports as a problem.
func isLagging(n wire.NodeStatus) bool {
	return n.Async && slices.ContainsFunc(n.Maps, func(m wire.NodeMapStatus) bool { return m.ReplicaLagMS >= 30_000 })
}

// checkWebUIsHealthy asserts that the web UI of every process shows a healthy cluster.
func (c *chaos) checkWebUIsHealthy() {
	c.t.Helper()
	var endpoints []string
	for _, name := range c.monitorNames() {
		endpoints = append(endpoints, monitorAt(name))
	}
	for _, name := range c.nodeNames() {
		endpoints = append(endpoints, address(name))
	}
	for _, addr := range endpoints {
		view, ok := c.http.webUIStatus(addr)
		if !ok || (c.http.cluster().Settings.ReplicationFactor > 1 && (view.Health != webui.Healthy || len(view.Problems) > 0)) {
			c.fail("cluster is healthy, but web UI at %s shows %q and %q", addr, view.Summary, view.Problems)
		}
	}
}
