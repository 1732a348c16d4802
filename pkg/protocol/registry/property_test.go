package registry_test

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// generator produces random commands. Most are valid, and the rest are stale or malformed.
type generator struct {
	rng  *rand.Rand
	past []registry.Command
}

func (g *generator) next(reg registry.Registry) registry.Command {
	if len(g.past) > 0 && g.rng.IntN(8) == 0 {
		return g.past[g.rng.IntN(len(g.past))] // a delayed duplicate
	}
	c := g.fresh(reg)
	c.At = testTime
	g.past = append(g.past, c)
	return c
}

func (g *generator) fresh(reg registry.Registry) registry.Command {
	r := reg.Maps[0]
	v := r.Version
	if g.rng.IntN(10) == 0 {
		v += protocol.Version(g.rng.IntN(3)) - 1
	}
	switch g.rng.IntN(21) {
	case 20:
		return registry.Command{RaiseLevel: 1}
	case 17, 18:
		return registry.Command{Remove: &registry.Remove{Node: g.name(), By: "somebody"}}
	case 19:
		n := reg.Nodes[g.name()]
		return registry.Command{Forget: &registry.Forget{Node: n.Name, UUID: n.UUID, Incarnation: n.Incarnation}}
	case 12, 13:
		n := reg.Nodes[g.name()]
		return registry.Command{Leave: &registry.Leave{Node: n.Name, UUID: n.UUID, Incarnation: n.Incarnation}}
	case 14, 15, 16:
		u := g.pick(r.Members)
		n, _ := reg.NodeByUUID(u)
		return forcedFailover(v, protocol.ReplicaIncarnation{UUID: u, Incarnation: n.Incarnation})
	case 0, 1, 2:
		return g.register(reg)
	case 3, 4:
		u := g.pick(append(slices.Clone(r.InSync), r.Members...))
		n, _ := reg.NodeByUUID(u)
		return registrytest.Promote(v, protocol.ReplicaIncarnation{UUID: u, Incarnation: n.Incarnation}, g.subset(r.InSync)...)
	case 5, 6, 7, 8:
		set := g.subset(append(slices.Clone(r.InSync), r.Members...))
		set = slices.DeleteFunc(set, func(u protocol.UUID) bool { return u == r.Primary.UUID && g.rng.IntN(12) > 0 })
		by, e := r.Primary, r.Epoch
		switch g.rng.IntN(12) {
		case 0:
			by.Incarnation = incarnation(by.Incarnation.Count + 1)
		case 1:
			by.UUID = g.pick(r.InSync)
		case 2:
			e++
		}
		return registrytest.Change(v, e, by, append(set, by.UUID)...)
	case 9:
		var known []protocol.UUID
		for _, name := range sortedNames(reg) {
			known = append(known, reg.Nodes[name].UUID)
		}
		return registrytest.Members(v, g.subset(known)...)
	case 10:
		return registrytest.Maintenance(g.name(), g.rng.IntN(2) == 0)
	}
	s := protocol.DefaultSettings()
	s.Retries = g.rng.IntN(5)
	return registry.Command{SetSettings: &registry.SetSettings{Settings: s}}
}

func (g *generator) register(reg registry.Registry) registry.Command {
	name := g.name()
	n := reg.Nodes[name]
	u, b := n.UUID, incarnation(n.Incarnation.Count+uint64(g.rng.IntN(2)))
	if u == "" || g.rng.IntN(4) == 0 {
		u = protocol.UUID(fmt.Sprintf("%s%d", name, g.rng.IntN(4)))
		b = incarnation(uint64(g.rng.IntN(6)))
	}
	c := registrytest.RegisterAs(name, u, b.Count)
	c.Register.Empty = g.rng.IntN(3) > 0
	c.Register.Node.Build.FeatureLevel, c.Register.Node.Async = 1, g.rng.IntN(4) == 0
	return c
}

func (g *generator) name() string { return string(rune('a' + g.rng.IntN(4))) }

func (g *generator) pick(from []protocol.UUID) protocol.UUID {
	if len(from) == 0 || g.rng.IntN(20) == 0 {
		return "nobody"
	}
	return from[g.rng.IntN(len(from))]
}

// subset returns a random subset in random order.
func (g *generator) subset(from []protocol.UUID) []protocol.UUID {
	var out []protocol.UUID
	for _, i := range g.rng.Perm(len(from)) {
		if g.rng.IntN(3) > 0 && !slices.Contains(out, from[i]) {
			out = append(out, from[i])
		}
	}
	return out
}

func sortedNames(reg registry.Registry) []string {
	var out []string
	for name := range reg.Nodes {
		out = append(out, name)
	}
	slices.Sort(out)
	return out
}

func TestApply_RandomCommandsKeepInvariants(t *testing.T) {
	accepted, rejected := map[string]int{}, map[problem.Code]int{}
	for seed := range uint64(15) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			g := &generator{rng: rand.New(rand.NewPCG(seed, 0))}
			var reg, shadow registry.Registry // shadow receives everything as JSON, like another monitor
			reg, _ = reg.Apply(registry.Command{At: testTime, Init: &registry.Init{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
			shadow = jsonRoundTrip(t, reg)
			var snapshots []registry.Registry
			var texts []string
			for i := range 200 {
				c := g.next(reg)
				next, err := reg.Apply(c)
				shadowNext, shadowErr := shadow.Apply(jsonRoundTrip(t, c))
				require.Equal(t, err, shadowErr)
				if err != nil {
					rejected[problem.CodeOf(err)]++
					require.Contains(t, problem.Codes(), problem.CodeOf(err))
					require.True(t, reflect.DeepEqual(reg, next), "a rejected command changed the registry")
					continue
				}
				accepted[commandKind(c)]++
				requireStep(t, reg, next, c)
				reg, shadow = next, shadowNext
				require.Equal(t, toJSON(t, reg.Maps), toJSON(t, shadow.Maps), "two monitors differ")
				if i%20 == 0 {
					snapshots, texts = append(snapshots, reg), append(texts, toJSON(t, reg))
					require.Equal(t, texts[len(texts)-1], toJSON(t, shadow), "two monitors differ")
					shadow = jsonRoundTrip(t, shadow) // restored from a snapshot
				}
			}
			require.Equal(t, toJSON(t, reg), toJSON(t, shadow), "two monitors differ")
			for i, old := range snapshots {
				require.Equal(t, texts[i], toJSON(t, old), "a registry changed after it was published")
			}
		})
	}
	for _, kind := range []string{"register", "promote", "change", "members", "maintenance", "config", "leave", "forced-failover"} {
		require.Greater(t, accepted[kind], 30, "insufficient coverage: %v", accepted)
	}
	for _, code := range []problem.Code{
		problem.StaleVersion, problem.DuplicateNode, problem.StaleRegistry, problem.WouldLoseData, problem.NotPrimary,
		problem.BadRequest, problem.Forbidden,
	} {
		require.Positive(t, rejected[code], "never rejected with %s: %v", code, rejected)
	}
}

func jsonRoundTrip[T any](t *testing.T, v T) T {
	t.Helper()
	var decoded T
	require.NoError(t, json.Unmarshal([]byte(toJSON(t, v)), &decoded))
	return decoded
}

func commandKind(c registry.Command) string {
	switch {
	case c.Register != nil:
		return "register"
	case c.Promote != nil:
		return "promote"
	case c.ChangeInSync != nil:
		return "change"
	case c.SetMembers != nil:
		return "members"
	case c.SetMaintenance != nil:
		return "maintenance"
	case c.SetSettings != nil:
		return "config"
	case c.Remove != nil:
		return "remove"
	case c.Forget != nil:
		return "forget"
	case c.Leave != nil:
		return "leave"
	case c.ForcedFailover != nil:
		return "forced-failover"
	}
	return "other"
}

// requireStep checks the invariants of the transition from old to now.
func requireStep(t *testing.T, old, now registry.Registry, c registry.Command) {
	t.Helper()
	a, b := old.Maps[0], now.Maps[0]
	kind := commandKind(c)
	require.GreaterOrEqual(t, b.Version, a.Version)
	require.GreaterOrEqual(t, b.Epoch, a.Epoch)
	require.GreaterOrEqual(t, now.LastEventID, old.LastEventID)
	if kind == "promote" || kind == "change" || kind == "members" || kind == "forced-failover" {
		require.Equal(t, a.Version+1, b.Version)
	} else if !reflect.DeepEqual(a, b) {
		require.Greater(t, b.Version, a.Version, "a changed configuration has a higher version")
	}
	switch kind {
	case "forced-failover":
		require.Equal(t, a.Epoch+1, b.Epoch)
		require.Equal(t, b.Epoch, b.ForcedEpoch)
		require.Equal(t, []protocol.UUID{b.Primary.UUID}, b.InSync)
	case "promote":
		require.Equal(t, a.Epoch+1, b.Epoch)
		require.True(t, a.IsInSync(b.Primary.UUID) || a.Epoch == 0)
		require.False(t, b.IsDown(b.Primary.UUID))
	default:
		require.Equal(t, a.Epoch, b.Epoch)
		require.Equal(t, a.Primary, b.Primary, "an epoch belongs to one incarnation")
	}
	if kind != "forced-failover" {
		require.Equal(t, a.ForcedEpoch, b.ForcedEpoch)
	}
	if kind != "change" && kind != "forced-failover" && a.Epoch > 0 {
		require.Equal(t, a.InSync, b.InSync, "only the primary changes the in-sync set")
	}
	requireValidConfig(t, b)
	for _, u := range slices.Concat(b.Members, b.InSync) {
		n, ok := now.NodeByUUID(u)
		require.Equal(t, ok && n.Maintenance, b.IsInMaintenance(u), "InMaintenance must match the nodes' flags")
	}
	for _, n := range now.Nodes {
		require.Equal(t, n.Async && !n.Removed, b.IsAsync(n.UUID))
	}
	for _, u := range b.AsyncStandbys {
		require.False(t, kind == "change" && b.IsInSync(u) && !a.IsInSync(u), "an async standby was added to the in-sync set")
		if b.IsMember(u) {
			require.Subset(t, b.AsyncStandbys, b.Members, "an async standby is a member only if there is no other")
		} else {
			require.Equal(t, b.IsInSync(u), b.IsLeaving(u), "an async standby leaves the set")
		}
	}
	for name, n := range old.Nodes {
		m := now.Nodes[name]
		require.NotContains(t, n.Replaced, protocol.ReplicaIncarnation{UUID: m.UUID, Incarnation: m.Incarnation}, "a replaced incarnation returned")
		require.LessOrEqual(t, len(m.Replaced), registry.MaxReplaced)
	}
}

// requireValidConfig checks the invariants of a map configuration.
func requireValidConfig(t *testing.T, r protocol.MapConfig) {
	t.Helper()
	require.Equal(t, r.Epoch > 0, r.IsInSync(r.Primary.UUID), "the primary is in sync from bootstrap onward")
	for _, set := range [][]protocol.UUID{r.InSync, r.Members, r.Leaving, r.InMaintenance} {
		require.Len(t, slices.Compact(slices.Sorted(slices.Values(set))), len(set), "a replica is listed twice")
	}
	require.LessOrEqual(t, r.ForcedEpoch, r.Epoch)
	require.Len(t, r.Addresses, len(r.InSync), "the set has an address for each replica")
	for _, u := range r.InSync {
		require.NotEmpty(t, r.Addresses[u])
	}
	for _, u := range r.InMaintenance {
		require.True(t, r.IsMember(u) || r.IsInSync(u))
		require.Equal(t, r.IsInSync(u), r.IsLeaving(u), "a replica in maintenance leaves the set")
	}
	for _, u := range r.Leaving {
		require.True(t, r.IsInSync(u), "a leaving replica is still in sync")
	}
}

// Commands are decoded from the Raft log. Any input must be either applied or rejected, and must leave the
// configurations valid.
func FuzzApply(f *testing.F) {
	for _, c := range []registry.Command{
		registrytest.Promote(5, replicaID("B", 1), "A"), registrytest.Change(5, 1, replicaID("A", 1), "A", "C"), registrytest.Members(5, "A", "B"),
		registrytest.RegisterAs("A", "A2", 1), registrytest.Maintenance("B", true),
		leave("B", 1), forcedFailover(5, replicaID("C", 1)),
		{},
		{RecordEvent: &registry.HistoryEvent{Kind: "note"}},
	} {
		b, err := json.Marshal(c)
		require.NoError(f, err)
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		var c registry.Command
		if json.Unmarshal(b, &c) != nil {
			return
		}
		reg := registrytest.Bootstrapped(t, "A", "B").Reg
		next, err := reg.Apply(c)
		if err != nil {
			require.Contains(t, problem.Codes(), problem.CodeOf(err))
			require.Equal(t, reg, next)
			return
		}
		for id := range next.Maps {
			require.GreaterOrEqual(t, next.Maps[id].Version, reg.Maps[id].Version)
			requireValidConfig(t, next.Maps[id])
		}
	})
}

func toJSON(t *testing.T, v any) string {
	t.Helper()
	b, err := json.Marshal(v)
	require.NoError(t, err)
	return string(b)
}
