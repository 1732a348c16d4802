package observability

import (
	"encoding/json"
	"net/http"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

func TestStatus_NamesPriorityZero(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2}, func(_ *testing.T, c *framework.Cluster) {
		c.Nodes.Crash("app2")
		c.Opts.Node = func(_ string, o *appnode.Options) { o.Priority = 0 }
		c.Nodes.Start("app2")
		time.Sleep(5 * time.Second)

		c.RequireStatus("DEGRADED  app2 has priority 0.*Next:    Restart app2 with a --priority above 0")
	})
}

func TestStatus_NamesSlowMonitorLink(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, roundTrip := range []time.Duration{400 * time.Millisecond, 800 * time.Millisecond} {
		t.Run(roundTrip.String(), func(t *testing.T) {
			o := framework.WithExpiry(300 * time.Millisecond)
			o.Secret = true
			framework.WithCluster(t, o, func(_ *testing.T, c *framework.Cluster) {
				for _, name := range c.Nodes.Names() {
					c.Network.SetLink(framework.MonitorName, name, memnet.Link{Delay: roundTrip / 2})
				}
				time.Sleep(10 * time.Second)

				for range 20 {
					time.Sleep(130 * time.Millisecond)
					c.RequireStatus(`\w+  the monitor's link to .* is slow.*raise heartbeat-expiry`)
				}
			})
		})
	}
}

// A node whose disk is not mounted starts with an empty directory. A forced failover would lose writes that still exist.
func TestDryRun_AdvisesMountingDisk(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2}, func(t *testing.T, c *framework.Cluster) {
		c.Nodes.Crash("app2")
		c.WaitInSync("app1")
		c.Clients.MustPut("k", "v")
		c.Nodes.Crash("app1")
		c.Nodes.Wipe("app1")
		c.Nodes.Start("app1")
		c.Nodes.Start("app2")
		time.Sleep(5 * time.Second)

		var explanation wire.Explain
		require.NoError(t, json.Unmarshal(c.Admin.Send(http.MethodGet, "/v1/explain", "").Body, &explanation))
		reason := explanation.Maps[0].Prediction.Reason
		require.Equal(t, protocol.ReasonDataMissing, reason.Code)
		require.NotContains(t, reason.WithUnsafeStep(), "--force")
		c.RequireStatus("UNAVAILABLE  " + reason.Summary + ".*Next:    Mount the data disk of app1")
	})
}

func TestLog_TellsFailoverOnce(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2}, func(t *testing.T, c *framework.Cluster) {
		c.Nodes.PowerOff("app1")
		c.WaitInSync("app2")
		time.Sleep(2 * time.Second)

		message := regexp.MustCompile(`(?:INF|WRN|ERR) ([a-z, ]+) .*component=coordinator`)
		var story []string
		for _, line := range c.Logs.Matching(regexp.MustCompile(`(INF|WRN|ERR) .*component=coordinator`)) {
			story = append(story, message.FindStringSubmatch(line)[1])
		}

		const retry = "heartbeat expired, retrying"
		require.Equal(t, []string{
			"node joined", "node joined", "primary elected",
			retry, retry, retry, "primary down, failing over", "failover complete",
		}, story)
		require.Len(t, c.Logs.Matching(regexp.MustCompile(`failing over .*rule=primary-down`)), 1)
	})
}
