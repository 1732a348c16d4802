package operations

import (
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

// switchoverDelays returns offsets that span a switchover on slow links.
func switchoverDelays() (moments []time.Duration) {
	for ms := time.Duration(2); ms < 80; ms += 13 {
		moments = append(moments, ms*time.Millisecond)
	}
	return moments
}

// A node crashes during a switchover. There must be exactly one primary, and no request may fail.
func TestSwitchover_SurvivesNodeCrash(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, victim := range []string{"app1", "app2"} {
		for _, after := range switchoverDelays() {
			run(victim+" after "+after.String(), func(t *testing.T) {
				framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
					c.Network.SetHighLatency()
					l := c.Clients.StartStrictLoad()
					time.Sleep(300 * time.Millisecond)
					done := c.Admin.SendAsync("/v1/switchover", "")
					time.Sleep(after)
					c.Nodes.Crash(victim)
					c.Eventually("a primary serves", func() bool { m := c.MapStatus(); return m.Serving && m.Primary != victim })
					require.Contains(t, []int{http.StatusOK, http.StatusConflict}, (<-done).Status, "the admin request should get a response")
					time.Sleep(300 * time.Millisecond)
					c.Nodes.Start(victim)
					c.WaitInSync(c.Nodes.Names()...)
					require.Less(t, l.StopAndVerify(), 3*time.Second, "a quiesced primary should resume after 2 s")
				})
			})
		}
	}
}

// The monitor crashes during a switchover. Clients that can reach the nodes see no errors, and there is exactly one
// primary when the monitor returns.
func TestSwitchover_SurvivesMonitorCrash(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, after := range switchoverDelays() {
		run(after.String(), func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				lib := c.Clients.Library()
				defer lib.Close()
				k := c.Clients.StartCounters(lib, 3)
				c.Network.SetHighLatency()
				l := c.Clients.StartLoad("load", 2)
				time.Sleep(time.Second)
				done := c.Admin.SendAsync("/v1/switchover", "")
				time.Sleep(after)
				c.Monitors.CrashFirst()
				<-done
				time.Sleep(3 * time.Second)
				c.Monitors.StartFirst()
				c.WaitInSync(c.Nodes.Names()...)
				time.Sleep(4 * time.Second) // Quiescing may stall the counters for 2 s, and they must exceed 100.
				l.Stop()
				k.Stop()
				require.Less(t, k.MaxLatency, 3*time.Second, "a quiesced primary should resume after 2 s")
				c.Verify()
				require.LessOrEqual(t, int(c.MapStatus().Epoch), 2)
			})
		})
	}
}

// Of two conflicting admin requests, one succeeds and the other's error describes the conflict.
func TestAdminRequest_ConflictHasOneWinner(t *testing.T) {
	t.Parallel()
	for _, test := range []struct{ name, path, one, other string }{
		{"two switchovers", "/v1/switchover", `{"to":"app2"}`, `{"to":"app3"}`},
		{"two failovers", "/v1/failover", `{"to":"app2"}`, `{"to":"app3"}`},
	} {
		t.Run(test.name, func(t *testing.T) {
			framework.WithCluster(t, framework.ThreeNodes(), func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				l := c.Clients.StartStrictLoad()
				time.Sleep(300 * time.Millisecond)
				var responses [2]framework.Response
				var wg sync.WaitGroup
				wg.Go(func() { responses[0] = c.Admin.Send(http.MethodPost, test.path, test.one) })
				wg.Go(func() { responses[1] = c.Admin.Send(http.MethodPost, test.path, test.other) })
				wg.Wait()
				winner, loser := responses[0], responses[1]
				if winner.Code() != "" {
					winner, loser = loser, winner
				}
				require.Empty(t, winner.Code(), "%s", winner.Body)
				require.Equal(t, problem.StaleVersion, loser.Code())
				require.Equal(t, http.StatusConflict, loser.Status)
				require.ErrorContains(t, loser.Failure(), "another change", "the error should name the conflict")
				c.WaitInSync(c.Nodes.Names()...)
				require.LessOrEqual(t, int(c.MapStatus().Epoch), 2, "one change at most")
				require.Less(t, l.StopAndVerify(), 250*time.Millisecond)
			})
		})
	}
}

// A standby enters maintenance as the primary dies. In either order the map must recover: through the standby if it is
// still in sync, or else through the primary when it returns.
func TestMaintenance_RacesWithPrimaryCrash(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, after := range []time.Duration{0, time.Millisecond, 10 * time.Millisecond, 30 * time.Millisecond, 60 * time.Millisecond, time.Second} {
		for _, first := range []string{"maintenance", "death"} {
			run(first+" first by "+after.String(), func(t *testing.T) {
				framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
					c.Network.SetHighLatency()
					primary, standby := c.Roles()
					l := c.Clients.StartStrictLoad()
					time.Sleep(300 * time.Millisecond)
					if first == "maintenance" {
						go c.Admin.Send(http.MethodPut, "/v1/nodes/"+standby+"/maintenance", `{"on":true}`)
						time.Sleep(after)
						c.Nodes.Crash(primary)
					} else {
						c.Nodes.Crash(primary)
						time.Sleep(after)
						c.Admin.SetMaintenance(standby, true)
					}
					time.Sleep(2 * time.Second)
					c.Nodes.Start(primary)
					c.Eventually("a primary serves", func() bool { return c.MapStatus().Serving })
					time.Sleep(time.Second)
					c.Admin.SetMaintenance(standby, false)
					c.WaitInSync(c.Nodes.Names()...)
					require.Less(t, l.StopAndVerify(), 4*time.Second, "the pause must not exceed the primary's downtime")
				})
			})
		}
	}
}
