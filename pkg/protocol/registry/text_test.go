package registry_test

import (
	"strconv"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// Whatever a history event is made of, its text is one line that every reader takes.
func TestTextsOfTheHistoryAreBounded(t *testing.T) {
	for text, want := range map[string]string{
		"": "",
		strings.Repeat("a", protocol.MaxDetail-1):      strings.Repeat("a", protocol.MaxDetail-1),
		strings.Repeat("a", protocol.MaxDetail):        strings.Repeat("a", protocol.MaxDetail),
		strings.Repeat("a", protocol.MaxDetail+1):      strings.Repeat("a", protocol.MaxDetail-3) + "…",
		strings.Repeat("ä", protocol.MaxDetail):        strings.Repeat("ä", protocol.MaxDetail/2-2) + "…",
		"one\ntwo\x00three\x1b":                        "one two three ",
		"a\xffb":                                       "a\uFFFDb",
		strings.Repeat("\xff\x01", protocol.MaxDetail): strings.Repeat("\uFFFD ", protocol.MaxDetail/4-1) + "…",
	} {
		g, err := registry.Registry{}.Apply(registry.Command{Note: &registry.HistoryEvent{Detail: text}})
		require.NoError(t, err)
		got := g.History[0].Detail
		require.True(t, utf8.ValidString(got))
		require.LessOrEqual(t, len(got), protocol.MaxDetail)
		require.Equal(t, want, got)
	}
}

func TestNodesAreBoundedInNumber(t *testing.T) {
	g := registry.Registry{Cluster: "c", Nodes: map[string]registry.NodeEntry{}}
	add := func(i int) (err error) {
		b := protocol.Boot{Count: 1, Nonce: "b"}
		name := "app" + strconv.Itoa(i)
		g, err = g.Apply(registry.Command{Register: &registry.Register{Empty: true, Node: registry.NodeEntry{Name: name, UUID: protocol.UUID(name), Boot: b, Address: "a:1"}}})
		return err
	}
	for i := range registry.MaxNodes {
		require.NoError(t, add(i))
	}
	require.NoError(t, add(0), "it is there already")
	before := g
	require.ErrorContains(t, add(registry.MaxNodes), "there are 1000 nodes, and no more are possible")
	require.Equal(t, before, g)
}

func TestMapsAreBoundedInNumber(t *testing.T) {
	c := registrytest.Founded(t)
	create := func(i int) registry.Command {
		return registry.Command{CreateMap: &registry.CreateMap{Map: protocol.MapID(i), Name: "m" + strconv.Itoa(i), Nodes: []protocol.ReplicaBoot{{UUID: "A", Boot: c.Reg.Nodes["A"].Boot}}}}
	}
	drop := func(i int) registry.Command {
		return registry.Command{DropMap: &registry.DropMap{Map: protocol.MapID(i), Name: "m" + strconv.Itoa(i)}}
	}
	c.Does(create(1))
	for i := 2; i < protocol.MaxMaps-1; i++ { // a command for each would take long
		r := c.Reg.Maps[1]
		r.Map, r.Name = protocol.MapID(i), "m"+strconv.Itoa(i)
		c.Reg.Maps[r.Map] = r
	}
	c.Does(create(protocol.MaxMaps - 1))
	require.Len(t, c.Reg.Maps, 1000, "with the map default")
	require.Contains(t, c.Refuses(problem.StaleVersion, create(protocol.MaxMaps)), "there are 1000 maps, and no more are possible: drop one first")
	c.Does(drop(7))
	c.Does(create(protocol.MaxMaps))

	// The newest dropped maps are remembered.
	for i := 1; i < protocol.MaxDropped-1; i++ {
		c.Reg.Dropped = append(c.Reg.Dropped, protocol.MapID(protocol.MaxMaps+i))
	}
	c.Does(drop(8))
	require.Len(t, c.Reg.Dropped, 1000)
	require.Contains(t, c.Reg.Dropped, protocol.MapID(7))
	c.Does(drop(9))
	require.Len(t, c.Reg.Dropped, 1000)
	require.NotContains(t, c.Reg.Dropped, protocol.MapID(7))
	require.Contains(t, c.Reg.Dropped, protocol.MapID(9))
}
