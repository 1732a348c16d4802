package replication

import (
	"fmt"
	"hash/maphash"
	"maps"
	"os"
	"reflect"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
)

const (
	// exploreStates is the maximum number of states per exploration in the full suite.
	exploreStates = 10_000
	envExplore    = "UNDERSTUDY_EXPLORE" // overrides exploreStates
)

// exploration is a breadth-first search, so the first counterexample it finds is a shortest one.
type exploration struct {
	hasher         fingerprinter
	seen           map[uint64]struct{}
	trail          []edge
	roots          []*clusterState
	limit          int
	depth          int
	exhaustive     bool // all states within the bounds were reached
	counterexample string
	steps          int // length of the counterexample
}

// edge records how a state was first reached: by a move from an earlier state. A root points to itself.
type edge struct {
	from uint32
	by   move
}

type visitedState struct {
	s  *clusterState
	id uint32
}

func explore(limit int, roots ...*clusterState) *exploration {
	x := &exploration{
		hasher: fingerprinter{seed: maphash.MakeSeed()}, seen: make(map[uint64]struct{}, limit),
		limit: limit, roots: roots,
	}
	var layer []visitedState
	for i, s := range roots {
		x.seen[x.hasher.fingerprint(s)] = struct{}{}
		x.trail = append(x.trail, edge{from: uint32(i)})
		layer = append(layer, visitedState{s, uint32(i)})
		if s.checker.violation != "" {
			x.counterexample = s.checker.violation + " (in the root)"
			return x
		}
	}
	for len(layer) > 0 && x.counterexample == "" {
		layer = x.next(layer)
		if len(layer) > 0 {
			x.depth++
		}
	}
	x.exhaustive = x.counterexample == "" && len(x.trail) < x.limit
	return x
}

// next returns the unseen successors of layer.
func (e *exploration) next(layer []visitedState) (out []visitedState) {
	var moves []move
	for i, at := range layer {
		layer[i].s = nil // allow garbage collection
		moves = at.s.moves(moves[:0])
		for _, mv := range moves {
			n := at.s.step(mv)
			if n == nil {
				continue
			}
			if n.checker.violation != "" {
				e.recordViolation(at, mv, n)
				return nil
			}
			sum := e.hasher.fingerprint(n)
			if _, ok := e.seen[sum]; ok {
				continue
			}
			e.seen[sum] = struct{}{}
			if len(e.trail) >= e.limit {
				return nil
			}
			out = append(out, visitedState{n, uint32(len(e.trail))})
			e.trail = append(e.trail, edge{at.id, mv})
		}
	}
	return out
}

// recordViolation replays the path from the root to a violation, and formats it as a trace.
func (e *exploration) recordViolation(at visitedState, mv move, end *clusterState) {
	moves := []move{mv}
	id := at.id
	for e.trail[id].from != id {
		moves = append(moves, e.trail[id].by)
		id = e.trail[id].from
	}
	s := e.roots[id]
	lines := []string{"     " + s.summary()}
	for i, move := range slices.Backward(moves) {
		lines = append(lines, fmt.Sprintf("%3d  %s", len(moves)-i, s.describe(move)))
		s = s.step(move)
		if s.checker.violation == "" {
			lines = append(lines, "     "+s.summary())
		}
	}
	e.steps = len(moves)
	e.counterexample = fmt.Sprintf("%s\n%s", end.checker.violation, strings.Join(lines, "\n"))
}

// TestExploration is a bounded model check of real replicas and a real registry. It tries every interleaving of events
// in a small cluster, breadth first up to a state limit, and checks the invariants in each state. It starts with A
// alone (bootstrapped), with all nodes in sync (joined), or with a lagging third node (behind).
//
// There is no clock. Other events stand in for timeouts: a primary notices a broken connection, a standby reports a
// fault, or a promotion marks replicas as down. The monitor is nondeterministic: it may promote any registered
// incarnation based on any recent version, and the registry accepts or rejects the command. Configurations and requests
// may arrive at any time and repeatedly, until they fall outside the bounds. Message loss is modeled by never
// delivering a message.
//
// A crashed process restarts immediately but is idle until a message arrives. A crash keeps either all unsynced records
// or none.
//
// Standby reads, membership changes, maintenance and leaving nodes are left to the simulation. Quiescing is omitted
// because it only makes a primary wait, and the model allows a promotion at any moment. Forced failovers are omitted
// because they may lose writes.
//
// The "every step" scope separates all steps between which a crash or a delayed message can matter. The other scopes
// merge steps whose order is invisible to the rest of the cluster:
//   - a role change, from the configuration to the epoch-start
//   - a write and its sync (so only "every step" loses unsynced records)
//   - a handshake, from the connection to the primary's response
//   - all messages queued in one direction of a connection, except the handshake response
//   - a process start and its registration
//
// In those scopes, a primary checks its standbys after each event.
func TestExploration(t *testing.T) {
	for _, c := range scopes() {
		t.Run(c.name, func(t *testing.T) { c.explore(t) })
	}
}

func (s scope) explore(t *testing.T) {
	for _, root := range s.roots {
		t.Run(root.name, func(t *testing.T) {
			limit := testsize.Choose(t, exploreStates/4, exploreStates)
			if n, err := strconv.Atoi(os.Getenv(envExplore)); err == nil {
				limit = n
			}
			defer debug.SetGCPercent(debug.SetGCPercent(400)) // the search produces little garbage
			start := time.Now()
			x := explore(limit, root.build(&s.bounds))
			elapsed := time.Since(start)
			t.Logf("%d states, depth %d, all: %v, %.0f states/s", len(x.trail), x.depth, x.exhaustive, float64(len(x.trail))/elapsed.Seconds())
			require.Empty(t, x.counterexample, "%s, %s: found in %d steps: %s", s.name, root.name, x.steps, x.counterexample)
		})
	}
}

func TestExploration_RootsAreQuiescent(t *testing.T) {
	behind := behindState(&bounds{nodes: 3, maxStale: 1, conns: 1})
	require.Empty(t, behind.checker.violation)
	require.Equal(t, protocol.Position{Epoch: 1, Seq: 2}, behind.checker.maxAcked, behind.summary())
	require.Len(t, behind.config().InSync, 2, behind.summary())
	require.Equal(t, protocol.Position{Epoch: 1, Seq: 1}, behind.machines[2].last(), behind.summary())
	for _, c := range scopes() {
		bootstrapped, joined := bootstrappedState(&c.bounds), joinedState(&c.bounds)
		require.Empty(t, bootstrapped.checker.violation+joined.checker.violation)
		require.True(t, bootstrapped.machines[0].core.Primary().IsAlone())
		require.Len(t, joined.config().InSync, c.bounds.nodes, joined.summary())
		require.Equal(t, c.bounds.nodes, joined.machines[0].core.Primary().MaximalSetSize())
		require.Equal(t, joined.config().Version, joined.machines[0].core.config.Version, joined.summary())
		for _, conn := range joined.conns {
			require.Empty(t, append(conn.up, conn.down...))
		}
	}
}

// bootstrappedState returns a state in which A is serving alone as the primary of epoch 1, and the other nodes have
// just started.
func bootstrappedState(b *bounds) *clusterState {
	s := &clusterState{b: b, maxVersion: ^protocol.Version(0)}
	coarse := *b
	coarse.fineGrained = false
	s.b = &coarse
	s.apply(registry.Command{Init: &registry.Init{Cluster: "c", Settings: protocol.DefaultSettings()}})
	var all []protocol.UUID
	for i := range maxNodes {
		s.machines[i], s.copied[i] = &machine{directories: 1}, true
		if i < b.nodes {
			s.start(i)
			all = append(all, directoryUUID(i, 1))
		}
	}
	s.apply(registry.Command{SetMembers: &registry.SetMembers{Members: all}})
	s.apply(registry.Command{Promote: &registry.Promote{Version: s.config().Version, Primary: s.machines[0].self}})
	s.applyMove(move{kind: moveConfig, a: 0, b: uint8(len(s.configs) - 1)})
	return s.asRoot(b)
}

// joinedState returns a state in which all nodes are in sync and nothing is pending.
func joinedState(b *bounds) *clusterState {
	s := bootstrappedState(b)
	return s.inCoarseSteps(b, func() { s.join(b.nodes) })
}

// behindState returns a state in which A and B are in sync and C has only the first record. A has acknowledged a second
// record, which B does not yet know to be committed.
func behindState(b *bounds) *clusterState {
	s := bootstrappedState(b)
	return s.inCoarseSteps(b, func() {
		s.applyMove(move{kind: moveConfig, a: 2, b: uint8(len(s.configs) - 1)})
		s.applyMove(move{kind: moveDial, a: 2})
		s.deliver(s.current(2), true)
		s.applyMove(move{kind: moveBreak, a: uint8(s.current(2))})
		s.applyMove(move{kind: moveNoticeBreak})
		s.dropDeadConns()
		s.join(2)
		s.applyMove(move{kind: moveWrite})
		s.deliver(s.current(1), true)
		s.deliver(s.current(1), false)
		conn := s.mutableConn(s.current(1))
		conn.down, conn.broken, conn.primaryClosed = nil, true, true
		s.dropDeadConns()
	})
}

func (s *clusterState) inCoarseSteps(b *bounds, do func()) *clusterState {
	coarse := *b
	coarse.fineGrained = false
	s.b, s.maxVersion = &coarse, ^protocol.Version(0)
	do()
	return s.asRoot(b)
}

// join brings the first n nodes into the in-sync set.
func (s *clusterState) join(n int) {
	for range 40 {
		for i := range n {
			s.applyMove(move{kind: moveConfig, a: uint8(i), b: uint8(len(s.configs) - 1)})
			if i > 0 && s.current(i) < 0 {
				s.applyMove(move{kind: moveDial, a: uint8(i)})
			}
		}
		for k := range s.conns {
			s.deliver(k, true)
			s.deliver(k, false)
		}
		for _, c := range s.requests {
			if s.apply(registry.Command{ChangeInSync: &c}) {
				break
			}
		}
	}
}

// asRoot discards the state's history so that an exploration can start from it.
func (s *clusterState) asRoot(b *bounds) *clusterState {
	s.b = b
	s.prune(1)
	s.requests = nil
	s.copied = [maxNodes]bool{}
	s.maxVersion = s.config().Version + b.versions
	s.checkInvariants()
	return s
}

type scope struct {
	name   string
	bounds bounds
	roots  []root
}

// root is an initial state of an exploration.
type root struct {
	name  string
	build func(*bounds) *clusterState
}

func scopes() []scope {
	both := []root{{"bootstrapped", bootstrappedState}, {"joined", joinedState}}
	return []scope{
		{"two nodes, every step", bounds{nodes: 2, fineGrained: true, epochs: 2, writes: 1, crashes: 1, versions: 3, maxStale: 2, conns: 1}, both},
		{"two nodes", bounds{nodes: 2, epochs: 3, writes: 1, crashes: 1, breaks: 1, versions: 4, maxStale: 2, conns: 1}, both},
		{"two nodes, late", bounds{nodes: 2, epochs: 2, writes: 1, breaks: 2, versions: 4, maxStale: 3, conns: 2}, both},
		{"two nodes, reads", bounds{nodes: 2, epochs: 2, writes: 1, reads: 2, breaks: 1, versions: 4, maxStale: 2, conns: 1}, both},
		{"two nodes, overlapping reads", bounds{nodes: 2, epochs: 2, writes: 1, reads: 3, overlaps: 1, versions: 2, maxStale: 2, conns: 1}, both[1:]},
		{"two nodes, lost disk", bounds{nodes: 2, epochs: 2, writes: 1, losses: 1, versions: 5, maxStale: 2, conns: 1}, both},
		{"two nodes, slow truncation", bounds{nodes: 2, epochs: 2, writes: 1, versions: 2, maxStale: 2, conns: 1, slowTruncation: true}, both[1:]},
		{"three nodes, one behind", bounds{nodes: 3, epochs: 3, versions: 3, maxStale: 1, conns: 1}, []root{{"behind", behindState}}},
		{"three nodes", bounds{nodes: 3, epochs: 2, writes: 1, breaks: 1, versions: 4, maxStale: 2, conns: 1}, both},
	}
}

// fingerprinter hashes states so that states with the same future behavior are equal. It omits times, connection IDs,
// set order and texts. With three nodes, it treats B and C as symmetric.
type fingerprinter struct {
	seed maphash.Seed
	buf  []byte
	swap bool // swap B and C
}

func (f *fingerprinter) fingerprint(s *clusterState) uint64 {
	f.swap = false
	sum := f.sum(s)
	if s.b.nodes == 3 {
		f.swap = true
		sum = min(sum, f.sum(s))
	}
	return sum
}

func (f *fingerprinter) sum(s *clusterState) uint64 {
	f.buf = f.buf[:0]
	f.put(s.writes, s.reads, s.crashes, s.losses, s.breaks, s.clockSteps)
	for i := range s.b.nodes {
		i = f.index(i)
		n := s.reg.Nodes[nodeName(i)]
		f.incarnation(protocol.ReplicaIncarnation{UUID: n.UUID, Incarnation: n.Incarnation})
	}
	for _, r := range s.configs {
		f.put(int(r.Version), int(r.Epoch), f.set(r.InSync), f.set(r.Members), f.set(r.Down))
		f.incarnation(r.Primary)
	}
	f.list(len(s.requests), func(i int) {
		c := s.requests[i]
		f.put(int(c.Version), int(c.Epoch), f.set(c.InSync))
		f.incarnation(c.Primary)
		for dirIndex := 1; dirIndex <= 2; dirIndex++ {
			for i := range maxNodes {
				for _, b := range c.Added {
					if b.UUID == directoryUUID(f.index(i), dirIndex) {
						f.incarnation(b)
					}
				}
			}
		}
	})
	for i := range s.b.nodes {
		f.machine(s.machines[f.index(i)])
	}
	f.list(len(s.conns), func(i int) { f.conn(s, s.conns[i]) })
	f.checker(&s.checker)
	return maphash.Bytes(f.seed, f.buf)
}

// index returns the index of node i after the swap.
func (f *fingerprinter) index(i int) int {
	if f.swap && i > 0 {
		return 3 - i
	}
	return i
}

func (f *fingerprinter) put(values ...int) {
	for _, v := range values {
		f.buf = append(f.buf, byte(v))
	}
}

func (f *fingerprinter) flag(flags ...bool) {
	for _, set := range flags {
		if set {
			f.buf = append(f.buf, 1)
		} else {
			f.buf = append(f.buf, 0)
		}
	}
}

// uuid encodes u, with 0 for none.
func (f *fingerprinter) uuid(u protocol.UUID) int {
	if u == "" {
		return 0
	}
	i, dirIndex := parseUUID(u)
	return f.index(i)*2 + dirIndex
}

func (f *fingerprinter) set(us []protocol.UUID) int {
	bits := 0
	for _, u := range us {
		bits |= 1 << f.uuid(u)
	}
	return bits
}

func (f *fingerprinter) incarnation(b protocol.ReplicaIncarnation) {
	f.put(f.uuid(b.UUID), int(b.Incarnation.Count))
}

func (f *fingerprinter) at(at protocol.Position) { f.put(int(at.Epoch), int(at.Seq)) }

// list encodes the n elements of a set in canonical order.
func (f *fingerprinter) list(n int, put func(i int)) {
	f.put(n)
	if n < 2 {
		if n == 1 {
			put(0)
		}
		return
	}
	start := len(f.buf)
	parts := make([]string, 0, n)
	for i := range n {
		from := len(f.buf)
		put(i)
		parts = append(parts, string(f.buf[from:]))
	}
	slices.Sort(parts)
	f.buf = f.buf[:start]
	for _, s := range parts {
		f.buf = append(f.buf, s...)
		f.buf = append(f.buf, 0xff)
	}
}

func (f *fingerprinter) entries(rs []journalEntry) {
	f.put(len(rs))
	for _, r := range rs {
		f.at(r.at)
		f.put(int(r.commit))
	}
}

func (f *fingerprinter) machine(m *machine) {
	f.incarnation(m.self)
	f.put(int(m.accepted), m.durable, int(m.primaryEpoch), int(m.acked), int(m.checkedCommit), len(m.pendingEffects), len(m.reads))
	f.entries(m.journal)
	f.flag(m.truncateTo != nil)
	if m.truncateTo != nil {
		f.put(int(*m.truncateTo))
	}
	for _, e := range m.pendingEffects {
		f.put(int(e.Kind), int(e.Epoch))
	}
	for _, r := range m.reads {
		f.put(int(r.floor), int(r.readSeq), int(r.round))
	}
	f.readLeaseState(m)
	r := m.core
	f.put(int(r.accepted), int(r.config.Version), int(r.config.Epoch), int(r.phase), int(r.last.Epoch), int(r.last.Seq), int(r.durable), int(r.commit))
	f.put(f.set(r.config.InSync), len(r.boundaries))
	f.flag(r.standby.conn != 0, r.standby.handshakeDone, r.primary != nil, r.lastTick.IsZero())
	f.put(int(r.standby.matched), int(r.standby.primaryCommit))
	prim := r.primary
	if prim == nil {
		return
	}
	f.flag(prim.serving, prim.rounds.nextRequested)
	f.put(int(prim.epoch), int(prim.epochStart), int(prim.latestRound), int(prim.rounds.latest), prim.rounds.inFlight)
	f.put(int(prim.request.version), f.set(prim.request.set), f.set(slices.Sorted(maps.Keys(prim.request.added))))
	for dirIndex := 1; dirIndex <= 2; dirIndex++ {
		for i := range maxNodes {
			if q := prim.peers[directoryUUID(f.index(i), dirIndex)]; q != nil {
				f.put(i*2+dirIndex, int(q.durable), int(q.ackedRound), int(q.incarnation.Count))
				f.flag(q.conn != 0, q.everConnected, q.fault != "", q.entering, q.lostRecords)
				f.readLease(&q.readLease)
			}
		}
	}
}

// conn encodes a connection, including which of its ends are still open.
func (f *fingerprinter) conn(s *clusterState, conn *connection) {
	from, to := s.machines[conn.from], s.machines[conn.to]
	known := false
	if prim := to.core.primary; prim != nil && conn.pid != 0 && !conn.primaryClosed {
		known = prim.peerOnConn(conn.pid) != nil
	}
	f.put(f.index(conn.from), f.index(conn.to))
	f.flag(conn.broken, conn.primaryClosed, conn.sid != 0 && conn.sid == from.core.standby.conn, conn.pid != 0, known)
	f.put(int(conn.epoch), int(conn.next), int(conn.committed), int(conn.confirm), len(conn.up))
	for _, q := range [2][]message{conn.up, conn.down} {
		f.put(len(q))
		for _, c := range q {
			f.flag(c.hello != nil, c.helloResponse, c.ack, c.leaseResponse.Granted)
			f.uptimes(c.leaseRequest.SentAt, c.leaseResponse.RequestedAt)
			f.put(int(c.commonEnd), int(c.epoch), int(c.commit), int(c.confirm), int(c.durable))
			f.entries(c.records)
			if c.hello != nil {
				f.incarnation(protocol.ReplicaIncarnation{UUID: c.hello.UUID, Incarnation: c.hello.Incarnation})
				f.put(int(c.hello.Epoch), int(c.hello.Last), len(c.hello.Boundaries))
				for _, b := range c.hello.Boundaries {
					f.put(int(b.Epoch), int(b.First))
				}
			}
		}
	}
}

func (f *fingerprinter) checker(check *checker) {
	for _, prim := range check.epochs {
		f.incarnation(prim.primary)
		f.at(prim.before)
		f.put(int(prim.first), int(prim.last), int(prim.acked))
	}
	f.put(len(check.history), int(check.maxCommit), int(check.maxRead))
	for _, at := range check.history {
		f.at(at)
	}
	f.at(check.maxAcked)
}

// clone returns a deep copy of r.
func (r *Replica) clone() *Replica {
	c := *r
	c.boundaries = slices.Clone(r.boundaries)
	c.effects = slices.Clone(r.effects)
	if prim := r.primary; prim != nil {
		h := *prim
		h.state = &c.state
		h.peers = make(map[protocol.UUID]*peer, len(prim.peers))
		for u, p := range prim.peers {
			q := *p
			h.peers[u] = &q
		}
		h.request.set = slices.Clone(prim.request.set)
		h.request.added = maps.Clone(prim.request.added)
		h.appends.entries = slices.Clone(prim.appends.entries)
		c.primary = &h
	}
	return &c
}

// This test fails when one of these types gains a field. Make sure that clone copies the field
// if it is shared, and that the fingerprint includes it if it affects behavior.
func TestExploration_CoversEveryField(t *testing.T) {
	for _, c := range []struct {
		value  any
		fields int
	}{
		{Replica{}, 6}, // verified is only reported
		{state{}, 15},
		{Primary{}, 14},
		{peer{}, 23}, // writeDelay is only reported; disconnected and progressAt only affect timers, which are off here
		{changeRequest{}, 4},
		{standbyState{}, 5},
		{readLease{}, 7},
		{StandbyRead{}, 3},
		{rounds{}, 4}, // lastFastRoundAt stays zero here
		{appendTimes{}, 1},
		{protocol.MapConfig{}, 18}, // the state machine ignores Limit, Hidden and CrashedAt; AsyncStandbys stays empty here
		{registry.NodeEntry{}, 11}, // Build and Async stay empty here
		{registry.Registry{}, 18},  // fields from RebuildEpoch onward stay empty here
	} {
		require.Equal(t, c.fields, reflect.TypeOf(c.value).NumField(), "%T has fields that the exploration does not cover", c.value)
	}
}
