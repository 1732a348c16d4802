package cli

import (
	"io"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/health"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// healthyCluster returns a status with two maps, each with primary app1 and standby app2. app3 is a spare.
func healthyCluster() wire.Cluster {
	c := wire.Cluster{
		Cluster: "c1", Leader: "m1", Settings: protocol.DefaultSettings(),
		Monitors: []wire.MonitorStatus{{Name: "m1", Reachable: true}},
		Nodes: []wire.NodeStatus{
			{Name: "app1", State: protocol.StatePrimary},
			{Name: "app2", State: protocol.StateStandby},
			{Name: "app3", State: protocol.StateSpare},
		},
	}
	for id, name := range []string{"default", "orders"} {
		c.Maps = append(c.Maps, wire.MapStatus{
			Map: protocol.MapID(id), Name: name, Primary: "app1", Serving: true, InSync: []string{"app1", "app2"},
			Failover: wire.FailoverStatus{Possible: true, Candidate: "app2"},
		})
	}
	return c
}

// failCheck makes the health check at path respond with status 503.
func (f *fakeMonitor) failCheck(path, body string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.handlers["GET "+path] = func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusServiceUnavailable)
		_, _ = io.WriteString(w, body)
	}
}

func TestHealth_ReportsCodeAndSummary(t *testing.T) {
	expired := &wire.Encryption{Expires: time.Unix(1, 0)}
	failRead := func(f *fakeMonitor) { f.failCheck("/health", `{"health":"false","reason":"no route"}`) }
	atApp3 := func(f *fakeMonitor) { f.on("GET /readyz", `{"name":"app3"}`) }
	fullDisk := func(c *wire.Cluster) { c.Nodes[2].Disk.Full = true }
	noRegistry := func(c *wire.Cluster) { c.Maps, c.Nodes = nil, nil }
	newMonitor := func(c *wire.Cluster) { // Its default map has never had a primary.
		c.Maps, c.Nodes = []wire.MapStatus{{Name: "default"}}, nil
		c.Rejected = []wire.NodeEvidence{{Name: "app1", Cluster: "lost", Maps: []protocol.MapReport{{Epoch: 3}}}}
	}
	for name, test := range map[string]struct {
		status   func(*wire.Cluster)
		checks   func(*fakeMonitor)
		code     int
		wantText string
	}{
		"healthy":                    {nil, nil, 0, "healthy: app1 serves all maps."},
		"healthy, via a node":        {nil, atApp3, 0, "healthy: "},
		"another node has a problem": {fullDisk, nil, 0, "\n- app3 has a full disk"},
		"this node has a problem":    {fullDisk, atApp3, 1, "app3 is not ready: app3 has a full disk"},
		"this node is not ready": {
			nil, func(f *fakeMonitor) { f.failCheck("/readyz", `{"name":"app3","reason":"it copies"}`) },
			1, "app3 is not ready: it copies",
		},
		"this monitor is not ready": {
			nil, func(f *fakeMonitor) { f.failCheck("/readyz", `{"reason":"it has no vote yet"}`) },
			1, "the monitor is not ready: it has no vote yet\n",
		},
		"no failover of one map": {
			func(c *wire.Cluster) { c.Maps[1].Failover = wire.FailoverStatus{} }, nil, 1, "no failover is possible for 1",
		},
		"no monitor": {
			func(c *wire.Cluster) {
				c.SourceNode, c.Maps[0].Failover, c.Maps[1].Failover = "app3", wire.FailoverStatus{}, wire.FailoverStatus{}
			}, atApp3, 1, "at risk: app3 cannot reach any monitor",
		},
		"a restore has just created a map": {
			func(c *wire.Cluster) { c.Maps[1] = wire.MapStatus{Map: 1, Name: "orders", Hidden: true} },
			nil, 1, "no failover is possible",
		},
		"new monitor, via a node":     {newMonitor, atApp3, 1, "a read succeeded, but the status reports: This monitor is new"},
		"new monitor, directly":       {newMonitor, failRead, 3, "unavailable: This monitor is new"},
		"the registry is lost":        {noRegistry, nil, 1, "a read succeeded, but"},
		"no node has joined":          {noRegistry, failRead, 3, "unavailable: No node has joined yet"},
		"the primary is unresponsive": {func(c *wire.Cluster) { c.Maps[0].Serving = false }, nil, 1, "a read succeeded, but"},
		"one map is not served":       {func(c *wire.Cluster) { c.Maps[1].Serving = false }, nil, 3, "1 of 2 maps has no serving primary"},
		"writes are rejected":         {func(c *wire.Cluster) { c.Settings.MinReplicas = 3 }, nil, 3, "reject writes"},
		"reads fail":                  {nil, failRead, 3, "failed: no route"},

		"the primary's disk is full": {
			func(c *wire.Cluster) { c.Nodes[0].Disk.Full = true }, nil, 3, "app1 cannot store writes",
		},
		"the primary's disk has failed": {
			func(c *wire.Cluster) { c.Nodes[0].Disk.Failure = "read-only" }, nil, 3, "unavailable: app1 has a failed disk",
		},
		"one certificate expired": {
			func(c *wire.Cluster) { c.Nodes[1].Encryption = expired }, nil, 1, "--tls-cert of app2 expired on",
		},
		"all certificates expired": {
			func(c *wire.Cluster) {
				c.Monitors[0].Encryption = expired
				for i := range c.Nodes {
					c.Nodes[i].Encryption = expired
				}
			}, nil, 3, "every process has expired",
		},
	} {
		t.Run(name, func(t *testing.T) {
			f, c := newFakeMonitor(t), healthyCluster()
			f.on("GET /health", `{"health":"true"}`)
			f.on("GET /readyz", `{"ready":true}`)
			if test.status != nil {
				test.status(&c)
			}
			if test.checks != nil {
				test.checks(f)
			}
			f.on("GET /v1/status", c)
			got := f.run(t, "health", "--timeout", "1m")
			require.Equal(t, result{test.code, got.stdout, ""}, got)
			require.Contains(t, got.stdout, test.wantText)
		})
	}
}

// Scripts interpret exit code 1 as "still serving".
func TestHealth_MapsErrorsToUnavailable(t *testing.T) {
	f := newFakeMonitor(t)
	f.on("GET /v1/status", `["another program"]`)
	require.Equal(t, problem.ExitUnavailable, f.run(t, "health").code)
	require.Equal(t, problem.ExitUnavailable, f.run(t, "health", "--secret-file", filepath.Join(t.TempDir(), "none")).code)
	require.Equal(t, problem.ExitFailed, f.run(t, "status").code)
}

// Each request waits one second per powered-off machine. These delays must not add up to the timeout.
func TestHealth_ToleratesUnresponsiveAddresses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, c := &fakeMonitor{handlers: map[string]http.HandlerFunc{}}, healthyCluster()
		c.Leader, c.Maps[0].Failover, c.Maps[1].Failover = "", wire.FailoverStatus{}, wire.FailoverStatus{}
		f.on("GET /v1/status", c)
		f.on("GET /health", `{"health":"true"}`)
		f.on("GET /readyz", `{"ready":true}`)
		var stdout strings.Builder
		s := framework.Session{
			Stdout:   &stdout,
			Timeout:  framework.DefaultTimeout,
			Monitors: inMemoryClient(t, f, framework.DefaultTimeout, func(string) {}, "m2:8080", "m3:8080"),
		}
		args, err := parseLine("health")
		require.NoError(t, err)

		err = args.Command.Run(t.Context(), s)
		require.Equal(t, health.AtRisk, args.Spec.ExitCode(err), err)
		require.Contains(t, stdout.String(), "at risk: app1 serves all maps")
	})
}
