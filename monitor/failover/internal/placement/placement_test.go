package placement

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// plan returns the plan for a map with replication factor 2 and primary a. members and inSync contain one letter per
// node. edit modifies the initially healthy nodes a to d.
func plan(members, inSync string, edit func(n []Node)) *Plan {
	var nodes []Node
	for _, u := range uuids("abcd") {
		entry := registry.NodeEntry{Name: string(u), UUID: u, Priority: protocol.DefaultPriority}
		nodes = append(nodes, Node{Entry: entry, Available: true, Healthy: true})
	}
	edit(nodes)
	config := protocol.MapConfig{Primary: protocol.ReplicaIncarnation{UUID: "a"}, Members: uuids(members), InSync: uuids(inSync)}
	return New(config, protocol.DefaultSettings(), nodes)
}

func uuids(letters string) (list []protocol.UUID) {
	for _, letter := range letters {
		list = append(list, protocol.UUID(letter))
	}
	return list
}

func TestPlan_NextMemberChange(t *testing.T) {
	removeB := func(n []Node) { n[1].Entry.Removed = true }
	for name, test := range map[string]struct {
		members, inSync string
		edit            func(n []Node)
		kind            Kind
		want            string
	}{
		"least loaded spare joins":      {"a", "a", func(n []Node) { n[1].Replicas = 1 }, Grow, "ac"},
		"priority 0 joins last":         {"a", "a", func(n []Node) { n[1].Entry.Priority = 0 }, Grow, "ac"},
		"unhealthy node is not a spare": {"a", "a", func(n []Node) { n[1].Healthy = false }, Grow, "ac"},
		"missing member is swapped":     {"ab", "a", func(n []Node) { n[1].Missing = true }, Leave, "ac"},
		"needed member stays":           {"ab", "ab", removeB, AddExtra, "abc"},
		"spare is still catching up":    {"abc", "ab", removeB, None, ""},
		"spare has caught up":           {"abc", "abc", removeB, Leave, "ac"},
		"most loaded surplus leaves":    {"abc", "abc", func(n []Node) { n[0].Replicas, n[1].Replicas = 9, 5 }, Leave, "ac"},
	} {
		t.Run(name, func(t *testing.T) {
			p := plan(test.members, test.inSync, test.edit)
			kind, change := p.Next(true)
			require.Equal(t, test.kind, kind)
			if kind != None {
				require.Equal(t, uuids(test.want), change.Members)
			}
			unsettled, _ := p.Next(false)
			require.Equal(t, kind == Grow, unsettled != None, "only growth needs no serving primary")
		})
	}
}

func TestPlan_RebalanceNeedsDifferenceOfTwo(t *testing.T) {
	require.Nil(t, plan("ab", "ab", func(n []Node) { n[1].Replicas = 1 }).Rebalance())
	require.Equal(t, uuids("abc"), plan("ab", "ab", func(n []Node) { n[1].Replicas = 2 }).Rebalance().Members)
}
