package observability

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/sys/spool"
)

//nolint:lll // Markdown paragraphs are not wrapped.
const metricsIntroduction = `# Metrics reference

<!-- Generated from the daemons' metrics by: go test ./deploy/test/integration/observability -run Reference -update -->

This page lists the Prometheus metrics that monitors and nodes serve at ~/metrics~, in addition to the standard ~go_*~ and ~process_*~ metrics. [Monitoring](../monitoring.md#metrics-and-alerts) explains how to collect them.

Some metrics are absent until they apply, such as those of hooks. Monitors and nodes share a few names, so select them by job. With several monitors, prefer the one whose ~understudy_is_leader~ is 1, because a follower's values may lag.
`

var (
	// metricFamily matches a metric in a scrape, capturing its name, help text, type and first labels.
	metricFamily = regexp.MustCompile(`(?m)^# HELP (understudy_\w+) (.*)\n# TYPE \w+ (\w+)\n\w+(\{.*\})?`)
	labelName    = regexp.MustCompile(`[{,](\w+)="`)
	// helpLiteral matches a help text in Go source.
	helpLiteral = regexp.MustCompile(`"([A-Z1][^"\n]*\.)"`)
)

func TestMetricsReference_IsCurrent(t *testing.T) {
	t.Parallel()
	// The test cache only tracks files whose paths start with the module directory.
	dir, err := os.Getwd()
	require.NoError(t, err)
	repository, want := dir+"/../../../../", metricsReference(t)

	// A scrape omits metrics that have no series yet, so check the result against the declarations.
	for _, pattern := range []string{"*/*/metrics.go", "*/*/*/metrics.go"} {
		files, err := filepath.Glob(repository + pattern)
		require.NoError(t, err)
		require.NotEmpty(t, files)
		for _, file := range files {
			if strings.HasSuffix(file, "client/proxy/metrics.go") {
				continue // The page covers monitors and nodes. docs/proxy.md lists these metrics.
			}

			source, err := os.ReadFile(file)
			require.NoError(t, err)
			for _, help := range helpLiteral.FindAllStringSubmatch(string(source), -1) {
				require.Contains(t, want, formatHelp(help[1]),
					"metricsReference produces no series for %s in %s", help[0], file)
			}
		}
	}

	name := repository + "docs/reference/metrics.md"
	if *framework.UpdateReference {
		require.NoError(t, os.WriteFile(name, []byte(want), 0o600))
	}
	text, err := os.ReadFile(name)
	require.NoError(t, err)
	require.Equal(t, want, string(text), "run: go test ./deploy/test/integration/observability -run Reference -update")
}

// metricsReference runs a cluster until every metric has a series, and renders the page from its scrapes.
func metricsReference(t *testing.T) string {
	output := spool.New(io.Discard)
	defer output.Close()
	o := framework.WithSpreadReads(framework.Options{
		Nodes: 2, Secret: true,
		Monitor: func(o *monitor.Options) { o.Hook.URL, o.Output = "http://hook:80/", output },
		Node: func(_ string, o *appnode.Options) {
			o.MaxBytes, o.Output = 64<<20, output
			o.Supervisor.BootID = "boot"
			o.InstalledProxies = func() map[proxyunit.Instance]proxyunit.Proxy {
				return map[proxyunit.Instance]proxyunit.Proxy{"shop": {Address: "127.0.0.1:1"}}
			}
			o.DialProxy = func(context.Context, string, string) (net.Conn, error) { return nil, net.ErrClosed }
		},
	})
	monitors, nodes := map[string]string{}, map[string]string{}
	framework.WithCluster(t, o, func(_ *testing.T, c *framework.Cluster) {
		c.Clients.MustPut("k", "v")
		c.Admin.Switchover()
		time.Sleep(time.Minute + time.Second) // until the first scrub
		for _, name := range c.Nodes.Names() {
			maps.Copy(nodes, metricRows(c, framework.NodeAt(name)))
		}
		c.Clients.CountReadsByNode(2)
		_, standby := c.Roles()
		c.Net.Cut(framework.MonitorName, standby)
		c.Clients.CountReadsByNode(40) // Replicas are chosen at random, and at least one read must try the standby.
		monitors = metricRows(c, framework.MonitorAddress)
	})

	common := map[string]string{}
	for name, row := range monitors {
		if nodes[name] == row {
			common[name] = row
			delete(monitors, name)
			delete(nodes, name)
		}
	}
	var page strings.Builder
	page.WriteString(strings.ReplaceAll(metricsIntroduction, "~", "`"))
	table := func(title string, rows map[string]string) {
		fmt.Fprintf(&page, "\n## %s\n\n| Metric | Type | Description |\n|---|---|---|\n", title)
		for _, name := range slices.Sorted(maps.Keys(rows)) {
			page.WriteString(rows[name])
		}
	}
	table("Common metrics", common)
	table("Monitor metrics", monitors)
	table("Node metrics", nodes)
	return page.String()
}

// metricRows scrapes the process at the given address, and returns a table row for each metric, keyed by name.
func metricRows(c *framework.Cluster, addr string) map[string]string {
	resp := c.HTTP.Send(http.MethodGet, addr+"/metrics", "")
	require.Equal(c.T, http.StatusOK, resp.Status, "%v %s", resp.Err, resp.Body)
	rows := map[string]string{}
	for _, m := range metricFamily.FindAllStringSubmatch(string(resp.Body), -1) {
		var labels []string
		for _, label := range labelName.FindAllStringSubmatch(m[4], -1) {
			if label[1] != "le" {
				labels = append(labels, label[1])
			}
		}
		name := m[1]
		if len(labels) > 0 {
			name += "{" + strings.Join(labels, ",") + "}"
		}
		rows[m[1]] = fmt.Sprintf("| `%s` | %s | %s |\n", name, m[3], formatHelp(m[2]))
	}
	return rows
}

var flagInHelp = regexp.MustCompile(`--[a-z][a-z-]*`)

func formatHelp(help string) string { return flagInHelp.ReplaceAllString(help, "`$0`") }
