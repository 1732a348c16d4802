package integration

import (
	"context"
	"encoding/json"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/testkit/testsize"
)

// alertWait outlasts the minute for which a state must hold, and the cluster's recovery before it.
const alertWait = 90 * time.Second

// webhook records the texts of the alerts that it accepts.
type webhook struct {
	rejectsAlerts atomic.Bool
	otherEvents   atomic.Int32

	mu    sync.Mutex
	texts []string
}

func (h *webhook) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var e struct{ Event, Text string }
	switch err := json.NewDecoder(r.Body).Decode(&e); {
	case err != nil:
		w.WriteHeader(http.StatusBadRequest)
	case e.Event != "healthy" && e.Event != "unhealthy":
		h.otherEvents.Add(1)
	case h.rejectsAlerts.Load():
		w.WriteHeader(http.StatusBadGateway)
	default:
		h.mu.Lock()
		defer h.mu.Unlock()
		h.texts = append(h.texts, e.Text)
	}
}

// collect waits for alertWait, and returns the alerts since the last call.
func (h *webhook) collect() []string {
	time.Sleep(alertWait)
	h.mu.Lock()
	defer h.mu.Unlock()

	texts := h.texts
	h.texts = nil
	return texts
}

// expect requires exactly one alert for each pattern.
func (h *webhook) expect(t *testing.T, patterns ...string) {
	t.Helper()
	texts := h.collect()
	require.Len(t, texts, len(patterns))
	for i, pattern := range patterns {
		require.Regexp(t, pattern, texts[i])
	}
}

func withWebhook(t *testing.T, o clusterOptions, scenario func(t *testing.T, c *cluster, h *webhook)) {
	t.Helper()
	testsize.FullOnly(t)
	o.monitor = func(o *monitor.Options) { o.Hook.URL = "http://hook:80/" }

	withCluster(t, o, func(t *testing.T, c *cluster) {
		h := new(webhook)
		listener, err := c.net.Host("hook").Listen(t.Context(), "hook:80")
		require.NoError(t, err)
		server := &http.Server{Handler: h, ReadHeaderTimeout: time.Minute}
		serving := startProcess(func(context.Context) error { return server.Serve(listener) })
		defer func() {
			require.NoError(t, server.Close())
			require.ErrorIs(t, serving.stop(), http.ErrServerClosed)
		}()

		scenario(t, c, h)
	})
}

func TestAlerts_ReportFullMap(t *testing.T) {
	o := clusterOptions{nodes: 2, node: func(_ string, o *appnode.Options) { o.MaxBytes = 10_000 }}
	withWebhook(t, o, func(t *testing.T, c *cluster, h *webhook) {
		for i := range 30 {
			c.http.put(monitorAddress, strings.Repeat("k", i+1), strings.Repeat("v", 4000))
			time.Sleep(3 * time.Second)
		}
		time.Sleep(time.Minute)
		h.expect(t, `unhealthy on app\d: the size limit .* Delete keys`, "healthy again.* MEMORY_FULL")
	})
}

func TestAlerts_SurviveMonitorRestart(t *testing.T) {
	withWebhook(t, twoNodes(), func(t *testing.T, c *cluster, h *webhook) {
		_, standby := c.roles()
		c.crash(standby)
		h.expect(t, standby+" is down.* Start "+standby)

		c.crashFirstMonitor()
		c.startFirstMonitor()
		h.expect(t)

		c.crashFirstMonitor()
		c.startFirstMonitor()
		c.start(standby)
		h.expect(t, "healthy again")
	})
}

func TestAlerts_SurviveLeaderChange(t *testing.T) {
	withWebhook(t, twoMachines(), func(t *testing.T, c *cluster, h *webhook) {
		c.partitionFromBucket(bothMachines()...)
		time.Sleep(time.Minute)
		h.expect(t, "cannot use the bucket")

		c.healBucket()
		c.waitWitnessHealthy()
		leader := c.leader()
		c.rebootMachine(machineHosting(leader), 5*time.Second)
		h.expect(t, "healthy again")
		require.NotEqual(t, leader, c.leader())

		for _, m := range bothMachines() {
			c.rebootMachine(m, 30*time.Second)
			c.waitWitnessHealthy()
			time.Sleep(5 * time.Second)
		}
		h.expect(t)
	})
}

func TestAlerts_ComeFromBothSidesOfPartition(t *testing.T) {
	withWebhook(t, twoMachines(), func(t *testing.T, c *cluster, h *webhook) {
		c.partitionMachines()
		h.expect(t, "unhealthy", "unhealthy")
		c.healMachines()
		h.expect(t, "healthy again")
	})
}

func TestAlerts_AreRetriedWithoutDelayingEvents(t *testing.T) {
	withWebhook(t, twoNodes(), func(t *testing.T, c *cluster, h *webhook) {
		h.rejectsAlerts.Store(true)
		c.pauseFailover(true)
		time.Sleep(5 * time.Minute)

		c.switchover()
		time.Sleep(3 * time.Second)
		require.EqualValues(t, 1, h.otherEvents.Load())

		h.rejectsAlerts.Store(false)
		h.expect(t, "failover is paused")
	})
}

func TestAlerts_DampenFlappingLink(t *testing.T) {
	withWebhook(t, twoMachines(), func(t *testing.T, c *cluster, h *webhook) {
		for range 60 {
			c.partitionMachines()
			time.Sleep(4 * time.Second)
			c.healMachines()
			time.Sleep(6 * time.Second)
		}

		texts := h.collect()
		require.Contains(t, []int{2, 3, 4}, len(texts), texts)
		require.Contains(t, texts[len(texts)-1], "healthy again")
	})
}
