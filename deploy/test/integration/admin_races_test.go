package integration

import (
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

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
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, victim := range []string{"app1", "app2"} {
		for _, after := range switchoverDelays() {
			run(victim+" after "+after.String(), func(t *testing.T) {
				withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
					c.setHighLatency()
					l := c.startStrictLoad()
					time.Sleep(300 * time.Millisecond)
					done := c.adminAsync("/v1/switchover", "")
					time.Sleep(after)
					c.crash(victim)
					c.eventually("a primary serves", func() bool { m := c.mapStatus(); return m.Serving && m.Primary != victim })
					require.Contains(t, []int{http.StatusOK, http.StatusConflict}, (<-done).status, "the admin request should get a response")
					time.Sleep(300 * time.Millisecond)
					c.start(victim)
					c.waitInSync(c.nodeNames()...)
					require.Less(t, l.stopAndVerify(), 3*time.Second, "a quiesced primary should resume after 2 s")
				})
			})
		}
	}
}

// The monitor crashes during a switchover. Clients that can reach the nodes see no errors, and there is exactly one
// primary when the monitor returns.
func TestSwitchover_SurvivesMonitorCrash(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, after := range switchoverDelays() {
		run(after.String(), func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				lib := c.library()
				defer lib.Close()
				k := startCounters(c, lib, 3)
				c.setHighLatency()
				l := c.startLoad("load", 2)
				time.Sleep(time.Second)
				done := c.adminAsync("/v1/switchover", "")
				time.Sleep(after)
				c.crashFirstMonitor()
				<-done
				time.Sleep(3 * time.Second)
				c.startFirstMonitor()
				c.waitInSync(c.nodeNames()...)
				time.Sleep(4 * time.Second) // Quiescing may stall the counters for 2 s, and they must exceed 100.
				l.stop()
				k.stop()
				require.Less(t, k.maxLatency, 3*time.Second, "a quiesced primary should resume after 2 s")
				c.verify()
				require.LessOrEqual(t, int(c.mapStatus().Epoch), 2)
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
			withCluster(t, threeNodes(), func(t *testing.T, c *cluster) {
				c.setLANLatency()
				l := c.startStrictLoad()
				time.Sleep(300 * time.Millisecond)
				var responses [2]response
				var wg sync.WaitGroup
				wg.Go(func() { responses[0] = c.admin(http.MethodPost, test.path, test.one) })
				wg.Go(func() { responses[1] = c.admin(http.MethodPost, test.path, test.other) })
				wg.Wait()
				winner, loser := responses[0], responses[1]
				if winner.code() != "" {
					winner, loser = loser, winner
				}
				require.Empty(t, winner.code(), "%s", winner.body)
				require.Equal(t, problem.StaleVersion, loser.code())
				require.Equal(t, http.StatusConflict, loser.status)
				require.ErrorContains(t, loser.failure(), "another change", "the error should name the conflict")
				c.waitInSync(c.nodeNames()...)
				require.LessOrEqual(t, int(c.mapStatus().Epoch), 2, "one change at most")
				require.Less(t, l.stopAndVerify(), 250*time.Millisecond)
			})
		})
	}
}

// A standby enters maintenance as the primary dies. In either order the map must recover: through the standby if it is
// still in sync, or else through the primary when it returns.
func TestMaintenance_RacesWithPrimaryCrash(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, after := range []time.Duration{0, time.Millisecond, 10 * time.Millisecond, 30 * time.Millisecond, 60 * time.Millisecond, time.Second} {
		for _, first := range []string{"maintenance", "death"} {
			run(first+" first by "+after.String(), func(t *testing.T) {
				withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
					c.setHighLatency()
					primary, standby := c.roles()
					l := c.startStrictLoad()
					time.Sleep(300 * time.Millisecond)
					if first == "maintenance" {
						go c.admin(http.MethodPut, "/v1/nodes/"+standby+"/maintenance", `{"on":true}`)
						time.Sleep(after)
						c.crash(primary)
					} else {
						c.crash(primary)
						time.Sleep(after)
						c.setMaintenance(standby, true)
					}
					time.Sleep(2 * time.Second)
					c.start(primary)
					c.eventually("a primary serves", func() bool { return c.mapStatus().Serving })
					time.Sleep(time.Second)
					c.setMaintenance(standby, false)
					c.waitInSync(c.nodeNames()...)
					require.Less(t, l.stopAndVerify(), 4*time.Second, "the pause must not exceed the primary's downtime")
				})
			})
		}
	}
}
