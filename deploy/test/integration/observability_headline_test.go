package integration

import (
	"encoding/json"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/client/operations/health"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// requireStatus checks that the status of a cluster with a single fault fits the screen and matches pattern.
func requireStatus(c *cluster, pattern string) {
	c.t.Helper()
	var out strings.Builder
	require.NoError(c.t, health.WriteStatus(&out, c.http.cluster()))

	require.Regexp(c.t, "(?s)^"+pattern, out.String())
	require.LessOrEqual(c.t, strings.Count(out.String(), "\n"), statusLines, out.String())
}

func TestStatus_NamesPriorityZero(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2}, func(_ *testing.T, c *cluster) {
		c.crash("app2")
		c.opts.node = func(_ string, o *appnode.Options) { o.Priority = 0 }
		c.start("app2")
		time.Sleep(5 * time.Second)

		requireStatus(c, "DEGRADED  app2 has priority 0.*Next:    Restart app2 with a --priority above 0")
	})
}

func TestStatus_NamesSlowMonitorLink(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, roundTrip := range []time.Duration{400 * time.Millisecond, 800 * time.Millisecond} {
		t.Run(roundTrip.String(), func(t *testing.T) {
			o := withExpiry(300 * time.Millisecond)
			o.secret = true
			withCluster(t, o, func(_ *testing.T, c *cluster) {
				for _, name := range c.nodeNames() {
					c.setLink(monitorName, name, memnet.Link{Delay: roundTrip / 2})
				}
				time.Sleep(10 * time.Second)

				for range 20 {
					time.Sleep(130 * time.Millisecond)
					requireStatus(c, `\w+  the monitor's link to .* is slow.*raise heartbeat-expiry`)
				}
			})
		})
	}
}

// A node whose disk is not mounted starts with an empty directory. A forced failover would lose writes that still exist.
func TestDryRun_AdvisesMountingDisk(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2}, func(t *testing.T, c *cluster) {
		c.crash("app2")
		c.waitInSync("app1")
		c.mustPut("k", "v")
		c.crash("app1")
		c.wipe("app1")
		c.start("app1")
		c.start("app2")
		time.Sleep(5 * time.Second)

		var explanation wire.Explain
		require.NoError(t, json.Unmarshal(c.admin(http.MethodGet, "/v1/explain", "").body, &explanation))
		reason := explanation.Maps[0].Prediction.Reason
		require.Equal(t, protocol.ReasonDataMissing, reason.Code)
		require.NotContains(t, reason.WithUnsafeStep(), "--force")
		requireStatus(c, "UNAVAILABLE  "+reason.Summary+".*Next:    Mount the data disk of app1")
	})
}

func TestLog_TellsFailoverOnce(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2}, func(t *testing.T, c *cluster) {
		c.powerOff("app1")
		c.waitInSync("app2")
		time.Sleep(2 * time.Second)

		message := regexp.MustCompile(`(?:INF|WRN|ERR) ([a-z, ]+) .*component=coordinator`)
		var story []string
		for _, line := range c.logs.matching(regexp.MustCompile(`(INF|WRN|ERR) .*component=coordinator`)) {
			story = append(story, message.FindStringSubmatch(line)[1])
		}

		const retry = "heartbeat expired, retrying"
		require.Equal(t, []string{
			"node joined", "node joined", "primary elected",
			retry, retry, retry, "primary down, failing over", "failover complete",
		}, story)
		require.Len(t, c.logs.matching(regexp.MustCompile(`failing over .*rule=primary-down`)), 1)
	})
}
