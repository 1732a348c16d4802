package registry_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
	"understudy.example/pkg/status/eventlog"
)

var testTime = time.Date(2026, 3, 14, 15, 9, 26, 0, time.UTC)

// incarnation returns the nth incarnation of a test node.
func incarnation(n uint64) protocol.Incarnation {
	return protocol.Incarnation{Count: n, Nonce: fmt.Sprintf("n%d", n)}
}

// replicaID returns the nth incarnation of replica u.
func replicaID(u protocol.UUID, n uint64) protocol.ReplicaIncarnation {
	return protocol.ReplicaIncarnation{UUID: u, Incarnation: incarnation(n)}
}

func TestInit_ValidatesCommand(t *testing.T) {
	c := &registrytest.Cluster{T: t}
	bad := protocol.DefaultSettings()
	bad.Retries = 0
	c.RequireRejected(problem.BadRequest, registry.Command{Init: &registry.Init{Settings: protocol.DefaultSettings()}})
	c.RequireRejected(problem.BadRequest, registry.Command{Init: &registry.Init{Cluster: "c-1", Settings: bad}})
	c.RequireRejected(problem.WrongCluster, registrytest.Register("A", 1))
	c.MustApply(registry.Command{Init: &registry.Init{Cluster: "c-1", Settings: protocol.DefaultSettings()}})
	require.Equal(t, "c-1", c.Reg.Cluster)
	require.Equal(t, protocol.DefaultSettings(), c.Reg.Settings)
	c.RequireRejected(problem.WrongCluster, registry.Command{Init: &registry.Init{Cluster: "c-2", Settings: protocol.DefaultSettings()}})
	c.RequireRejected(problem.BadRequest, registry.Command{})
}

func TestSetSettings_ValidatesSettings(t *testing.T) {
	c := registrytest.Initialized(t)
	s := protocol.DefaultSettings()
	s.Paused = true
	c.MustApply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}})
	require.True(t, c.Reg.Settings.Paused)
	s.MinReplicas = 5
	wantErr := c.RequireRejected(problem.BadRequest, registry.Command{SetSettings: &registry.SetSettings{Settings: s}})
	require.Contains(t, wantErr, "min-replicas")
}

// A min-replicas above the number of in-sync replicas would block all writes.
func TestSetSettings_RejectsUnsatisfiableMinReplicas(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	s := c.Reg.Settings
	s.ReplicationFactor = 9
	c.MustApply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}}) // does not change min-replicas
	s.MinReplicas = 3
	wantErr := c.RequireRejected(problem.BadRequest, registry.Command{SetSettings: &registry.SetSettings{Settings: s}})
	require.Contains(t, wantErr, "all writes would be rejected (in-sync replicas: 2). Bring more in sync first, or retry with --force (HTTP: ?force=true)")
	s.MinReplicas = 2
	c.MustApply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}})
	s.MinReplicas = 3
	c.MustApply(registry.Command{SetSettings: &registry.SetSettings{Settings: s, Force: true}})
	s.Paused, s.MinReplicas = true, 3
	c.MustApply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}}) // min-replicas is unchanged
	s.MinReplicas = 1
	c.MustApply(registry.Command{SetSettings: &registry.SetSettings{Settings: s}})
}

func TestHistory_IsOrderedAndBounded(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "C"))
	e := c.LastEvent()
	require.Equal(t, "in-sync set: added C, removed B (test)", eventlog.Describe(e).Message)
	require.Equal(t, c.Reg.LastEventID, e.ID)
	require.Equal(t, c.Version(), e.Version)
	require.Equal(t, testTime, e.At)
	c.MustApply(registrytest.Change(c.Version(), 1, replicaID("A", 1), "A", "C"))
	require.Equal(t, "in-sync set: unchanged (test)", eventlog.Describe(c.LastEvent()).Message)

	for i := range registry.MaxHistory + 5 {
		c.Reg, _ = c.Reg.Apply(registry.Command{At: testTime, RecordEvent: &registry.HistoryEvent{Kind: "note", Note: fmt.Sprint(i)}})
	}
	require.Len(t, c.Reg.History, registry.MaxHistory)
	require.Equal(t, fmt.Sprint(registry.MaxHistory+4), c.LastEvent().Note)
	ids := slices.IsSortedFunc(c.Reg.History, func(a, b registry.HistoryEvent) int { return int(a.ID) - int(b.ID) })
	require.True(t, ids)
}

// Two registries derived from the same parent must not overwrite each other's history.
func TestHistory_IsNotShared(t *testing.T) {
	c := registrytest.Initialized(t)
	for range 5 { // the history's array now has spare capacity
		one, _ := c.Reg.Apply(registry.Command{RecordEvent: &registry.HistoryEvent{Note: "one"}})
		two, _ := c.Reg.Apply(registry.Command{RecordEvent: &registry.HistoryEvent{Note: "two"}})
		require.Equal(t, "one", one.History[len(one.History)-1].Note)
		require.Equal(t, "two", two.History[len(two.History)-1].Note)
		c.Reg = two
	}
}

// Each monitor batches the log differently, but all must arrive at the same registry.
func TestApplyAll_EqualsSequentialApply(t *testing.T) {
	for seed := range uint64(6) {
		g := &generator{rng: rand.New(rand.NewPCG(seed, 1))}
		initCommand := &registry.Init{Cluster: "c-1", Settings: protocol.DefaultSettings()}
		reg, _ := registry.Registry{}.Apply(registry.Command{At: testTime, Init: initCommand})
		for range 20 {
			reg.History = slices.Grow(reg.History, 100) // an append that fails to copy would write here
			spareCapacity := reg.History[len(reg.History):cap(reg.History)]
			before, single := toJSON(t, reg), reg
			var commands []registry.Command
			var want []any
			for range 1 + g.rng.IntN(20) {
				c := g.next(single)
				if g.rng.IntN(8) == 0 {
					// This command modifies the default map before it is rejected.
					c = registry.Command{EndRestore: &registry.EndRestore{Maps: []protocol.MapID{protocol.DefaultMap, 7}}}
				}
				next, err := single.Apply(c)
				single, commands, want = next, append(commands, c), append(want, err)
			}
			batch, rejections := reg.ApplyAll(commands...)
			for i, err := range rejections {
				require.Equal(t, want[i], err)
			}
			require.Equal(t, single, batch)
			require.Equal(t, before, toJSON(t, reg), "the older registry has changed")
			require.Zero(t, spareCapacity[0], "the older registry's history was written to")
			reg = batch
		}
	}
}

// Primaries retry their proposals while the monitor is busy. Copying all maps for each rejected retry would keep it
// busy.
func TestApplyAll_RejectionsShareOneCopy(t *testing.T) {
	const count = 100
	reg := registry.Registry{Cluster: "c-1", Maps: map[protocol.MapID]protocol.MapConfig{}}
	for id := range protocol.MapID(count) {
		reg.Maps[id] = protocol.MapConfig{Map: id, Version: 2}
	}
	stale := slices.Repeat([]registry.Command{{At: testTime, ChangeInSync: &protocol.ChangeInSync{Version: 1}}}, count)
	allocations := testing.AllocsPerRun(1, func() {
		_, rejections := reg.ApplyAll(stale...)
		require.Error(t, rejections[count-1])
	})
	require.Less(t, allocations, float64(count*count/2))
}

func TestHistory_ListsChangedSettings(t *testing.T) {
	before, now := protocol.DefaultSettings(), protocol.DefaultSettings()
	reg := registry.Registry{Settings: before}
	unchanged, err := reg.Apply(registry.Command{SetSettings: &registry.SetSettings{Settings: now}})
	require.NoError(t, err)
	require.Empty(t, unchanged.History, "no setting changed")
	now.Paused, now.ReplaceAfter = true, 0
	reg, err = reg.Apply(registry.Command{SetSettings: &registry.SetSettings{Settings: now}})
	require.NoError(t, err)
	require.Equal(t, now, reg.Settings)
	require.Len(t, reg.History, 1)
	require.Equal(t, "settings changed from replace-after=30s, paused=false to replace-after=0s, paused=true", eventlog.Describe(reg.History[0]).Message)
}

// An event's detail must be a single line of bounded, valid UTF-8, whatever the input.
func TestHistory_SanitizesNote(t *testing.T) {
	const maxNote = protocol.MaxDetail / 2
	for text, want := range map[string]string{
		"":                                  "",
		strings.Repeat("a", maxNote-1):      strings.Repeat("a", maxNote-1),
		strings.Repeat("a", maxNote):        strings.Repeat("a", maxNote),
		strings.Repeat("a", maxNote+1):      strings.Repeat("a", maxNote-3) + "…",
		strings.Repeat("ä", maxNote):        strings.Repeat("ä", maxNote/2-2) + "…",
		"one\ntwo\x00three\x1b":             "one two three ",
		"a\xffb":                            "a\uFFFDb",
		strings.Repeat("\xff\x01", maxNote): strings.Repeat("\uFFFD ", maxNote/4-1) + "…",
	} {
		g, err := registry.Registry{}.Apply(registry.Command{RecordEvent: &registry.HistoryEvent{Note: text}})
		require.NoError(t, err)
		got := g.History[0].Note
		require.True(t, utf8.ValidString(got))
		require.LessOrEqual(t, len(got), maxNote)
		require.Equal(t, want, got)
	}
}

func TestCreateMap_LimitsMapCount(t *testing.T) {
	c := registrytest.Initialized(t)
	create := func(i int) registry.Command {
		return registry.Command{
			CreateMap: &registry.CreateMap{
				Map: protocol.MapID(i), Name: "m" + strconv.Itoa(i),
				Nodes: []protocol.ReplicaIncarnation{{UUID: "A", Incarnation: c.Reg.Nodes["A"].Incarnation}},
			},
		}
	}
	drop := func(i int) registry.Command {
		return registry.Command{DropMap: &registry.DropMap{Map: protocol.MapID(i), Name: "m" + strconv.Itoa(i)}}
	}
	c.MustApply(create(1))
	for i := 2; i < protocol.MaxMaps-1; i++ { // faster than one command per map
		r := c.Reg.Maps[1]
		r.Map, r.Name = protocol.MapID(i), "m"+strconv.Itoa(i)
		c.Reg.Maps[r.Map] = r
	}
	c.MustApply(create(protocol.MaxMaps - 1))
	require.Len(t, c.Reg.Maps, 1000, "including the default map")
	require.Contains(t, c.RequireRejected(problem.StaleVersion, create(protocol.MaxMaps)), "the limit of 1000 maps is reached: delete one first")
	c.MustApply(drop(7))
	c.MustApply(create(protocol.MaxMaps))

	// Only the most recently dropped maps are remembered.
	for i := 1; i < protocol.MaxDropped-1; i++ {
		c.Reg.Dropped = append(c.Reg.Dropped, protocol.MapID(protocol.MaxMaps+i))
	}
	c.MustApply(drop(8))
	require.Len(t, c.Reg.Dropped, 1000)
	require.Contains(t, c.Reg.Dropped, protocol.MapID(7))
	c.MustApply(drop(9))
	require.Len(t, c.Reg.Dropped, 1000)
	require.NotContains(t, c.Reg.Dropped, protocol.MapID(7))
	require.Contains(t, c.Reg.Dropped, protocol.MapID(9))
}
