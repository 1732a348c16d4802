package failover

import (
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// A second process runs on another host, on a clone of the running standby's data directory. Then the primary dies.
func TestClone_DoesNotDisturbCluster(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, renamed := range []bool{false, true} {
		run(map[bool]string{false: "same name", true: "another name"}[renamed], func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				primary, standby := c.Roles()
				name := standby
				if renamed {
					name = "app3"
				}
				l := c.Clients.StartLoad("load", 3)
				time.Sleep(300 * time.Millisecond)
				before := c.MapStatus()
				c.Nodes.StartClone(standby, name, framework.OtherHost)
				time.Sleep(2 * time.Second)
				require.Equal(t, before, c.MapStatus(), "the clone must not affect the map")
				c.Nodes.Crash(primary)
				time.Sleep(2 * time.Second)
				l.Stop()
				c.Nodes.RemoveExtra(framework.OtherHost)
				c.Revive(primary)
				c.Verify()
			})
		})
	}
}

// The standby moves to another host with its data directory. The old host later boots and its service manager starts
// the old process. Then the primary dies.
func TestNodeMove_OldHostReturns(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, standby := c.Roles()
		l := c.Clients.StartLoad("load", 3)
		time.Sleep(300 * time.Millisecond)
		c.Nodes.Stop(standby)
		c.Nodes.MoveWithClone(standby, framework.OtherHost)
		c.Nodes.Start(standby)
		c.WaitInSync(c.Nodes.Names()...)
		time.Sleep(time.Second)
		before := c.MapStatus()
		c.Nodes.StartExtra(standby)
		time.Sleep(2 * time.Second)
		require.Equal(t, before, c.MapStatus(), "the old directory must not affect the map")
		c.Nodes.Crash(primary)
		time.Sleep(2 * time.Second)
		l.Stop()
		c.Nodes.RemoveExtra(standby)
		c.Revive(primary)
		c.Verify()
	})
}

// A firewall drops all traffic to the primary's port under load. Then the primary dies.
func TestBlockedPort_FailoverUnderLoad(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.ThreeNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		primary, _ := c.Roles()
		c.LoadInterval = 100 * time.Millisecond
		l := c.Clients.StartLoad("load", 2)
		open := c.Network.ClosePort(primary)
		c.Eventually("a standby serves", func() bool { m := c.MapStatus(); return m.Primary != primary && m.Serving })
		c.Nodes.Crash(primary)
		c.Clients.MustPut("after", "v")
		l.Stop()
		open()
		c.Revive(primary)
		c.Verify()
	})
}

// The last replica moves to another host. Only an operator knows whether the old host still has it too, so promotion
// waits for an admin request or for the old host to return.
func TestNodeMove_LastReplicaRequiresAdmission(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for _, test := range []struct {
		name string
		end  func(c *framework.Cluster, last string)
	}{
		{"operator admits the node", func(c *framework.Cluster, last string) {
			c.Admin.MustSend(http.MethodPost, "/v1/nodes/"+last+"/moved", "")
		}},
		{"old host returns", func(c *framework.Cluster, last string) {
			c.Nodes.Crash(last)
			c.Nodes.MoveTo(last, last)
			c.Nodes.Start(last)
		}},
	} {
		t.Run(test.name, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				last, other := c.Roles()
				c.Nodes.Crash(other)
				c.WaitInSync(last)
				c.Clients.MustPut("alone", "v")
				c.Nodes.Crash(last)
				c.Nodes.MoveTo(last, framework.OtherHost)
				c.Nodes.Start(last)
				c.Nodes.Start(other)
				time.Sleep(3 * time.Second)
				m := c.MapStatus()
				require.False(t, m.Serving)
				require.Contains(t, m.Failover.Reason.NextStep, "understudy join")
				test.end(c, last)
				c.Verify()
			})
		})
	}
}

// The machine with the last replica is dead, so connections to it time out. Its disk is moved to another machine.
func TestNodeMove_LastReplicaFromDeadMachine(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		last, other := c.Roles()
		c.Nodes.Crash(other)
		c.WaitInSync(last)
		c.Clients.MustPut("alone", "v")
		c.Nodes.PowerOff(last)
		c.Nodes.MoveTo(last, framework.OtherHost)
		c.Nodes.Start(last)
		c.Nodes.Start(other)
		c.Eventually("the status names the remedy", func() bool {
			return strings.Contains(c.MapStatus().Failover.Reason.NextStep, "understudy join")
		})
		time.Sleep(3 * time.Second)
		require.False(t, c.MapStatus().Serving)
		c.Admin.MustSend(http.MethodPost, "/v1/nodes/"+last+"/moved", "")
		c.Verify()
	})
}

// Both nodes stop, and the standby is restored from a disk backup, at the same or a different address. The primary
// returns later.
func TestStandby_ReturnsWithOldDirectory(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for _, host := range []string{"app2", framework.OtherHost} {
		t.Run("on "+host, func(t *testing.T) {
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				primary, standby := c.Roles()
				l := c.Clients.StartLoad("load", 3)
				time.Sleep(300 * time.Millisecond)
				backup := c.Nodes.ByName[standby].Mem.Copy()
				time.Sleep(time.Second)
				l.Stop()
				time.Sleep(200 * time.Millisecond) // let a heartbeat report the latest commit
				c.Nodes.Crash(primary)
				c.Nodes.Crash(standby)
				time.Sleep(time.Second)
				c.Nodes.Restore(standby, backup)
				if host == framework.OtherHost {
					c.Nodes.MoveTo(standby, host)
				}
				c.Nodes.Start(standby)
				time.Sleep(3 * time.Second)
				c.Nodes.Start(primary)
				c.Verify()
			})
		})
	}
}

// Both nodes stop, and the standby returns with one file missing. The primary returns later.
func TestStandby_ReturnsWithMissingFile(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	var names []string
	scenario := func(lost int) func(t *testing.T, c *framework.Cluster) {
		return func(t *testing.T, c *framework.Cluster) {
			c.Network.SetLANLatency()
			primary, standby := c.Roles()
			for range 20 { // forces journal trimming
				c.Clients.MustPut("big", framework.HalfSegmentValue())
				time.Sleep(50 * time.Millisecond)
			}
			c.Clients.MustPut("last", "v")
			time.Sleep(200 * time.Millisecond) // let a heartbeat report the latest commit
			c.Nodes.Crash(primary)
			c.Nodes.Crash(standby)
			mem := c.Nodes.ByName[standby].Mem
			names = framework.ListFiles(t, mem, "/data")
			if lost < 0 {
				return
			}
			c.Logs.LogAction(standby + " loses " + names[lost])
			require.NoError(t, mem.Remove("lose", names[lost]))
			time.Sleep(time.Second)
			c.Nodes.Start(standby)
			time.Sleep(3 * time.Second)
			c.Nodes.Start(primary)
			c.CheckServed()
			c.Nodes.RestartExited()
			c.Verify()
		}
	}
	framework.WithCluster(t, framework.TwoNodes(), scenario(-1))
	require.NotEmpty(t, names)
	var segments []int
	for i, name := range names {
		if strings.Contains(name, "segment-") {
			segments = append(segments, i)
		}
	}
	for i, name := range slices.Clone(names) {
		if n := len(segments); slices.Contains(segments[1:n-3], i) {
			continue // equivalent to the first segment
		}
		kind := regexp.MustCompile("data-[0-9a-f]{32}").ReplaceAllString(name, "data-UUID")
		run(kind, func(t *testing.T) { framework.WithCluster(t, framework.TwoNodes(), scenario(i)) })
	}
}
