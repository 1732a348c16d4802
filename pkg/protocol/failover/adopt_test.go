package failover

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// lostRegistry returns a monitor with a new, empty registry, while the nodes belong to
// an earlier cluster. The first is the primary of epoch 3 and serves, and all know each
// other.
func lostRegistry(t *testing.T, names ...string) *desk {
	t.Helper()
	d := unborn(t)
	for i, n := range names {
		d.nodes[n] = &protocol.NodeReport{
			Cluster: "c-0", Name: n, UUID: protocol.UUID(n), Boot: boot(4), Address: n + ":1", Priority: 50,
			Maps:  []protocol.MapReport{{Epoch: 3, Version: 12, Position: protocol.Position{Epoch: 3, Seq: 100}, Serving: i == 0}},
			Knows: knowing(n, names...),
		}
	}
	d.passes(time.Second)
	return d
}

// knowing returns what a node knows about the other nodes with these names.
func knowing(me string, names ...string) map[string]protocol.UUID {
	out := map[string]protocol.UUID{}
	for _, n := range names {
		if n != me {
			out[n] = protocol.UUID(n)
		}
	}
	return out
}

func adoptA() AdoptOrder { return AdoptOrder{Node: "A", Reason: "disk lost", By: "ann"} }

// adopts requires that an order is accepted, carries it out, and returns its command.
func (d *desk) adopts(o AdoptOrder) registry.Adopt {
	d.t.Helper()
	c, err := d.m.Adoption(o, d.now)
	require.NoError(d.t, err, "refused")
	require.NoError(d.t, d.applies(registry.Command{Adopt: c}))
	d.carryOut()
	return *c
}

func (d *desk) refusesAdoption(o AdoptOrder, code problem.Code, why string) string {
	d.t.Helper()
	c, err := d.m.Adoption(o, d.now)
	require.Error(d.t, err, "not refused")
	require.Nil(d.t, c)
	require.Equal(d.t, code, problem.CodeOf(err), err.Error())
	require.ErrorContains(d.t, err, why)
	return err.Error()
}

// follow gives the registry's configuration to every node. Like a replica, a node
// ignores an older one.
func (d *desk) follow() {
	r := d.reg.Maps[0]
	for _, n := range d.nodes {
		g := &n.Maps[0]
		if n.Cluster != d.reg.Cluster || r.Version <= g.Version || r.Epoch < g.Epoch {
			continue
		}
		g.Version, g.Epoch, g.Serving = r.Version, r.Epoch, r.Primary == protocol.ReplicaBoot{UUID: n.UUID, Boot: n.Boot}
		if g.Serving {
			g.Position = protocol.Position{Epoch: r.Epoch, Seq: g.Position.Seq + 1}
		}
	}
}

func TestALostRegistryIsRebuilt(t *testing.T) {
	d := lostRegistry(t, "A", "B", "C")
	for _, n := range []string{"A", "B", "C"} {
		err := d.m.Heard(*d.nodes[n], d.now)
		require.Equal(t, problem.WrongCluster, problem.CodeOf(err))
		require.ErrorContains(t, err, "client -adopt")
	}
	require.Empty(t, d.reg.Nodes)
	c := d.adopts(adoptA())
	require.Empty(t, c.Loss)
	require.Equal(t, "c-0", d.reg.Cluster, "the registry is the nodes', and not the nodes the registry's")
	require.Equal(t, protocol.MapConfig{
		Name: protocol.DefaultMapName, Version: 13 + adoptLeap, Epoch: 4 + adoptLeap, Primary: of("A", 4), InSync: []protocol.UUID{"A"},
		Addresses: map[protocol.UUID]string{"A": "A:1"}, Members: []protocol.UUID{"A", "B"},
	}, d.reg.Maps[0])
	require.Len(t, d.reg.Nodes, 3)
	note := d.reg.History[len(d.reg.History)-1]
	require.Equal(t, registry.KindAdopted, note.Kind)
	require.Equal(t, "A", note.Node)
	require.Equal(t, "the registry was rebuilt from the nodes by ann, with A as primary (disk lost); heard: A at 3.100 of epoch 3, version 12, "+
		"B at 3.100 of epoch 3, version 12, C at 3.100 of epoch 3, version 12; nothing acknowledged is lost", note.Detail)
	for _, n := range d.m.Nodes() {
		require.False(t, n.Heard.IsZero(), "the report from before the adoption counts")
	}
	d.follow()
	d.forget()
	d.passes(2 * time.Second)
	require.Empty(t, d.proposed, "no node counts as down or as new")
	require.True(t, d.rules["steady"])
	require.Empty(t, d.m.refused)
	d.refusesAdoption(adoptA(), problem.StaleVersion, "the registry is well")
}

// Under load a standby's last report may be newer than its primary's, and so show a
// higher position.
func TestAPrimaryThatServesIsAdoptedUnderLoad(t *testing.T) {
	d := lostRegistry(t, "A", "B")
	d.nodes["B"].Maps[0].Position.Seq++
	d.passes(100 * ms)
	require.Empty(t, d.adopts(adoptA()).Loss)
}

// An empty node that has restarted knows no other nodes. But others may exist and have
// data.
func TestAnEmptyNodeIsNotAdoptedUnforced(t *testing.T) {
	d := lostRegistry(t, "A")
	d.nodes["A"].Maps, d.nodes["A"].Knows = []protocol.MapReport{{Epoch: 3}}, nil
	d.passes(100 * ms)
	d.refusesAdoption(adoptA(), problem.WouldLoseData, "A has restarted and does not know")
}

// A node that never had a record has no acknowledged write. If such a node is missing,
// starting it is enough.
func TestANodeThatNeverHeldARecordDelaysNoAdoption(t *testing.T) {
	d := lostRegistry(t, "A", "B", "C")
	d.silent["C"] = true
	d.passes(2 * time.Second)
	d.refusesAdoption(adoptA(), problem.WouldLoseData, "C was last heard 2s ago")
	delete(d.silent, "C")
	d.nodes["C"] = &protocol.NodeReport{Cluster: "c-0", Name: "C", UUID: "C", Boot: boot(5), Address: "C:1", Maps: []protocol.MapReport{{}}}
	d.passes(100 * ms)
	require.Empty(t, d.adopts(adoptA()).Loss)
}

// A node has received the configuration of its next epoch, but not saved the epoch yet.
// The adoption must not use that epoch again.
func TestAnAdoptionGivesNoEpochTwice(t *testing.T) {
	d := lostRegistry(t, "A", "B")
	d.nodes["B"].Maps[0].Version = 13
	d.passes(100 * ms)
	c := d.adopts(adoptA())
	require.Empty(t, c.Loss)
	require.Greater(t, c.Maps[0].Epoch, protocol.Epoch(4))
}

// What is refused without force is accepted with force, and then reported as a possible
// loss.
func TestAnAdoptionThatMayLoseIsRefused(t *testing.T) {
	for _, c := range []struct {
		name    string
		arrange func(d *desk)
		why     string
	}{
		{"another is ahead", func(d *desk) {
			d.nodes["A"].Maps[0].Serving = false
			d.nodes["B"].Maps[0].Position.Seq++
		}, "B ends at 3.101, and A at 3.100"},
		{"another ends in a later epoch", func(d *desk) {
			d.nodes["B"].Maps[0] = protocol.MapReport{Epoch: 4, Version: 13, Position: protocol.Position{Epoch: 4, Seq: 90}}
		}, "B ends at 4.90, and A at 3.100"},
		{"another knows a later epoch", func(d *desk) { d.nodes["B"].Maps[0].Epoch = 4 }, "B knows epoch 4, and A epoch 3"},
		{"another serves", func(d *desk) {
			d.nodes["A"].Maps[0].Serving, d.nodes["B"].Maps[0].Serving = false, true
		}, "B is the primary and serves"},
		{"another is not heard", func(d *desk) { d.silent["B"] = true; d.passes(5 * time.Second) }, "B was last heard 5s ago"},
		{"another was never heard", func(d *desk) { d.nodes["A"].Knows = knowing("A", "B", "C", "D") }, "D, which A knows, has not been heard"},
		{"another directory has its name", func(d *desk) { d.nodes["A"].Knows["B"] = "B-before" }, "B, which A knows, has not been heard"},
		{"only another knows it", func(d *desk) { d.nodes["B"].Knows = knowing("B", "A", "D") }, "D, which B knows, has not been heard"},
		{"it has restarted", func(d *desk) { d.nodes["A"].Maps[0].Version = 0 }, "A has restarted and does not know"},
		{"another has restarted", func(d *desk) { d.nodes["B"].Maps[0].Version = 0 }, "B has restarted and does not know"},
		{"another is corrupt", func(d *desk) {
			d.nodes["B"].Maps = []protocol.MapReport{{Epoch: 3, State: protocol.StateCorrupt}}
		}, "B has a damaged journal"},
		{"another came with an empty directory", func(d *desk) {
			d.nodes["B"] = &protocol.NodeReport{Name: "B", UUID: "B2", Boot: boot(1), Address: "B:1"}
			d.passes(2 * time.Second)
		}, "B was last heard 2s ago"},
		{"another directory came in its place", func(d *desk) {
			d.nodes["B"] = &protocol.NodeReport{Cluster: "c-0", Name: "B", UUID: "B2", Boot: boot(1), Address: "B:1", Maps: []protocol.MapReport{{Version: 12}}}
			d.passes(2 * time.Second)
		}, "B was last heard 2s ago"},
		{"and no node knew the one before", func(d *desk) {
			d.nodes["B"] = &protocol.NodeReport{Cluster: "c-0", Name: "B", UUID: "B2", Boot: boot(1), Address: "B:1", Maps: []protocol.MapReport{{Version: 12}}}
			delete(d.nodes["A"].Knows, "B")
			delete(d.nodes["C"].Knows, "B")
			d.passes(2 * time.Second)
		}, "B was last heard 2s ago"},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := lostRegistry(t, "A", "B", "C")
			c.arrange(d)
			d.passes(100 * ms)
			why := d.refusesAdoption(adoptA(), problem.WouldLoseData, c.why)
			require.Contains(t, why, "A at 3.100 of epoch 3", "all positions are listed")
			require.Contains(t, why, "-force")
			o := adoptA()
			o.Force = true
			got := d.adopts(o)
			require.Contains(t, got.Loss, c.why)
			r := d.reg.Maps[0]
			require.Equal(t, r.Epoch, r.OverrideEpoch, "the history of others may be given up")
			require.Equal(t, of("A", 4), r.Primary)
			require.Equal(t, []protocol.UUID{"A"}, r.InSync)
			require.Greater(t, r.Epoch, protocol.Epoch(adoptLeap), "no epoch is used twice")
			require.Greater(t, r.Version, protocol.Version(adoptLeap), "who was not heard takes the record")
			for _, n := range d.nodes {
				for _, g := range n.Maps {
					require.Greater(t, r.Epoch, g.Epoch)
					require.Greater(t, r.Version, g.Version)
				}
			}
			require.Contains(t, d.reg.History[len(d.reg.History)-1].Detail, "what may be lost: ")
		})
	}
}

func TestAnAdoptionIsRefusedEvenByForce(t *testing.T) {
	for _, c := range []struct {
		name    string
		arrange func(d *desk)
		order   AdoptOrder
		code    problem.Code
		why     string
	}{
		{"no such node", func(*desk) {}, AdoptOrder{Node: "X", Reason: "r"}, problem.NotFound, "heard were: A, B"},
		{"gone again", func(d *desk) { d.silent["A"] = true; d.passes(2 * time.Second) }, adoptA(), problem.NotFound, `no node named "A" is heard at the moment`},
		{"no reason", func(*desk) {}, AdoptOrder{Node: "A", Reason: " "}, problem.BadRequest, "needs a reason"},
		{"a follower", func(d *desk) { d.m.Lead(false, d.now) }, adoptA(), problem.NoLeader, "ask the leader"},
		{"learning", func(d *desk) { d.now = d.now.Add(time.Second); d.m.Tick(d.now) }, adoptA(), problem.NoLeader, "ask again in a moment"},
		{"damaged", func(d *desk) { d.damages("A") }, adoptA(), problem.StaleVersion, "A has a damaged journal"},
		{"stopping", func(d *desk) { d.nodes["A"].Stopping = true }, adoptA(), problem.StaleVersion, "A is stopping"},
		{"two of one name", func(d *desk) {
			other := *d.nodes["A"]
			other.UUID, other.Address = "A2", "elsewhere:1"
			d.nodes["another"] = &other
		}, adoptA(), problem.DuplicateNode, "elsewhere:1"},
		{"two of another name", func(d *desk) {
			other := *d.nodes["B"]
			other.UUID, other.Address = "B2", "elsewhere:1"
			d.nodes["another"] = &other
		}, adoptA(), problem.DuplicateNode, "two processes named B are heard"},
		{"of no cluster", func(d *desk) {
			d.nodes["A"].Cluster, d.nodes["A"].Maps = "", nil
			d.nodes["A"].UUID = "A3"
			d.nodes["B"].Cluster, d.nodes["B"].Maps = "", nil
			d.passes(1500 * ms)
		}, adoptA(), problem.BadRequest, "belongs to no cluster yet"},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := lostRegistry(t, "A", "B")
			c.arrange(d)
			if c.code != problem.NoLeader {
				d.passes(100 * ms)
			}
			c.order.Force = true
			d.refusesAdoption(c.order, c.code, c.why)
		})
	}
}

// A registry in use cannot be adopted by nodes of another cluster. It cannot be adopted
// by its own nodes either, unless they know a newer state.
func TestARegistryInUseIsNotAdopted(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.refusesAdoption(AdoptOrder{Node: "B", Reason: "r", Force: true}, problem.StaleVersion, "the registry is well")
	d.nodes["S"] = &protocol.NodeReport{Cluster: "c-0", Name: "S", UUID: "S", Boot: boot(1), Address: "S:1", Maps: []protocol.MapReport{{Epoch: 9, Version: 99, Position: protocol.Position{Epoch: 9, Seq: 900}}}}
	d.passes(200 * ms)
	err := d.m.Heard(*d.nodes["S"], d.now)
	require.Equal(t, problem.WrongCluster, problem.CodeOf(err))
	require.NotContains(t, err.Error(), "-adopt", "it is a node of another cluster")
	d.refusesAdoption(AdoptOrder{Node: "S", Reason: "r", Force: true}, problem.StaleVersion, "this registry is in use, with A as the primary")
	require.NotContains(t, d.rules, "birth-held")
}

// oldCopy returns a monitor whose registry was restored from a backup. The nodes are at
// epoch 5.
func oldCopy(t *testing.T) *desk {
	t.Helper()
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	for name, n := range d.nodes {
		n.Maps = []protocol.MapReport{{Epoch: 5, Version: 40, Position: protocol.Position{Epoch: 5, Seq: 70}, Serving: name == "B"}}
		n.Knows = knowing(name, "A", "B", "C")
	}
	d.passes(time.Second)
	require.True(t, d.rules["registry-behind"])
	d.refusesBecause("client -adopt")
	return d
}

func TestAnOldCopyOfTheRegistryIsRebuilt(t *testing.T) {
	d := oldCopy(t)
	d.refusesAdoption(adoptA(), problem.WouldLoseData, "B is the primary and serves")
	require.NoError(t, d.applies(registrytest.Maintenance("C", true)))
	c := d.adopts(AdoptOrder{Node: "B", Reason: "restored from a backup"})
	require.Empty(t, c.Loss)
	r := d.reg.Maps[0]
	require.Equal(t, protocol.Epoch(6+adoptLeap), r.Epoch)
	require.Equal(t, protocol.Version(41+adoptLeap), r.Version)
	require.Equal(t, []protocol.UUID{"B"}, r.InSync)
	require.Equal(t, []protocol.UUID{"B", "A"}, r.Members, "who is in maintenance is not asked to hold a copy")
	require.Equal(t, "c-1", d.reg.Cluster)
	require.Zero(t, r.OverrideEpoch)
	d.follow()
	d.forget()
	d.passes(time.Second)
	require.True(t, d.rules["steady"] || d.rules["members-wanted"])
	require.Empty(t, d.promotions())
}

// A node that joined after the backup is refused until the adoption registers it.
func TestAnOldCopyLearnsOfWhoJoinedSince(t *testing.T) {
	d := oldCopy(t)
	d.nodes["D"] = &protocol.NodeReport{
		Cluster: "c-1", Name: "D", UUID: "D", Boot: boot(1), Address: "D:1", Priority: 50, Knows: knowing("D", "A", "B", "C"),
		Maps: []protocol.MapReport{{Epoch: 5, Version: 40, Position: protocol.Position{Epoch: 5, Seq: 70}}},
	}
	d.passes(200 * ms)
	require.Equal(t, problem.RegistryBehind, problem.CodeOf(d.m.Heard(*d.nodes["D"], d.now)))
	require.NotContains(t, d.reg.Nodes, "D")
	d.adopts(AdoptOrder{Node: "B", Reason: "restored"})
	require.Contains(t, d.reg.Nodes, "D")
	require.NotContains(t, d.reg.Maps[0].Members, protocol.UUID("D"))
}

// A registered node that is silent may have more records.
func TestAnOldCopyWaitsForWhomItKnows(t *testing.T) {
	d := deskOf(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["C"] = true // since before the monitor started
	for _, n := range []string{"A", "B"} {
		d.nodes[n].Maps = []protocol.MapReport{{Epoch: 5, Version: 40, Position: protocol.Position{Epoch: 5, Seq: 70}}}
	}
	d.passes(2 * time.Second)
	d.refusesAdoption(AdoptOrder{Node: "B", Reason: "r"}, problem.WouldLoseData, "C, which is registered, has not been heard")
}

// A node that was off during the adoption can join later with its journal, because that
// ends before the adoption. An empty registry accepts only empty journals.
func TestWhoWasMissedByAnAdoptionJoinsLater(t *testing.T) {
	late := protocol.NodeReport{
		Cluster: "c-0", Name: "C", UUID: "C", Boot: boot(9), Address: "C:1", Priority: 50,
		Maps: []protocol.MapReport{{Epoch: 3, Position: protocol.Position{Epoch: 3, Seq: 80}}},
	}
	d := unborn(t)
	stray := late
	stray.Cluster = "c-1"
	require.Equal(t, problem.RegistryBehind, problem.CodeOf(d.m.Heard(stray, d.now)), "the birth rule")
	d.carryOut()
	require.Empty(t, d.proposed)

	d = lostRegistry(t, "A", "B")
	d.adopts(adoptA())
	d.follow()
	d.nodes["C"] = &late
	d.passes(300 * ms)
	require.Contains(t, d.reg.Nodes, "C")
	alien := late
	alien.Name, alien.UUID, alien.Cluster = "X", "X", "c-7"
	require.Equal(t, problem.WrongCluster, problem.CodeOf(d.m.Heard(alien, d.now)))
	newer := late
	newer.Name, newer.UUID, newer.Maps = "Y", "Y", []protocol.MapReport{{Epoch: d.reg.Adopted, Position: protocol.Position{Epoch: d.reg.Adopted, Seq: 200}}}
	require.Equal(t, problem.RegistryBehind, problem.CodeOf(d.m.Heard(newer, d.now)), "the old registry does not know this node")
}

// The map of a new, empty cluster gets no primary while a node with a journal of
// another cluster is running. After the adoption, nodes that had joined the new cluster
// do not belong to the adopted one.
func TestABirthWaitsForALostRegistry(t *testing.T) {
	d := lostRegistry(t, "A", "B")
	d.joins("e")
	d.joins("f")
	d.passes(3 * time.Second)
	require.Zero(t, d.reg.Maps[0].Version, "clients must not find an empty map")
	require.True(t, d.rules["birth-held"])
	d.refusesBecause("client -adopt")
	d.adopts(adoptA())
	require.NotContains(t, d.reg.Nodes, "e")
	for _, n := range []string{"e", "f"} {
		d.nodes[n].Cluster = "c-1" // as the monitor told it
	}
	d.passes(time.Second)
	require.Contains(t, d.reg.Nodes, "e")

	d = lostRegistry(t, "A")
	d.joins("e")
	d.joins("f")
	d.passes(time.Second)
	_, err := d.m.CreateMap(protocol.DefaultMapName, "ann", 1, d.now)
	require.Equal(t, problem.StaleVersion, problem.CodeOf(err), "its data may be needed")
	d.silent["A"] = true
	d.passes(time.Hour)
	require.Zero(t, d.reg.Maps[0].Version, "it may return")
	d.refusesBecause("A of cluster c-0 has data")
	c, err := d.m.CreateMap(protocol.DefaultMapName, "ann", 1, d.now)
	require.NoError(t, err)
	require.NoError(t, d.applies(registry.Command{CreateMap: c}))
	d.passes(time.Second)
	require.Equal(t, protocol.Epoch(1), d.reg.Maps[0].Epoch, "an operator wants an empty map")
}

// The registry was restored from a backup of before the map's first primary. So the
// refused nodes belong to the same cluster.
func TestABirthWaitsForNodesOfItsOwnCluster(t *testing.T) {
	d := unborn(t)
	d.nodes["A"] = &protocol.NodeReport{
		Cluster: "c-1", Name: "A", UUID: "A", Boot: boot(4), Address: "A:1",
		Maps: []protocol.MapReport{{Epoch: 3, Version: 12, Position: protocol.Position{Epoch: 3, Seq: 100}, Serving: true}},
	}
	d.passes(200 * ms)
	d.joins("e")
	d.joins("f")
	d.passes(3 * time.Second)
	require.Zero(t, d.reg.Maps[0].Version, "clients must not find an empty map")
	require.True(t, d.rules["birth-held"])
	d.refusesBecause("A has a journal that this registry does not know")
}

// Only an empty member of the old map is running. The members that have its data may
// come later.
func TestABirthWaitsForAnEmptyMemberToo(t *testing.T) {
	d := unborn(t)
	d.nodes["A"] = &protocol.NodeReport{
		Cluster: "c-0", Name: "A", UUID: "A", Boot: boot(4), Address: "A:1", Maps: []protocol.MapReport{{Epoch: 3, Version: 12}},
	}
	d.passes(200 * ms)
	d.joins("e")
	d.joins("f")
	d.passes(3 * time.Second)
	require.Zero(t, d.reg.Maps[0].Version)
	require.True(t, d.rules["birth-held"])
}

// The old nodes return when the new map has members, but no primary yet.
func TestABirthThatHasBegunWaitsForALostRegistry(t *testing.T) {
	d := unborn(t)
	for _, n := range []string{"e", "f"} {
		require.NoError(t, d.applies(registry.Command{Register: &registry.Register{
			Node: registry.NodeEntry{Name: n, UUID: protocol.UUID("u" + n), Boot: boot(1), Address: n + ":1"}, Empty: true,
		}}))
	}
	require.NoError(t, d.applies(registry.Command{SetMembers: &registry.SetMembers{Members: []protocol.UUID{"ue", "uf"}}}))
	d.nodes["A"] = &protocol.NodeReport{Cluster: "c-0", Name: "A", UUID: "A", Boot: boot(4), Address: "A:1", Maps: []protocol.MapReport{{Epoch: 3, Version: 12, Position: protocol.Position{Epoch: 3, Seq: 100}}}}
	d.passes(200 * ms)
	d.joins("e")
	d.joins("f")
	d.passes(2 * time.Second)
	require.Zero(t, d.reg.Maps[0].Epoch)
	require.True(t, d.rules["birth-held"])
}

func TestStrangersAreBounded(t *testing.T) {
	d := unborn(t)
	for i := range 3 * MaxRefused {
		d.now = d.now.Add(ms)
		n := protocol.NodeReport{Cluster: "c-0", Name: fmt.Sprintf("n%03d", i), UUID: protocol.UUID(fmt.Sprintf("u%03d", i)), Boot: boot(2), Address: "x:1"}
		require.Error(t, d.m.Heard(n, d.now))
	}
	require.Len(t, d.m.refused, MaxRefused)
	require.Contains(t, d.m.refused, fmt.Sprintf("u%03d@x:1", 3*MaxRefused-1), "the newest")
	old := protocol.NodeReport{Cluster: "c-0", Name: "old", UUID: protocol.UUID(fmt.Sprintf("u%03d", 3*MaxRefused-1)), Boot: boot(1), Address: "x:1"}
	require.Error(t, d.m.Heard(old, d.now))
	require.Equal(t, boot(2), d.m.refused[placeOf(old)].report.Boot, "a late word of an older boot")
	d.now = d.now.Add(time.Hour)
	require.Error(t, d.m.Heard(protocol.NodeReport{Cluster: "c-0", Name: "a", UUID: "fresh", Boot: boot(1), Address: "x:1"}, d.now))
	require.Len(t, d.m.refused, 1, "the others were not heard for long")
}

// An empty node joined the registry that took the place of the lost one. It may stay after
// the adoption. One with data may not.
func TestANodeThatJoinedTheNewRegistryStays(t *testing.T) {
	d := unborn(t)
	d.nodes["A"] = &protocol.NodeReport{Cluster: "c-0", Name: "A", UUID: "A", Boot: boot(4), Address: "A:1", Knows: knowing("A"), Maps: []protocol.MapReport{{Epoch: 3, Version: 12, Position: protocol.Position{Epoch: 3, Seq: 100}}}}
	d.nodes["B"] = &protocol.NodeReport{Cluster: d.reg.Cluster, Name: "B", UUID: "B", Boot: boot(1), Address: "B:1"}
	d.passes(2 * time.Second)
	former := d.reg.Cluster
	d.adopts(adoptA())
	require.Equal(t, "c-0", d.reg.Cluster)
	require.Equal(t, former, d.reg.Former)
	d.passes(2 * time.Second)
	require.Contains(t, d.reg.Nodes, "B")
	d.nodes["C"] = &protocol.NodeReport{Cluster: former, Name: "C", UUID: "C", Boot: boot(1), Address: "C:1", Maps: []protocol.MapReport{{Position: protocol.Position{Epoch: 1, Seq: 1}}}}
	require.Equal(t, problem.WrongCluster, problem.CodeOf(d.m.Heard(*d.nodes["C"], d.now)))
}
