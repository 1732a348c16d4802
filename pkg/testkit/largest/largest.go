// Package largest makes the largest cluster that the bounds of package protocol allow: the most
// nodes, maps, users and events, each with the longest names, addresses and texts. Whatever is made
// of it must fit through the reader of each message and file.
package largest

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// copies is how many copies a map can have.
const copies = 9

// Name returns the longest name, with a number.
func Name(i int) string { return fmt.Sprintf("n%062d", i) }

// Address returns the longest address, with a number.
func Address(i int) string {
	return fmt.Sprintf("%s%05d:65535", strings.Repeat("host.", 50)[:protocol.MaxAddress-11], i)
}

// Replica returns a data directory and its boot, with a number.
func Replica(i int) protocol.ReplicaBoot {
	return protocol.ReplicaBoot{UUID: protocol.UUID(fmt.Sprintf("%032x", i+1)), Boot: protocol.Boot{Count: math.MaxUint64, Nonce: fmt.Sprintf("%08x", i+1)}}
}

func id(i int) protocol.MapID { return protocol.MapID(math.MaxUint64 - 1 - uint64(i)) }

// Text returns a text of n bytes that is as long as possible in JSON.
func Text(n int) string { return strings.Repeat("<", n) }

func program() protocol.Program {
	return protocol.Program{Release: Text(protocol.MaxRelease), Level: math.MaxUint32}
}

// cluster applies commands to a registry.
type cluster struct {
	t   testing.TB
	reg registry.Registry
}

func (c *cluster) apply(cmd registry.Command) {
	c.t.Helper()
	cmd.At = time.Date(2026, 12, 22, 13, 14, 15, 123456789, time.UTC)
	next, refusal := c.reg.Apply(cmd)
	require.Nil(c.t, refusal)
	next.History = next.History[max(0, len(next.History)-1):] // copying it takes most of the time
	c.reg = next
}

// Registry returns the registry of the largest cluster. Every map has all of its copies in sync, and
// each copy is also leaving, down and held out.
func Registry(t testing.TB) registry.Registry {
	t.Helper()
	settings := protocol.DefaultSettings()
	settings.WantCopies = copies
	c := &cluster{t: t}
	c.apply(registry.Command{Found: &registry.Found{Cluster: strings.Repeat("f", 32), Settings: settings}})
	for i := range registry.MaxNodes {
		r := Replica(i)
		c.apply(registry.Command{Register: &registry.Register{Empty: true, Node: registry.NodeEntry{Name: Name(i), UUID: r.UUID, Boot: r.Boot, Address: Address(i), Priority: 100, Program: program()}}})
	}
	c.fillMap()
	c.apply(registry.Command{RaiseLevel: program().Level})
	for i := range protocol.MaxFollowers {
		follower := c.reg.Nodes[Name(copies+i)]
		follower.Follower = true
		c.apply(registry.Command{Register: &registry.Register{Empty: true, Node: follower}})
	}
	full, committed := c.reg.Maps[id(0)], map[protocol.MapID]protocol.Position{}
	for i := range protocol.MaxMaps {
		if i > 0 { // a command for each would take long
			full.Map, full.Name, full.Hidden = id(i), Name(i), true
			c.reg.Maps[id(i)] = full
		}
		committed[id(i)] = protocol.Position{Epoch: math.MaxUint64, Seq: math.MaxUint64}
	}
	delete(c.reg.Maps, protocol.DefaultMap) // its record is smaller
	for i := range registry.MaxStamps {
		c.apply(registry.Command{Observe: &registry.Observe{Committed: committed, Stamp: stampID(i)}})
	}
	c.reg.Stamps.Before = math.MaxUint64
	for i := range registry.MaxUsers {
		user := registry.ChangeUser{Do: registry.UserSet, Name: Name(i), Can: protocol.MayWrite, Map: new(id(0)), Password: make([]byte, 33)}
		c.apply(registry.Command{ChangeUser: &user})
		c.apply(registry.Command{ChangeUser: &registry.ChangeUser{Do: registry.UserNewPassword, Name: user.Name, Password: user.Password}})
	}
	for i := range protocol.MaxDropped {
		c.reg.Dropped = append(c.reg.Dropped, id(protocol.MaxMaps+i))
	}
	c.apply(registry.Command{Note: &registry.HistoryEvent{Kind: registry.KindFailover, Map: id(0), Node: Name(0), Detail: Text(1 << 20)}})
	c.reg.History = slices.Repeat(c.reg.History, registry.MaxHistory)
	return c.reg
}

// fillMap creates a map whose copies are on the first nodes.
func (c *cluster) fillMap() {
	var nodes []protocol.ReplicaBoot
	var all []protocol.UUID
	for n := range copies {
		nodes, all = append(nodes, Replica(n)), append(all, Replica(n).UUID)
	}
	c.apply(registry.Command{CreateMap: &registry.CreateMap{Map: id(0), Name: Name(0), Nodes: nodes}})
	r := c.reg.Maps[id(0)]
	c.apply(registry.Command{ChangeInSync: &protocol.ChangeInSync{Map: id(0), Version: r.Version, Epoch: r.Epoch, Primary: r.Primary, InSync: all, Added: nodes}})
	c.apply(registry.Command{Promote: &registry.Promote{Map: id(0), Version: r.Version + 1, Primary: nodes[0], Down: all[1:]}})
	for i := range copies {
		c.apply(registry.Command{SetMaintained: &registry.SetMaintenance{Node: Name(i), On: true}})
	}
}

// stampID returns the id of a monitor's start. Those of monitors are no longer.
func stampID(i int) string { return fmt.Sprintf("%026d", i) }

// Heartbeat returns that of a node which is the primary of all maps.
func Heartbeat(reg registry.Registry) *wire.Heartbeat {
	r, at := Replica(0), protocol.Position{Epoch: math.MaxUint64, Seq: math.MaxUint64}
	hb := &wire.Heartbeat{
		V: wire.Format, Sees: map[string]string{},
		Waits:          wire.Waits{Run: math.MaxInt64, Failed: math.MaxUint64, Second: math.MaxInt64, LongestUS: [6]uint32(slices.Repeat([]uint32{math.MaxUint32}, 6))},
		VirtualAddress: wire.VirtualAddress{Address: strings.Repeat("ffff:", 7) + "ffff", State: wire.AddressReleasing, Trouble: strings.Repeat("<", protocol.MaxTrouble)},
		NodeReport: protocol.NodeReport{
			Cluster: reg.Cluster, Name: Name(0), UUID: r.UUID, Boot: r.Boot, Address: Address(0), State: protocol.StatePrimaryAlone, Follower: true, Program: program(),
			Dropped: reg.Dropped, Users: &reg.Users, UsersVersion: math.MaxUint64, Stamp: protocol.Stamp{ID: stampID(0), Count: math.MaxUint64},
			SeenMS: map[string]int64{}, Knows: map[string]protocol.UUID{},
		},
	}
	for name, n := range reg.Nodes {
		hb.Sees[name], hb.SeenMS[name], hb.Knows[name] = wire.SeesDown, math.MaxInt64, n.UUID
		if len(hb.Closed) < 3 {
			hb.Closed = append(hb.Closed, name)
		}
	}
	var peers []protocol.PeerReport
	for i := range copies + protocol.MaxFollowers {
		peers = append(peers, protocol.PeerReport{UUID: Replica(i).UUID, Durable: math.MaxUint64, BehindMS: math.MaxInt64})
	}
	for id, g := range reg.Maps {
		hb.Maps = append(hb.Maps, protocol.MapReport{
			Map: id, Name: g.Name, Role: protocol.RolePrimary, State: protocol.StatePrimaryAlone, Epoch: math.MaxUint64, Version: math.MaxUint64,
			Position: at, Durable: math.MaxUint64, Commit: at, Keys: math.MaxInt64, Bytes: math.MaxInt64, Written: math.MaxInt64, BusyMS: math.MaxInt64, Upstream: r.UUID, Trouble: strings.Repeat("\x01", protocol.MaxTrouble), Peers: peers,
		})
	}
	return hb
}
