package observability

import (
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// requestTotals returns the cluster's requests and failures, summed as in the dashboard and the rules.
func requestTotals(p framework.LocalProxy) (requests, failed int) {
	s := newScraper(p)
	s.scrape()

	for series, values := range s.series {
		name, labels, _ := strings.Cut(series, "{")
		n, _ := strconv.Atoi(values[0]) // The counters below are small integers.
		switch name {
		case "understudy_requests_total":
			requests += n
		case "understudy_proxy_request_duration_seconds_count":
			if strings.Contains(labels, proxiesJob) {
				requests += n
			}
		case "understudy_requests_failed_total", "understudy_proxy_requests_failed_total":
			failed += n
		}
	}
	return requests, failed
}

// On each path, one write succeeds and one exceeds the memory limit.
func TestRequestMetrics_CountEveryPathOnce(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, smallCluster(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		app := startApplication(c)
		lib := c.Clients.Library()
		defer lib.Close()

		wantRequests, wantFailed := requestTotals(app.LocalProxy)
		for path, write := range map[string]func(value string){
			"monitor": func(v string) { c.HTTP.Put(framework.MonitorAddress, "k", v) },
			"primary": func(v string) { c.HTTP.Put(framework.NodeAt(primary), "k", v) },
			"standby": func(v string) { c.HTTP.Put(framework.NodeAt(standby), "k", v) },
			"etcd": func(v string) {
				c.HTTP.Send(http.MethodPost, framework.MonitorAddress+"/v3/kv/put", `{"key":"aw==","value":"`+v+`"}`)
			},
			"library":       func(v string) { _, _ = lib.Put(t.Context(), "k", []byte(v)) },
			"proxy, HTTP":   func(v string) { app.Request(http.MethodPut, "/v1/kv/k", v) },
			"proxy, Redis":  func(v string) { app.conn.Do("SET", "k", v) },
			"proxy, script": func(v string) { app.conn.Do("EVAL", "return redis.call('SET', KEYS[1], ARGV[1])", "1", "k", v) },
			"proxy, MULTI":  func(v string) { app.conn.Pipeline([]string{"MULTI"}, []string{"SET", "k", v}, []string{"EXEC"}) },
		} {
			write("vvvv")
			write(strings.Repeat("v", 800_000))
			time.Sleep(1500 * time.Millisecond) // Let the client report its failure.
			wantRequests += 2
			wantFailed++

			requests, failed := requestTotals(app.LocalProxy)
			require.Equal(t, wantRequests, requests, path)
			require.Equal(t, wantFailed, failed, path)
		}
	})
}

// The cluster is healthy, so only the proxy can reveal that its login may not write.
func TestRequestMetrics_ProxyCountsDeniedWrites(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, smallCluster(), func(t *testing.T, c *framework.Cluster) {
		guest := c.Admin.AddUser(wire.UserRequest{Name: "guest", Permission: protocol.PermRead})
		as := secure.Credentials{User: "guest", Password: guest.Password, CAFile: c.CAFile()}
		app := newSessionApp(c.Clients.StartProxyAs(framework.ProxyHost, as, protocol.DefaultMapName))

		require.False(t, app.write())
		require.Equal(t, problem.Forbidden, app.Request(http.MethodPut, "/v1/kv/k", "v").Code())
		_, failed := requestTotals(app.LocalProxy)
		require.Equal(t, 2, failed)
	})
}

func TestRequestMetrics_IdleProxyCountsOnlyFailedProbes(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		app := startApplication(c)
		require.True(t, app.write())

		time.Sleep(pageDelay)
		requests, failed := requestTotals(app.LocalProxy)
		require.Equal(t, 1, requests)
		require.Zero(t, failed)

		// Blocked workers send nothing, so only the probes can reveal the outage.
		everyNode(func(c *framework.Cluster, name string) { c.Nodes.Crash(name) })(c, "")
		time.Sleep(alertDelay)
		requests, failed = requestTotals(app.LocalProxy)
		require.Positive(t, failed)
		require.Equal(t, 1+failed, requests)
	})
}
