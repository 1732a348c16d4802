package failover

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// crowded returns a registry with so many maps on three nodes, and the nodes' reports. Each node
// is the primary of every third map, and the next one its standby.
func crowded(count int) (registry.Registry, []protocol.NodeReport) {
	names := []string{"a", "b", "c"}
	reg := registry.Registry{Cluster: "c-1", Settings: protocol.DefaultSettings(), Nodes: map[string]registry.NodeEntry{}, Maps: map[protocol.MapID]protocol.MapConfig{}}
	var nodes []protocol.NodeReport
	for _, n := range names {
		reg.Nodes[n] = registry.NodeEntry{Name: n, UUID: protocol.UUID(n), Boot: boot(1), Address: n + ":1", Priority: protocol.DefaultPriority}
		nodes = append(nodes, protocol.NodeReport{Cluster: reg.Cluster, Name: n, UUID: protocol.UUID(n), Boot: boot(1), Address: n + ":1", Priority: protocol.DefaultPriority})
	}
	for i := range count {
		id, p, s := protocol.MapID(i*7919), i%3, (i+1)%3
		set := []protocol.UUID{protocol.UUID(names[p]), protocol.UUID(names[s])}
		reg.Maps[id] = protocol.MapConfig{
			Map: id, Name: fmt.Sprint("m", i), Version: 3, Epoch: 1, Primary: protocol.ReplicaBoot{UUID: set[0], Boot: boot(1)}, Members: set, InSync: set,
			Addresses: map[protocol.UUID]string{set[0]: names[p] + ":1", set[1]: names[s] + ":1"},
		}
		g := protocol.MapReport{Map: id, Name: fmt.Sprint("m", i), Epoch: 1, Version: 3, Position: protocol.Position{Epoch: 1, Seq: 10}}
		nodes[s].Maps = append(nodes[s].Maps, g)
		g.Serving = true
		nodes[p].Maps = append(nodes[p].Maps, g)
	}
	return reg, nodes
}

// watching returns a monitor that leads and has heard all nodes.
func watching(reg registry.Registry, nodes []protocol.NodeReport) (*Monitor, time.Time) {
	m, now := New(DefaultConfig(), reg, wall), wall
	m.Lead(true, now)
	for range 5 {
		now = now.Add(100 * ms)
		m.Awake(now)
		for _, n := range nodes {
			_ = m.Heard(n, now)
		}
		m.Tick(now)
	}
	m.Effects()
	return m, now
}

// One probe shows whether a node is up, for all of its maps.
func TestEachCandidateIsProbedOnceForAllMaps(t *testing.T) {
	m, now := watching(crowded(protocol.MaxMaps))
	m.ConnClosed("a", boot(1), now)
	probes := map[string]int{}
	for _, e := range m.Effects() {
		if e.Kind == EffectProbe {
			probes[e.Node]++
		}
	}
	require.Equal(t, map[string]int{"a": 1, "b": 1}, probes)
}

// A node may list its maps in any order.
func TestAMapIsFoundInAnyReport(t *testing.T) {
	reg, nodes := crowded(10)
	for i := range nodes {
		slices.Reverse(nodes[i].Maps)
	}
	m, now := watching(reg, nodes)
	for id, rec := range reg.Maps {
		require.NotEmpty(t, m.Prospect(id, now).Candidate, rec.Name)
		require.True(t, m.nodes[string(rec.Primary.UUID)].report.Map(id).Serving, rec.Name)
	}
	require.Greater(t, nodes[0].Maps[0].Map, nodes[0].Maps[1].Map, "the caller's list stays as it was")
}

// After a suspension, the monitor waits with all maps. A line for each of them would be thousands.
func TestASuspensionIsLoggedOnceForAllMaps(t *testing.T) {
	reg, nodes := crowded(100)
	m, now := watching(reg, nodes)
	for range 10 {
		now = now.Add(100 * ms)
		if m.lastRun.Equal(wall.Add(500 * ms)) {
			now = now.Add(time.Second)
		}
		m.Awake(now)
		for _, n := range nodes {
			_ = m.Heard(n, now)
		}
		m.Tick(now)
	}
	lines := map[protocol.MapID][]string{}
	for _, e := range m.Effects() {
		if e.Kind == EffectLog {
			lines[e.Map] = append(lines[e.Map], e.Text)
		}
	}
	require.Equal(t, map[protocol.MapID][]string{protocol.DefaultMap: {"monitor was suspended, waiting for heartbeats before judging any node", "rule applies", "rule applies"}}, lines)
}

func BenchmarkJudge(b *testing.B) {
	for _, count := range []int{250, protocol.MaxMaps} {
		b.Run(fmt.Sprint(count), func(b *testing.B) {
			m, now := watching(crowded(count))
			for b.Loop() {
				m.Tick(now)
			}
		})
	}
}

func BenchmarkPromote(b *testing.B) {
	reg, _ := crowded(protocol.MaxMaps)
	for range registry.MaxHistory {
		reg, _ = reg.Apply(registry.Command{At: wall, Note: &registry.HistoryEvent{Kind: "test", Detail: "a full history"}})
	}
	for b.Loop() {
		_, err := reg.Apply(registry.Command{At: wall, Promote: &registry.Promote{Map: 0, Version: 3, Primary: protocol.ReplicaBoot{UUID: "b", Boot: boot(1)}, Down: []protocol.UUID{"a"}}})
		require.NoError(b, err)
	}
}

// BenchmarkTakeover is the monitor's own work from the loss of a node until the registry has a new
// primary for each of its maps. The monitor reads the registry after every tenth change.
func BenchmarkTakeover(b *testing.B) {
	for _, count := range []int{250, protocol.MaxMaps} {
		b.Run(fmt.Sprint(count), func(b *testing.B) {
			start, nodes := crowded(count)
			for b.Loop() {
				reg := start
				m, now := watching(reg, nodes)
				m.ConnClosed("a", boot(1), now)
				applied := 0
				for again := true; again; {
					again = false
					for _, e := range m.Effects() {
						switch {
						case e.Kind == EffectProbe && e.Node == "a":
							m.ProbeDone("a", e.Probe, ProbeRefused, protocol.NodeReport{}, now)
							now, again = now.Add(5*ms), true
							m.Tick(now)
						case e.Kind == EffectProbe:
							m.ProbeDone(e.Node, e.Probe, ProbeAnswered, nodes[e.Node[0]-'a'], now)
						case e.Kind == EffectPropose && e.Command.Promote != nil:
							next, err := reg.Apply(e.Command)
							require.NoError(b, err)
							reg = next
							if applied++; applied%10 == 0 {
								m.Registry(reg, now)
								m.Tick(now)
							}
						}
					}
				}
				require.Equal(b, (count+2)/3, applied)
			}
		})
	}
}

// A monitor that is short of CPU takes itself for suspended again and again. A dead node must be
// declared down all the same.
func TestASuspensionKeepsTheSuspicionOfAClosedPort(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.crashes("A")
	d.now = d.now.Add(time.Second)
	d.passes(100 * ms)
	require.True(t, d.m.Nodes()[0].Down)
	d.passes(300 * ms)
	d.promotes("B", "primary-down")
}
