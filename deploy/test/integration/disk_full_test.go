package integration

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// All disks fill up, and then the primary is killed or all nodes restart. Reads must continue, and writes must resume
// once space is freed.
func TestFullDisk_AllNodesKeepServingReads(t *testing.T) {
	t.Parallel()
	run := sampledRunner(t)
	for name, inject := range map[string]func(c *cluster){
		"the primary is killed": func(c *cluster) {
			primary, _ := c.roles()
			c.crash(primary)
			c.eventually("a new primary serves", func() bool { m := c.mapStatus(); return m.Serving && m.Primary != primary })
			c.start(primary)
		},
		"all are killed": func(c *cluster) {
			for _, name := range c.nodeNames() {
				c.crash(name)
			}
			time.Sleep(time.Second)
			for _, name := range c.nodeNames() {
				c.start(name)
			}
		},
		"all stop": func(c *cluster) {
			for _, name := range c.nodeNames() {
				c.stopNode(name)
				c.start(name)
			}
		},
	} {
		scenario := func(t *testing.T, c *cluster) {
			c.setLANLatency()
			c.mustPut("before", "v")
			c.fillDisks()
			for i := range 10 {
				c.put(c.loadTarget, fmt.Sprint("big-", i), halfSegmentValue())
			}
			inject(c)
			c.eventually("reads are still served", func() bool { return string(c.http.get(c.loadTarget, "before").body) == "v" })
			for _, name := range c.nodeNames() {
				require.True(t, c.nodes[name].running(), "%s: %v", name, c.nodes[name].err)
			}
			c.freeDisks()
			c.verify()
			c.mustPut("after", "v")
		}
		run(name, func(t *testing.T) { withCluster(t, twoNodes(), scenario) })
		run(name+", copy-on-write disks", func(t *testing.T) {
			withCluster(t, clusterOptions{nodes: 2, copyOnWrite: true}, scenario)
		})
	}
}
