package bubble

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/protocol"
)

// levels has the feature level that each process claims at its next start.
type levels map[string]protocol.Level

func (l levels) program(name string) protocol.Program {
	return protocol.Program{Release: fmt.Sprintf("0.%d.0", l[name]+1), Level: l[name]}
}

func (l levels) options() clusterOptions {
	return clusterOptions{
		nodes: 2, monitors: 3,
		monitor: func(o *monitor.Options) { o.Program = l.program(o.Name) },
		node:    func(name string, o *appnode.Options) { o.Program = l.program(name) },
	}
}

// levelTime is enough for an election, and for several rounds among the monitors.
const levelTime = 7 * time.Second

// install ends a process, if it runs, and starts it with another level.
func (l levels) install(c *cluster, name string, level protocol.Level) {
	l[name] = level
	c.stopProcess(name)
	if c.nodes[name] != nil {
		c.start(name)
	} else {
		c.startMonitorOf(name)
	}
	time.Sleep(levelTime)
}

func (c *cluster) stopProcess(name string) {
	if c.nodes[name] != nil {
		c.stopNode(name)
	} else {
		c.stopMonitorOf(name)
	}
}

func TestFeaturesStayOffUntilAllKnowThem(t *testing.T) {
	t.Parallel()
	try := variants(t)
	for _, last := range []string{"m1", "m3", "app2"} {
		try(last, func(t *testing.T) {
			l := levels{"m1": 1, "m2": 2, "m3": 1, "app1": 1, "app2": 1}
			l[last] = 0
			inBubble(t, l.options(), func(t *testing.T, c *cluster) {
				time.Sleep(levelTime)
				for name, p := range c.http.cluster().Programs {
					require.Equal(t, l.program(name), p)
				}
				l.install(c, "m2", 1) // going back is still possible
				c.stopProcess(last)   // a process that is down counts, too
				time.Sleep(levelTime)
				require.Zero(t, c.http.cluster().Level)
				require.Equal(t, "the features of level 1 are off until all monitors and nodes know them: run the newer version on "+last, c.http.cluster().FeaturesOff())

				l.install(c, last, 1)
				require.EqualValues(t, 1, c.http.cluster().Level)
				require.Empty(t, c.http.cluster().FeaturesOff())
				c.finish()
			})
		})
	}
}

func TestOlderProgramsAreRefusedOnceFeaturesAreOn(t *testing.T) {
	t.Parallel()
	l := levels{"m1": 1, "m2": 1, "m3": 1, "app1": 1, "app2": 1}
	inBubble(t, l.options(), func(t *testing.T, c *cluster) {
		time.Sleep(levelTime)
		const says = " runs version 0.1.0, which knows level 0: install the newer version there"
		primary, standby := c.roles()
		c.crash(primary)
		l.install(c, primary, 0)
		c.waitInSync(standby)
		refused := c.http.cluster().Refused
		require.Len(t, refused, 1)
		require.Contains(t, refused[0].Why, primary+says)
		l.install(c, primary, 1)

		l.install(c, "m3", 0)
		require.ErrorContains(t, c.monitors["m3"].end(), "this monitor"+says)
		c.wipeMonitor("m3")
		l.install(c, "m3", 0)
		require.Contains(t, c.http.clusterAt(monitorAt("m3")).Unknown, "m3"+says)
		l.install(c, "m3", 1)
		c.waitReady("m3")
		c.finish()
	})
}
