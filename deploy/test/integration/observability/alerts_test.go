package observability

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
	"understudy.example/client/operations/health"
	"understudy.example/deploy/test/integration/framework"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/testsize"
)

// alertWait outlasts the minute for which a state must hold, and the cluster's recovery before it.
const alertWait = 90 * time.Second

// webhook records the texts of the alerts that it accepts.
type webhook struct {
	rejectsAlerts atomic.Bool
	otherEvents   atomic.Int32

	mu     sync.Mutex
	texts  []string
	events []hookEvent // of all kinds
}

type hookEvent struct {
	Event, Map, Text string
	Maps             []string
}

func (h *webhook) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var e hookEvent
	err := json.NewDecoder(r.Body).Decode(&e)

	h.mu.Lock()
	defer h.mu.Unlock()
	h.events = append(h.events, e)

	switch {
	case err != nil:
		w.WriteHeader(http.StatusBadRequest)
	case e.Event != "healthy" && e.Event != "unhealthy":
		h.otherEvents.Add(1)
	case h.rejectsAlerts.Load():
		w.WriteHeader(http.StatusBadGateway)
	default:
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

func withWebhook(t *testing.T, o framework.Options, scenario func(t *testing.T, c *framework.Cluster, h *webhook)) {
	t.Helper()
	testsize.FullOnly(t)
	o.Monitor = func(o *monitor.Options) { o.Hook.URL = "http://hook:80/" }

	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		h := new(webhook)
		listener, err := c.Net.Host("hook").Listen(t.Context(), "hook:80")
		require.NoError(t, err)
		server := &http.Server{Handler: h, ReadHeaderTimeout: time.Minute}
		serving := framework.StartProcess(func(context.Context) error { return server.Serve(listener) })
		defer func() {
			require.NoError(t, server.Close())
			require.ErrorIs(t, serving.Stop(), http.ErrServerClosed)
		}()

		scenario(t, c, h)
	})
}

// takeEvents returns all events since the last call.
func (h *webhook) takeEvents() []hookEvent {
	h.mu.Lock()
	defer h.mu.Unlock()

	events := h.events
	h.events = nil
	return events
}

func TestAlerts_TellOneStory(t *testing.T) {
	t.Parallel()
	const rebootTime = 45 * time.Second

	for name, incident := range map[string]struct {
		happen func(c *framework.Cluster, primary, standby string)
		events string // a pattern
	}{
		"standby reboots": {func(c *framework.Cluster, _, standby string) { reboot(c, standby, rebootTime) }, ""},
		"primary reboots": {func(c *framework.Cluster, primary, _ string) { reboot(c, primary, rebootTime) }, "(switchover|failover)?"},
		"primary is off": {
			func(c *framework.Cluster, primary, _ string) { powerCycle(c, primary, 100*time.Second) }, "failover unhealthy healthy",
		},
		"store fills": {fillAndAddMemory, "unhealthy switchover healthy"},
	} {
		for layout, o := range installations() {
			t.Run(name+"/"+layout, func(t *testing.T) {
				t.Parallel()
				o.Node = limitMemory
				withWebhook(t, o, func(t *testing.T, c *framework.Cluster, h *webhook) {
					for _, application := range []string{"shop", "blog", "mail"} {
						c.Admin.CreateMap(application)
					}
					c.AwaitNoProblem()
					time.Sleep(framework.SettleDelay)
					h.takeEvents()

					primary, standby := c.Roles()
					incident.happen(c, primary, standby)
					time.Sleep(alertWait)

					var kinds []string
					for _, e := range h.takeEvents() {
						t.Log(e.Text)
						kinds = append(kinds, e.Event)
						require.Less(t, len(e.Text), 500)
						if e.Map != "" {
							require.Equal(t, "default", e.Map)
							require.Equal(t, []string{"default", "blog", "mail", "shop"}, e.Maps)
						}
					}
					require.Regexp(t, "^"+incident.events+"$", strings.Join(kinds, " "))
				})
			})
		}
	}
}

// fillAndAddMemory keeps writing to a full store until its alert has arrived, and then restarts both nodes with more memory.
func fillAndAddMemory(c *framework.Cluster, primary, standby string) {
	fillMemory(c)
	for range 8 {
		time.Sleep(10 * time.Second)
		fillMemory(c)
	}
	addMemory(c, standby, primary)
}

func TestAlerts_ReportFullMap(t *testing.T) {
	o := framework.Options{Nodes: 2, Node: func(_ string, o *appnode.Options) { o.MaxBytes = 10_000 }}
	withWebhook(t, o, func(t *testing.T, c *framework.Cluster, h *webhook) {
		for i := range 30 {
			c.HTTP.Put(framework.MonitorAddress, strings.Repeat("k", i+1), strings.Repeat("v", 4000))
			time.Sleep(3 * time.Second)
		}
		time.Sleep(time.Minute)
		h.expect(t, "unhealthy: the size limit .* higher --max-bytes", "healthy again.* MEMORY_FULL")
	})
}

func TestAlerts_SurviveMonitorRestart(t *testing.T) {
	withWebhook(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster, h *webhook) {
		_, standby := c.Roles()
		c.Nodes.Crash(standby)
		h.expect(t, standby+" is down.* Start "+standby)

		c.Monitors.CrashFirst()
		c.Monitors.StartFirst()
		h.expect(t)

		c.Monitors.CrashFirst()
		c.Monitors.StartFirst()
		c.Nodes.Start(standby)
		h.expect(t, "healthy again")
	})
}

func TestAlerts_SurviveLeaderChange(t *testing.T) {
	withWebhook(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster, h *webhook) {
		c.Machines.PartitionFromBucket(framework.BothMachines()...)
		time.Sleep(time.Minute)
		h.expect(t, "cannot use the bucket")

		c.Machines.HealBucket()
		c.Machines.WaitWitnessHealthy()
		leader := c.Monitors.Leader()
		c.Machines.Reboot(framework.MachineHosting(leader), 5*time.Second)
		h.expect(t, "healthy again")
		require.NotEqual(t, leader, c.Monitors.Leader())

		for _, m := range framework.BothMachines() {
			c.Machines.Reboot(m, 30*time.Second)
			c.Machines.WaitWitnessHealthy()
			time.Sleep(5 * time.Second)
		}
		h.expect(t)
	})
}

// The leader has no hook, as after its machine was replaced. The other monitor must report that, and its cure.
func TestAlerts_ComeFromFollowerIfLeaderHasNoHook(t *testing.T) {
	withWebhook(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster, h *webhook) {
		restart := func(name string) {
			c.Monitors.Stop(name)
			c.Monitors.Start(name)
			c.Machines.WaitWitnessHealthy()
			time.Sleep(framework.SettleDelay)
		}
		withHook := c.Opts.Monitor
		replaced := c.Monitors.Followers()[0]
		c.Opts.Monitor = nil
		restart(replaced)
		c.Opts.Monitor = withHook
		restart(c.Monitors.Leader())
		require.Equal(t, replaced, c.Monitors.Leader())
		h.expect(t, "monitor "+replaced+" .* has no hook.* Copy the hook's lines")

		_, standby := c.Roles()
		c.Nodes.Crash(standby)
		h.expect(t, "unhealthy: "+standby+" is down.*/docs/disaster-recovery.md.*NODE_DOWN.* /usr/share/understudy/docs/troubleshooting.md$")

		c.Nodes.Start(standby)
		restart(replaced)
		h.expect(t, "healthy again")
	})
}

func TestAlerts_ComeFromBothSidesOfPartition(t *testing.T) {
	withWebhook(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster, h *webhook) {
		c.Machines.Partition()
		h.expect(t, "unhealthy", "unhealthy")
		c.Machines.Heal()
		h.expect(t, "healthy again")
	})
}

func TestAlerts_AreRetriedWithoutDelayingEvents(t *testing.T) {
	withWebhook(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster, h *webhook) {
		h.rejectsAlerts.Store(true)
		c.Admin.PauseFailover(true)
		time.Sleep(5 * time.Minute)

		c.Admin.Switchover()
		time.Sleep(3 * time.Second)
		require.EqualValues(t, 1, h.otherEvents.Load())

		h.rejectsAlerts.Store(false)
		h.expect(t, "failover is paused")
	})
}

func TestAlerts_DampenFlappingLink(t *testing.T) {
	withWebhook(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster, h *webhook) {
		for range 60 {
			c.Machines.Partition()
			time.Sleep(4 * time.Second)
			c.Machines.Heal()
			time.Sleep(6 * time.Second)
		}
		c.WaitHealthy() // The primary keeps a flapping standby out of the in-sync set for up to a minute.

		texts := h.collect()
		require.Contains(t, []int{2, 3, 4}, len(texts), texts)
		require.Contains(t, texts[len(texts)-1], "healthy again")
	})
}

func TestAlerts_AllowMaintenance(t *testing.T) {
	t.Parallel()
	withWebhook(t, installations()["bucket"], func(t *testing.T, c *framework.Cluster, h *webhook) {
		primary, standby := c.Roles()
		machine := framework.MachineHosting(standby)
		c.Admin.SetMaintenance(standby, true)
		h.expect(t)
		c.Machines.ShutDown(machine)
		h.expect(t)

		status := c.HTTP.ClusterAt(framework.MonitorAt(machine.Other().Monitor))
		report := health.Assess(status, health.Process{Name: primary}, nil)
		require.Equal(t, health.AtRisk, report.ExitCode)
		require.Equal(t, health.Healthy, report.AllowMaintenance().ExitCode)
		require.Empty(t, diagnose.Check(status, time.Now().Add(diagnose.MaintenanceTime-time.Hour)).Faults().Unannounced())
		require.NotEmpty(t, diagnose.Check(status, time.Now().Add(diagnose.MaintenanceTime)).Faults().Unannounced())

		c.Nodes.Crash(primary)
		h.expect(t, "unhealthy: ")
		c.Nodes.Start(primary)
		h.expect(t) // The maintenance has not ended.
		c.Machines.Start(machine)
		time.Sleep(10 * time.Second)
		c.Admin.SetMaintenance(standby, false)
		h.expect(t, "healthy again")
	})
}
