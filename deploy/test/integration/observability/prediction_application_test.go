package observability

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/client/operations/health"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/routing"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// pageDelay is the time from the first failed write to a page: a minute, plus the wait for the first scrape.
const pageDelay = time.Minute + scrapeInterval

// sessionApp is an application that stores sessions through a local proxy, with a Redis client that never retries.
type sessionApp struct {
	framework.LocalProxy
	conn     framework.RedisClient
	attempts int
	stored   int
}

// startApplication starts an application whose proxy logs in as root.
func startApplication(c *framework.Cluster) *sessionApp {
	root := secure.Credentials{SecretFile: c.Encryption(framework.ProxyHost).SecretFile}
	return newSessionApp(c.Clients.StartProxyAs(framework.ProxyHost, root, protocol.DefaultMapName))
}

func newSessionApp(p framework.LocalProxy) *sessionApp {
	return &sessionApp{LocalProxy: p, conn: p.Redis()}
}

// write stores a new session, and reports whether it succeeded. A command waits out an outage, so like a web application,
// it has a timeout and then reconnects.
func (a *sessionApp) write() bool { return a.writeValue(strings.Repeat("s", 100)) }

func (a *sessionApp) writeValue(value string) bool {
	a.attempts++
	_ = a.conn.Conn.SetDeadline(time.Now().Add(routing.DefaultRequestTimeout + time.Second))
	defer func() { _ = a.conn.Conn.SetDeadline(time.Time{}) }()

	start := time.Now()
	if a.conn.Do("SET", fmt.Sprint("session:", a.attempts), value) != "OK" {
		if time.Since(start) > routing.DefaultRequestTimeout {
			_ = a.conn.Conn.Close()
			a.conn = a.Redis()
		}
		return false
	}

	a.stored++
	return true
}

// keepWriting writes once per second. The caller must not write or read the counts until it has called stop.
func (a *sessionApp) keepWriting() (stop func()) {
	ctx, cancel := context.WithCancel(a.T.Context())
	var wg sync.WaitGroup
	wg.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(time.Second) {
			a.write()
		}
	})

	return func() {
		cancel()
		wg.Wait()
	}
}

// recordWrites keeps writing for pageDelay. It returns the metrics, and whether every write failed.
func (a *sessionApp) recordWrites() (s *scraper, allFailed bool) {
	s = newScraper(a.LocalProxy)
	s.scrape()

	before := a.stored
	stop := a.keepWriting()
	s.scrapeFor(pageDelay)
	stop()
	return s, a.stored == before
}

// checkServedOrReported asserts that if the application's writes keep failing, no status is healthy and an alert pages.
// The short suite does not wait that long.
func (a *sessionApp) checkServedOrReported() {
	if a.write() || !testsize.Full(a.T) {
		return
	}

	s, allFailed := a.recordWrites()
	if allFailed {
		requireUnhealthy(a.Cluster)
		s.requirePages("UnderstudyProxyFailing")
	}
}

func requireUnhealthy(c *framework.Cluster) {
	for _, p := range currentPredictions(c) {
		require.False(c.T, p.noProblems || p.health.ExitCode == health.Healthy, "writes keep failing, but %v", p)
	}
}

// requirePages asserts that the alerts are paging at the latest scrape.
func (s *scraper) requirePages(alerts ...string) {
	for _, alert := range alerts {
		s.check(fmt.Sprintf(`absent(ALERTS{alertname=%q,alertstate="firing",severity="page"})`, alert))
	}
	s.evaluateRules()
}

// evaluateRules runs the queued checks. To save time, it discards the series that no rule reads.
func (s *scraper) evaluateRules() {
	t := s.c.T
	rules := readObservabilityFile(t, "rules.yml")
	maps.DeleteFunc(s.series, func(series string, _ []string) bool {
		name, _, _ := strings.Cut(series, "{")
		return !strings.Contains(rules, name)
	})
	promtool(t, "test", "rules", s.unitTest(t))
}

// smallCluster returns the options of an encrypted cluster whose memory is quickly filled.
func smallCluster() framework.Options {
	return framework.Options{Nodes: 2, Secret: true, Node: func(_ string, o *appnode.Options) { o.AllMapsBytes = 100_000 }}
}

// fillMemoryWithOtherMap fills the memory of a [smallCluster], as another application would.
func fillMemoryWithOtherMap(c *framework.Cluster) {
	c.Admin.CreateMap("reports")
	reports := c.Clients.StartProxyOn("reporter", c.Admin.LoginFile("reports", "reports"), "reports").Redis()
	for i, size := 0, 50_000; size > 0; i++ {
		require.Less(c.T, i, 100, "the memory does not fill up")
		if reports.Do("SET", strconv.Itoa(i), strings.Repeat("x", size)) != "OK" {
			size /= 2
		}
	}
	time.Sleep(2 * time.Second) // Let every node learn the map's size.
}

// These faults fail an application's writes although every process of the cluster is running.
func TestPredictions_FailingApplicationPages(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, fault := range map[string]struct {
		inject    func(*sessionApp)
		alert     string
		inCluster bool // the cluster can see the fault
	}{
		"memory full": {
			inject: func(a *sessionApp) { fillMemoryWithOtherMap(a.Cluster) },
			alert:  "UnderstudyProxyFailing", inCluster: true,
		},
		"disks full": {
			inject: func(a *sessionApp) { everyNode(fillCopyOnWriteDisk)(a.Cluster, "") },
			alert:  "UnderstudyProxyFailing", inCluster: true,
		},
		"login rejected": {
			inject: func(a *sessionApp) { a.Admin.MustSend(http.MethodDelete, wire.PathUsers+"/shop", "") },
			alert:  "UnderstudyProxyFailing",
		},
		"proxy down": {
			inject: func(a *sessionApp) { a.Net.Crash(framework.ProxyHost) },
			alert:  "UnderstudyProxyDown",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			framework.WithCluster(t, smallCluster(), func(t *testing.T, c *framework.Cluster) {
				t.Cleanup(func() { crashAll(c) })
				app := newSessionApp(c.Clients.StartProxy(c.Admin.LoginFile("shop", ""), protocol.DefaultMapName))
				require.True(t, app.write())

				fault.inject(app)
				time.Sleep(framework.UserPropagationDelay)
				before := c.RequestStats(framework.MonitorAddress).Failed
				s, allFailed := app.recordWrites()
				require.True(t, allFailed)

				alerts := []string{fault.alert}
				if fault.inCluster {
					alerts = append(alerts, "UnderstudyCritical")
					requireUnhealthy(c)
					require.EqualValues(t, app.attempts-app.stored, c.RequestStats(framework.MonitorAddress).Failed-before, "web UI")
				}
				s.requirePages(alerts...)
			})
		})
	}
}

func TestPredictions_FailoverAndRestartDoNotPage(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		app := startApplication(c)
		s := newScraper(app.LocalProxy)
		s.scrape()
		stop := app.keepWriting()

		primary, standby := c.Roles()
		c.Nodes.PowerOff(primary)
		s.scrapeFor(scrapeInterval)
		c.Nodes.Start(primary)
		c.WaitInSync(c.Nodes.Names()...)

		c.Monitors.Stop(framework.MonitorName)
		c.Monitors.Start(framework.MonitorName)
		c.Monitors.WaitReady(framework.MonitorName)
		framework.RollingRestart(c, standby, primary)
		s.scrapeFor(alertDelay)
		stop()

		require.Equal(t, app.attempts, app.stored)
		s.check(`count_over_time(ALERTS{alertname=~"Understudy(Requests|Proxy).*"}[1h])`) // not even pending
		s.check(`count_over_time(ALERTS{alertstate="firing",severity="page"}[1h])`)
		s.evaluateRules()
	})
}
