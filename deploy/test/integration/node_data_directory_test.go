package integration

import (
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// otherHost is the host to which tests move data directories and monitors.
const otherHost = "elsewhere"

// A second process runs on another host, on a clone of the running standby's data directory. Then the primary dies.
func TestClone_DoesNotDisturbCluster(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, renamed := range []bool{false, true} {
		run(map[bool]string{false: "same name", true: "another name"}[renamed], func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				c.setLANLatency()
				primary, standby := c.roles()
				name := standby
				if renamed {
					name = "app3"
				}
				l := c.startLoad("load", 3)
				time.Sleep(300 * time.Millisecond)
				before := c.mapStatus()
				c.startClone(standby, name, otherHost)
				time.Sleep(2 * time.Second)
				require.Equal(t, before, c.mapStatus(), "the clone must not affect the map")
				c.crash(primary)
				time.Sleep(2 * time.Second)
				l.stop()
				c.removeExtraNode(otherHost)
				c.revive(primary)
				c.verify()
			})
		})
	}
}

// The standby moves to another host with its data directory. The old host later boots and its service manager starts
// the old process. Then the primary dies.
func TestNodeMove_OldHostReturns(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, standby := c.roles()
		l := c.startLoad("load", 3)
		time.Sleep(300 * time.Millisecond)
		c.stopNode(standby)
		c.moveWithClone(standby, otherHost)
		c.start(standby)
		c.waitInSync(c.nodeNames()...)
		time.Sleep(time.Second)
		before := c.mapStatus()
		c.startExtraNode(standby)
		time.Sleep(2 * time.Second)
		require.Equal(t, before, c.mapStatus(), "the old directory must not affect the map")
		c.crash(primary)
		time.Sleep(2 * time.Second)
		l.stop()
		c.removeExtraNode(standby)
		c.revive(primary)
		c.verify()
	})
}

// A firewall drops all traffic to the primary's port under load. Then the primary dies.
func TestBlockedPort_FailoverUnderLoad(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, threeNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, _ := c.roles()
		c.loadInterval = 100 * time.Millisecond
		l := c.startLoad("load", 2)
		open := c.closePort(primary)
		c.eventually("a standby serves", func() bool { m := c.mapStatus(); return m.Primary != primary && m.Serving })
		c.crash(primary)
		c.mustPut("after", "v")
		l.stop()
		open()
		c.revive(primary)
		c.verify()
	})
}

// The last replica moves to another host. Only an operator knows whether the old host still has it too, so promotion
// waits for an admin request or for the old host to return.
func TestNodeMove_LastReplicaRequiresAdmission(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for _, test := range []struct {
		name string
		end  func(c *cluster, last string)
	}{
		{"operator admits the node", func(c *cluster, last string) {
			c.mustAdmin(http.MethodPost, "/v1/nodes/"+last+"/moved", "")
		}},
		{"old host returns", func(c *cluster, last string) {
			c.crash(last)
			c.moveTo(last, last)
			c.start(last)
		}},
	} {
		t.Run(test.name, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				last, other := c.roles()
				c.crash(other)
				c.waitInSync(last)
				c.mustPut("alone", "v")
				c.crash(last)
				c.moveTo(last, otherHost)
				c.start(last)
				c.start(other)
				time.Sleep(3 * time.Second)
				m := c.mapStatus()
				require.False(t, m.Serving)
				require.Contains(t, m.Failover.Reason.NextStep, "understudy join")
				test.end(c, last)
				c.verify()
			})
		})
	}
}

// The machine with the last replica is dead, so connections to it time out. Its disk is moved to another machine.
func TestNodeMove_LastReplicaFromDeadMachine(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		last, other := c.roles()
		c.crash(other)
		c.waitInSync(last)
		c.mustPut("alone", "v")
		c.powerOff(last)
		c.moveTo(last, otherHost)
		c.start(last)
		c.start(other)
		c.eventually("the status names the remedy", func() bool {
			return strings.Contains(c.mapStatus().Failover.Reason.NextStep, "understudy join")
		})
		time.Sleep(3 * time.Second)
		require.False(t, c.mapStatus().Serving)
		c.mustAdmin(http.MethodPost, "/v1/nodes/"+last+"/moved", "")
		c.verify()
	})
}

// Both nodes stop, and the standby is restored from a disk backup, at the same or a different address. The primary
// returns later.
func TestStandby_ReturnsWithOldDirectory(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for _, host := range []string{"app2", otherHost} {
		t.Run("on "+host, func(t *testing.T) {
			withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
				c.setLANLatency()
				primary, standby := c.roles()
				l := c.startLoad("load", 3)
				time.Sleep(300 * time.Millisecond)
				backup := c.nodes[standby].mem.Copy()
				time.Sleep(time.Second)
				l.stop()
				time.Sleep(200 * time.Millisecond) // let a heartbeat report the latest commit
				c.crash(primary)
				c.crash(standby)
				time.Sleep(time.Second)
				c.restore(standby, backup)
				if host == otherHost {
					c.moveTo(standby, host)
				}
				c.start(standby)
				time.Sleep(3 * time.Second)
				c.start(primary)
				c.verify()
			})
		})
	}
}

// Both nodes stop, and the standby returns with one file missing. The primary returns later.
func TestStandby_ReturnsWithMissingFile(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := sampledRunner(t)
	var names []string
	scenario := func(lost int) func(t *testing.T, c *cluster) {
		return func(t *testing.T, c *cluster) {
			c.setLANLatency()
			primary, standby := c.roles()
			for range 20 { // forces journal trimming
				c.mustPut("big", halfSegmentValue())
				time.Sleep(50 * time.Millisecond)
			}
			c.mustPut("last", "v")
			time.Sleep(200 * time.Millisecond) // let a heartbeat report the latest commit
			c.crash(primary)
			c.crash(standby)
			mem := c.nodes[standby].mem
			names = listFiles(t, mem, "/data")
			if lost < 0 {
				return
			}
			c.logs.logAction(standby + " loses " + names[lost])
			require.NoError(t, mem.Remove("lose", names[lost]))
			time.Sleep(time.Second)
			c.start(standby)
			time.Sleep(3 * time.Second)
			c.start(primary)
			c.checkServed()
			c.restartExited()
			c.verify()
		}
	}
	withCluster(t, twoNodes(), scenario(-1))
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
		run(kind, func(t *testing.T) { withCluster(t, twoNodes(), scenario(i)) })
	}
}
