package replication

import (
	"fmt"
	"hash/maphash"
	"os"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

const (
	// exploreStates is the maximum number of states of each exploration at the full size.
	exploreStates = 10_000
	envExplore    = "UNDERSTUDY_EXPLORE" // another maximum
)

// exploration is a breadth-first search. So the first trace that it finds is a shortest
// one.
type exploration struct {
	print   printer
	seen    map[uint64]struct{}
	trail   []trailed
	roots   []*spot
	limit   int
	depth   int
	whole   bool // all states within the bounds were reached
	finding string
	steps   int // length of the trace
}

// trailed says how a state was reached: by a move from an earlier state. A root has a
// name instead.
type trailed struct {
	from uint32
	by   move
}

type reached struct {
	s  *spot
	id uint32
}

func explore(limit int, roots ...*spot) *exploration {
	x := &exploration{
		print: printer{seed: maphash.MakeSeed()}, seen: make(map[uint64]struct{}, limit),
		limit: limit, roots: roots,
	}
	var layer []reached
	for i, s := range roots {
		x.seen[x.print.fingerprint(s)] = struct{}{}
		x.trail = append(x.trail, trailed{from: uint32(i)})
		layer = append(layer, reached{s, uint32(i)})
		if s.ledger.broken != "" {
			x.finding = s.ledger.broken + " (in the root)"
			return x
		}
	}
	for len(layer) > 0 && x.finding == "" {
		layer = x.next(layer)
		if len(layer) > 0 {
			x.depth++
		}
	}
	x.whole = x.finding == "" && len(x.trail) < x.limit
	return x
}

// next returns the states that are one step further.
func (x *exploration) next(layer []reached) (out []reached) {
	var moves []move
	for i, at := range layer {
		layer[i].s = nil // frees memory
		moves = at.s.moves(moves[:0])
		for _, mv := range moves {
			n := at.s.step(mv)
			if n == nil {
				continue
			}
			if n.ledger.broken != "" {
				x.found(at, mv, n)
				return nil
			}
			sum := x.print.fingerprint(n)
			if _, ok := x.seen[sum]; ok {
				continue
			}
			x.seen[sum] = struct{}{}
			if len(x.trail) >= x.limit {
				return nil
			}
			out = append(out, reached{n, uint32(len(x.trail))})
			x.trail = append(x.trail, trailed{at.id, mv})
		}
	}
	return out
}

// found replays the trace to a violation from its root, and describes it.
func (x *exploration) found(at reached, mv move, end *spot) {
	moves := []move{mv}
	id := at.id
	for x.trail[id].from != id {
		moves = append(moves, x.trail[id].by)
		id = x.trail[id].from
	}
	s := x.roots[id]
	lines := []string{"     " + s.summary()}
	for i, move := range slices.Backward(moves) {
		lines = append(lines, fmt.Sprintf("%3d  %s", len(moves)-i, s.describe(move)))
		if s = s.step(move); s.ledger.broken == "" {
			lines = append(lines, "     "+s.summary())
		}
	}
	x.steps = len(moves)
	x.finding = fmt.Sprintf("%s\n%s", end.ledger.broken, strings.Join(lines, "\n"))
}

// TestExploration reaches every state of a small cluster within bounds, or the nearest
// ones up to a number, and checks the invariants in each. It uses real replicas and a
// real registry, and tries every order of events. It begins with A alone (born), with
// all nodes in sync (joined), or with a third node that is behind (behind).
//
// There is no clock. What a timeout would cause is caused by other events: a primary
// notices a broken connection, a standby reports trouble, or a promotion marks replicas
// as down. The monitor's decisions are free: it may promote any registered boot, based
// on any recent version, and the registry accepts or refuses that. Configurations and
// requests may arrive at any time and repeatedly, until the bounds make them too old.
// Loss is covered by messages that never arrive.
//
// A process that dies restarts at once, but does nothing before a message reaches it. A
// crash keeps all unsynced records or none.
//
// Not explored are reads at standbys, changes of members, maintenance and leaving
// nodes; the simulation covers them. Seals are not explored because they only make a
// primary wait, and promotions are possible at any moment here. Overrides are not,
// because they may lose writes.
//
// The scope "every step" separates all steps between which a crash or a late message
// can matter. The other scopes combine steps whose order does not matter for the rest
// of the cluster:
//   - a role change, from the configuration to the epoch-start
//   - a write and its sync (so only "every step" loses unsynced records)
//   - a handshake, from the connection to the primary's answer
//   - all messages that wait in one direction of a connection, except the handshake's
//     answer
//   - a start and the registration
//
// A primary checks its standbys after each event.
func TestExploration(t *testing.T) {
	for _, c := range scopes() {
		t.Run(c.name, func(t *testing.T) { c.explore(t) })
	}
}

func (c scope) explore(t *testing.T) {
	for _, root := range c.roots {
		t.Run(root.name, func(t *testing.T) {
			limit := testsize.Choose(exploreStates/4, exploreStates)
			if n, err := strconv.Atoi(os.Getenv(envExplore)); err == nil {
				limit = n
			}
			defer debug.SetGCPercent(debug.SetGCPercent(400)) // there is hardly any garbage to collect
			begun := time.Now()
			x := explore(limit, root.of(&c.bounds))
			took := time.Since(begun)
			t.Logf("%d states, depth %d, all: %v, %.0f states/s", len(x.trail), x.depth, x.whole, float64(len(x.trail))/took.Seconds())
			require.Empty(t, x.finding, "%s, %s: found in %d steps: %s", c.name, root.name, x.steps, x.finding)
		})
	}
}

func TestRootsAreQuiet(t *testing.T) {
	behind := behindAt(&bounds{nodes: 3, late: 1, wires: 1})
	require.Empty(t, behind.ledger.broken)
	require.Equal(t, protocol.Position{Epoch: 1, Seq: 2}, behind.ledger.top, behind.summary())
	require.Len(t, behind.record().InSync, 2, behind.summary())
	require.Equal(t, protocol.Position{Epoch: 1, Seq: 1}, behind.machines[2].last(), behind.summary())
	for _, c := range scopes() {
		born, joined := bornAt(&c.bounds), joinedAt(&c.bounds)
		require.Empty(t, born.ledger.broken+joined.ledger.broken)
		require.True(t, born.machines[0].core.Primary().Alone())
		require.Len(t, joined.record().InSync, c.bounds.nodes, joined.summary())
		require.Equal(t, c.bounds.nodes, joined.machines[0].core.Primary().Copies())
		require.Equal(t, joined.record().Version, joined.machines[0].core.record.Version, joined.summary())
		for _, w := range joined.wires {
			require.Empty(t, append(w.up, w.down...))
		}
	}
}
