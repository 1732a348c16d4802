package integration

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

// withClone runs scenario once a clone of the primary has been running alongside it.
func withClone(t *testing.T, monitors int, scenario func(t *testing.T, c *cluster, original, other string)) {
	withCluster(t, clusterOptions{nodes: 2, monitors: monitors, monitor: shortReplaceDelay}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		original, other := c.roles()
		c.mustPut("before", "v")
		c.startClone(original, original, otherHost)
		time.Sleep(time.Second)
		c.mustPut("after", "v")
		scenario(t, c, original, other)
	})
}

func TestClone_NeverTakesNameOfOriginal(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for name, outage := range map[string]func(c *cluster, original string){
		"crash":      (*cluster).crash,
		"power loss": (*cluster).powerOff,
		"clone restarts too": func(c *cluster, original string) {
			c.crash(original)
			c.crashExtraNode(otherHost)
			c.startExtraNode(otherHost)
		},
		"leader changes": func(c *cluster, original string) {
			leader := c.leader()
			c.crash(original)
			c.freeze(leader)
			time.Sleep(3 * time.Second)
			c.unfreeze(leader)
		},
	} {
		t.Run(name, func(t *testing.T) {
			if name != "crash" {
				testsize.FullOnly(t)
			}
			withClone(t, 3, func(t *testing.T, c *cluster, original, _ string) {
				outage(c, original)
				time.Sleep(8 * time.Second) // longer than the replacement delay
				c.start(original)
				c.waitReplicas()

				require.Equal(t, address(original), c.nodeStatus(original).Address)
				require.Equal(t, "a clone of "+original+" runs at "+address(otherHost), c.finding(diagnose.NodeRejected).Summary)
				c.verify()

				c.removeExtraNode(otherHost)
				c.eventually("the status is healthy", func() bool { return len(c.problems()) == 0 })
			})
		})
	}
}

func TestClone_IsAdmittedByOperator(t *testing.T) {
	t.Parallel()
	withClone(t, 1, func(t *testing.T, c *cluster, original, other string) {
		admit := "/v1/nodes/" + original + "/moved"
		require.Equal(t, problem.DuplicateNode, c.admin(http.MethodPost, admit, "").code(), "the original is running")

		c.crash(original)
		c.waitInSync(other)
		c.mustAdmin(http.MethodPost, admit, "")
		c.waitReplicas()
		require.Equal(t, address(otherHost), c.nodeStatus(original).Address)
		require.Zero(t, c.finding(diagnose.NodeRejected))

		c.crash(other)
		c.checkServed()
	})
}

// A clone lacks everything that the original has stored since, so it cannot stand in for the last in-sync replica.
func TestClone_CannotReplaceLastReplica(t *testing.T) {
	t.Parallel()
	withClone(t, 1, func(t *testing.T, c *cluster, original, other string) {
		c.crash(other)
		c.waitInSync(original)
		c.mustPut("last", "v")
		c.crash(original)
		time.Sleep(2 * time.Second)

		require.Equal(t, problem.WouldLoseData, c.admin(http.MethodPost, "/v1/nodes/"+original+"/moved", "").code())
		require.False(t, c.mapStatus().Serving)

		c.start(original)
		c.checkServed()
	})
}

// If the last in-sync replica is lost, its clone may be the best copy. See docs/troubleshooting.md.
func TestClone_ReplacesLostOriginalAfterMonitorRestart(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2}, func(t *testing.T, c *cluster) {
		original, other := c.roles()
		c.crash(other)
		c.waitInSync(original)
		c.mustPut("k", "v")
		c.startClone(original, original, otherHost)
		time.Sleep(time.Second)
		c.powerOff(original)

		c.crashMonitor("m1")
		c.startMonitor("m1")
		c.start(other)
		time.Sleep(5 * time.Second)
		c.mustAdmin(http.MethodPost, "/v1/nodes/"+original+"/moved", "")

		c.checkServed()
	})
}

// The clone boots first, so the original counts as the clone. Once the other is deleted, it must not be told to stop.
func TestClone_OriginalIsAdmittedAsAdvised(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.setLANLatency()
		primary, standby := c.roles()
		c.stopNode(standby)
		c.waitInSync(primary)
		c.startClone(standby, standby, otherHost)
		time.Sleep(10 * time.Second)
		c.start(standby)
		time.Sleep(5 * time.Second)
		require.Equal(t, "Stop the clone", c.finding(diagnose.NodeRejected).NextStep)

		c.removeExtraNode(otherHost)
		time.Sleep(5 * time.Second)
		require.Contains(t, c.finding(diagnose.NodeRejected).NextStep, "run understudy node admit "+standby)

		c.mustAdmin(http.MethodPost, "/v1/nodes/"+standby+"/moved", "")
		c.waitInSync(primary, standby)
		require.Zero(t, c.finding(diagnose.NodeRejected))
	})
}
