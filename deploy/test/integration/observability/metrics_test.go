package observability

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/wire"
)

// These values match the example Prometheus configuration.
const (
	scrapeInterval = 15 * time.Second
	monitorsJob    = "understudy-monitors"
	nodesJob       = "understudy-nodes"
	proxiesJob     = "understudy-proxies"
)

// alertDelay is long enough for a fault to appear in several scrapes.
const alertDelay = 2 * scrapeInterval

// scraper records the metrics of all processes, as Prometheus would with the example configuration.
type scraper struct {
	c      *framework.Cluster
	proxy  framework.LocalProxy
	count  int                 // scrapes so far
	series map[string][]string // values of each series, one per scrape
	texts  map[string][]byte   // latest response from each monitor and node
	checks []ruleCheck
}

// staleSample marks a series that is absent from a scrape.
const staleSample = "stale"

func newScraper(p framework.LocalProxy) *scraper {
	return &scraper{c: p.Cluster, proxy: p, series: map[string][]string{}, texts: map[string][]byte{}}
}

// scrape records the current metrics of every process.
func (s *scraper) scrape() {
	s.count++
	for _, name := range s.c.Monitors.Names() {
		s.scrapeTarget(s.c.HTTP, monitorsJob, name, framework.MonitorAt(name))
	}
	for _, name := range s.c.Nodes.Names() {
		s.scrapeTarget(s.c.HTTP, nodesJob, name, framework.NodeAt(name))
	}
	s.scrapeTarget(s.proxy.App, proxiesJob, framework.ProxyHost, framework.ProxyHealthAddress)
	for series, values := range s.series {
		if len(values) < s.count {
			s.series[series] = append(values, staleSample)
		}
	}
}

func (s *scraper) scrapeTarget(from *framework.HTTPClient, job, instance, addr string) {
	add := func(sample string) {
		metric, value, _ := strings.CutLast(sample, " ")
		name, labels, _ := strings.Cut(strings.TrimSuffix(metric, "}"), "{")
		series := fmt.Sprintf(`%s{cluster="main",job=%q,instance=%q,%s}`, name, job, instance, labels)
		if s.series[series] == nil {
			s.series[series] = slices.Repeat([]string{staleSample}, s.count-1)
		}
		s.series[series] = append(s.series[series], value)
	}
	resp := from.SendWithin(time.Second, http.MethodGet, addr+"/metrics", "")
	if resp.Err != nil {
		add("up 0")
		return
	}
	require.Equal(s.c.T, http.StatusOK, resp.Status, "%s: %s", instance, resp.Body)
	if job != proxiesJob {
		s.texts[instance] = resp.Body
	}
	add("up 1")
	for line := range strings.Lines(string(resp.Body)) {
		if strings.HasPrefix(line, "understudy_") {
			add(strings.TrimSpace(line))
		}
	}
}

// scrapeFor scrapes periodically for d.
func (s *scraper) scrapeFor(d time.Duration) {
	for range d / scrapeInterval {
		time.Sleep(scrapeInterval)
		s.scrape()
	}
}

// expect checks that at least the given alerts are currently pending or firing.
func (s *scraper) expect(alerts ...string) {
	for _, alert := range alerts {
		s.check(`absent(ALERTS{alertname="` + alert + `"})`)
	}
}

// expectFindings checks that alert is pending or firing for each code.
func (s *scraper) expectFindings(alert string, codes ...diagnose.Code) {
	for _, code := range codes {
		s.check(fmt.Sprintf(`absent(ALERTS{alertname=%q,code=%q})`, alert, code))
	}
}

// startWorkload writes and reads through every monitor until stopWorkload is called.
func startWorkload(c *framework.Cluster) (stopWorkload func()) {
	stop, done := make(chan struct{}), sync.WaitGroup{}
	for i, name := range c.Monitors.Names() {
		done.Go(func() {
			for n := 0; ; n++ {
				c.HTTP.Put(framework.MonitorAt(name), fmt.Sprintf("w%d-%d", i, n%100), strings.Repeat("x", 4<<10))
				c.HTTP.Get(framework.MonitorAt(name), "w0-0")
				select {
				case <-stop:
					return
				case <-time.After(200 * time.Millisecond):
				}
			}
		})
	}
	return func() { close(stop); done.Wait() }
}

// recordCluster runs a cluster, first without faults and then with a sequence of them, and returns what Prometheus
// would have recorded.
func recordCluster(t *testing.T) (s *scraper) {
	o := framework.Options{
		Nodes: 3, Monitors: 3,
		Settings: func(s *protocol.Settings) { s.RequestTimeout = protocol.Duration(time.Second); s.ReplaceAfter = 0 },
		Monitor:  func(o *monitor.Options) { o.Hook.URL = "http://hook:80/" }, // nothing listens there
		Node:     func(_ string, o *appnode.Options) { o.MaxBytes = 64 << 20 },
	}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		app := startApplication(c)
		defer app.keepWriting()()
		s = newScraper(app.LocalProxy)
		defer startWorkload(c)()
		s.scrapeFor(time.Minute)
		s.watchAndRetry()
		s.scrapeFor(time.Minute)
		s.check("count_over_time(ALERTS[1h])") // without faults, no alert may even be pending
		s.injectFaults()
	})
	return s
}

// watchAndRetry exercises what startWorkload does not: a watch and a retried write.
func (s *scraper) watchAndRetry() {
	c := s.c
	var wg sync.WaitGroup
	wg.Go(func() {
		c.HTTP.SendWithin(2*scrapeInterval, http.MethodGet, framework.MonitorAddress+wire.PathWatch, "")
	})
	for range 2 {
		resp := c.HTTP.Send(http.MethodPut, framework.MonitorAddress+"/v1/kv/again", "v", "Idempotency-Key", "k")
		require.Equal(c.T, http.StatusNoContent, resp.Status, "%s", resp.Body)
	}
	s.scrapeFor(scrapeInterval)
	wg.Wait()
}

// injectFaults injects a sequence of faults and records the alerts that each must raise.
func (s *scraper) injectFaults() {
	c := s.c
	primary, standby := c.Roles()
	c.Nodes.Crash(standby)
	s.scrapeFor(alertDelay)
	s.expect("UnderstudyTargetDown")
	s.expectFindings("UnderstudyWarning", diagnose.NodeDown, diagnose.MapDegraded)
	for _, other := range c.Nodes.Names() {
		if other != primary && other != standby {
			c.Nodes.PowerOff(other)
			c.Nodes.Wipe(other)
		}
	}
	s.scrapeFor(alertDelay)
	s.expectFindings("UnderstudyAtRisk", diagnose.FailoverUnavailable)
	c.Nodes.Crash(primary)
	s.scrapeFor(2 * alertDelay)
	s.expectFindings("UnderstudyCritical", diagnose.MapUnavailable)
	s.expect("UnderstudyRequestsFailing", "UnderstudyProxyBuffering", "UnderstudyProxyFailing")
	for _, name := range c.Nodes.Names() {
		c.Nodes.Start(name)
	}
	c.WaitInSync(c.Nodes.Names()...)
	c.Monitors.Crash(c.Monitors.Leader())
	s.scrapeFor(alertDelay)
	s.expectFindings("UnderstudyWarning", diagnose.MonitorDown)
	for _, name := range c.Monitors.Names() {
		if c.Monitors.ByName[name].Running() {
			c.Monitors.Crash(name)
		}
	}
	s.scrapeFor(alertDelay)
	s.expect("UnderstudyNoLeader", "UnderstudyMonitorsUnreachable")
	for _, name := range c.Monitors.Names() {
		c.Monitors.Start(name)
	}
	c.Monitors.WaitReady(c.Monitors.Names()...)
	c.WaitInSync(c.Nodes.Names()...)
	for range 4 {
		_, to := c.Roles()
		resp := c.HTTP.Send(http.MethodPost, framework.MonitorAddress+"/v1/switchover", `{"to":"`+to+`"}`)
		require.Empty(c.T, resp.Code(), "%s", resp.Body)
		s.scrapeFor(scrapeInterval)
	}
	s.expect("UnderstudyFailoverChurn", "UnderstudyHookFailing")
	c.Admin.DeleteMap("orders") // otherwise its primary could not be removed
	_, standby = c.Roles()
	s.remove(standby)
}

// remove permanently removes a node and checks that no process still exports a series about it.
func (s *scraper) remove(name string) {
	c := s.c
	c.Nodes.Crash(name)
	resp := c.HTTP.Send(http.MethodDelete, framework.MonitorAddress+"/v1/nodes/"+name+"?force=true", "")
	require.Empty(c.T, resp.Code(), "%s", resp.Body)
	c.Eventually(name+" is unregistered", func() bool {
		return !slices.ContainsFunc(c.HTTP.Cluster().Nodes, func(n wire.NodeStatus) bool { return n.Name == name })
	})
	s.scrapeFor(alertDelay)
	for series, values := range s.series {
		if values[s.count-1] != staleSample {
			require.NotContains(c.T, strings.Replace(series, `instance="`+name+`"`, "", 1), `"`+name+`"`)
		}
	}
}
