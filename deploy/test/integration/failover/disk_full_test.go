package failover

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/routing"
)

// All disks fill up, and then the primary is killed or all nodes restart. Reads must continue, and writes must resume
// once space is freed.
func TestFullDisk_AllNodesKeepServingReads(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for name, inject := range map[string]func(c *framework.Cluster){
		"the primary is killed": func(c *framework.Cluster) {
			primary, _ := c.Roles()
			c.Nodes.Crash(primary)
			c.Eventually("a new primary serves", func() bool { m := c.MapStatus(); return m.Serving && m.Primary != primary })
			c.Nodes.Start(primary)
		},
		"all are killed": func(c *framework.Cluster) {
			for _, name := range c.Nodes.Names() {
				c.Nodes.Crash(name)
			}
			time.Sleep(time.Second)
			for _, name := range c.Nodes.Names() {
				c.Nodes.Start(name)
			}
		},
		"all stop": func(c *framework.Cluster) {
			for _, name := range c.Nodes.Names() {
				c.Nodes.Stop(name)
				c.Nodes.Start(name)
			}
		},
	} {
		scenario := func(t *testing.T, c *framework.Cluster) {
			c.Network.SetLANLatency()
			c.Clients.MustPut("before", "v")
			c.Disks.FillAll()
			for i := range 10 {
				c.Clients.Put(c.LoadTarget, fmt.Sprint("big-", i), framework.HalfSegmentValue())
			}
			inject(c)
			c.Eventually("reads are still served", func() bool { return string(c.HTTP.Get(c.LoadTarget, "before").Body) == "v" })
			for _, name := range c.Nodes.Names() {
				require.True(t, c.Nodes.ByName[name].Running(), "%s: %v", name, c.Nodes.ByName[name].Err)
			}
			c.Disks.FreeAll()
			c.Verify()
			c.Clients.MustPut("after", "v")
		}
		run(name, func(t *testing.T) { framework.WithCluster(t, framework.TwoNodes(), scenario) })
		run(name+", copy-on-write disks", func(t *testing.T) {
			framework.WithCluster(t, framework.Options{Nodes: 2, CopyOnWrite: true}, scenario)
		})
	}
}

// Snapshots include the history, so they are large even for a small map. Obsolete journal segments must not take the
// space that the next snapshot needs.
func TestSmallVolume_SurvivesOverwrites(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const history = 4 << 20
	o := framework.Options{Nodes: 2, Node: func(_ string, o *appnode.Options) { o.HistoryBytes = history }}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		for _, n := range c.Nodes.ByName {
			n.Mem.SetCapacity(n.Mem.Used() + 4*history) // as docs/guarantees.md requires
		}

		value := strings.Repeat("x", 100_000)
		for i := range 300 {
			c.Eventually("the write succeeds", func() bool { return c.HTTP.Put(framework.MonitorAddress, fmt.Sprint(i%2), value).Code() == "" })
			time.Sleep(190 * time.Millisecond) // At this pace, trimming after the snapshot would fill the volume.
		}
		c.WaitReplicas()
	})
}

func TestFullDisk_FailoverFailsNoRedisCommand(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for _, tt := range []struct{ command, reply string }{
		{"INCR visits", "1"},
		{"RPUSH jobs a", "1"},
		{"SET expired v", "OK"},
	} {
		t.Run(tt.command, func(t *testing.T) {
			framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true, CopyOnWrite: true}, func(t *testing.T, c *framework.Cluster) {
				c.Admin.CreateMap("shop")
				client := c.Clients.StartProxy(c.Admin.LoginFile("shop", "shop"), "shop").Redis()
				primary, _ := c.Roles()
				require.Equal(t, "OK", client.Do("SET", "expired", "v", "PX", "20"))

				c.Nodes.ByName[primary].Mem.SetCapacity(1)
				time.Sleep(30 * time.Millisecond)
				require.Equal(t, tt.reply, client.Do(strings.Fields(tt.command)...))
				require.NotEqual(t, primary, c.AllMaps()["shop"].Primary)
			})
		})
	}
}

func TestFullDisk_WaitingWriteDelaysNoRedisRead(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true, CopyOnWrite: true}, func(t *testing.T, c *framework.Cluster) {
		p := c.Clients.StartProxies(0)[0]
		writer, reader := p.Redis(), p.Redis()
		require.Equal(t, "1", writer.Do("RPUSH", "jobs", "a"))
		c.Admin.PauseFailover(true)
		for _, n := range c.Nodes.ByName {
			n.Mem.SetCapacity(1)
		}

		start := time.Now()
		writer.Send([]string{"RPUSH", "jobs", "b"})
		time.Sleep(100 * time.Millisecond)
		require.Equal(t, "1", reader.Do("LLEN", "jobs"))
		require.Equal(t, "nil", reader.Do("GET", "missing"))
		require.Less(t, time.Since(start), 200*time.Millisecond)

		require.Contains(t, writer.Read(), "-UNAVAILABLE")
		require.Contains(t, writer.Do("SET", "k", "v"), "-UNAVAILABLE")
		require.InDelta(t, routing.FullDiskWindow, time.Since(start), float64(200*time.Millisecond))
	})
}
