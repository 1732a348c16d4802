package integration

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/routing"
)

// All disks fill up, and then the primary is killed or all nodes restart. Reads must continue, and writes must resume
// once space is freed.
func TestFullDisk_AllNodesKeepServingReads(t *testing.T) {
	skipInShortSuite(t)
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

// Snapshots include the history, so they are large even for a small map. Obsolete journal segments must not take the
// space that the next snapshot needs.
func TestSmallVolume_SurvivesOverwrites(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const history = 4 << 20
	o := clusterOptions{nodes: 2, node: func(_ string, o *appnode.Options) { o.HistoryBytes = history }}
	withCluster(t, o, func(t *testing.T, c *cluster) {
		for _, n := range c.nodes {
			n.mem.SetCapacity(n.mem.Used() + 4*history) // as docs/guarantees.md requires
		}

		value := strings.Repeat("x", 100_000)
		for i := range 300 {
			c.eventually("the write succeeds", func() bool { return c.http.put(monitorAddress, fmt.Sprint(i%2), value).code() == "" })
			time.Sleep(190 * time.Millisecond) // At this pace, trimming after the snapshot would fill the volume.
		}
		c.waitReplicas()
	})
}

func TestFullDisk_FailoverFailsNoRedisCommand(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for _, tt := range []struct{ command, reply string }{
		{"INCR visits", "1"},
		{"RPUSH jobs a", "1"},
		{"SET expired v", "OK"},
	} {
		t.Run(tt.command, func(t *testing.T) {
			withCluster(t, clusterOptions{nodes: 2, secret: true, copyOnWrite: true}, func(t *testing.T, c *cluster) {
				c.createMap("shop")
				client := c.startProxy(c.loginFile("shop", "shop"), "shop").redis()
				primary, _ := c.roles()
				require.Equal(t, "OK", client.do("SET", "expired", "v", "PX", "20"))

				c.nodes[primary].mem.SetCapacity(1)
				time.Sleep(30 * time.Millisecond)
				require.Equal(t, tt.reply, client.do(strings.Fields(tt.command)...))
				require.NotEqual(t, primary, c.allMaps()["shop"].Primary)
			})
		})
	}
}

func TestFullDisk_WaitingWriteDelaysNoRedisRead(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true, copyOnWrite: true}, func(t *testing.T, c *cluster) {
		p := c.startProxies(0)[0]
		writer, reader := p.redis(), p.redis()
		require.Equal(t, "1", writer.do("RPUSH", "jobs", "a"))
		c.pauseFailover(true)
		for _, n := range c.nodes {
			n.mem.SetCapacity(1)
		}

		start := time.Now()
		writer.send([]string{"RPUSH", "jobs", "b"})
		time.Sleep(100 * time.Millisecond)
		require.Equal(t, "1", reader.do("LLEN", "jobs"))
		require.Equal(t, "nil", reader.do("GET", "missing"))
		require.Less(t, time.Since(start), 200*time.Millisecond)

		require.Contains(t, writer.read(), "-UNAVAILABLE")
		require.Contains(t, writer.do("SET", "k", "v"), "-UNAVAILABLE")
		require.InDelta(t, routing.FullDiskWindow, time.Since(start), float64(200*time.Millisecond))
	})
}
