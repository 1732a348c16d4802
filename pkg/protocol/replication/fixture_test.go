package replication

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

// scene is a replica with a simulated caller, which carries out effects at once and
// records them.
type scene struct {
	t        *testing.T
	r        *Replica
	now      time.Time
	accepted protocol.Epoch // on disk
	done     []Effect
	held     bool // effects wait for carryOut
}

// replicaOf starts a replica with the state on its disk.
func replicaOf(t *testing.T, me protocol.ReplicaBoot, s Saved) *scene {
	return &scene{t: t, r: New(DefaultConfig(), 0, me, s), now: wall, accepted: s.Accepted}
}

// rec returns a configuration of map 0 with the members A, B and C.
func rec(v protocol.Version, e protocol.Epoch, primary protocol.ReplicaBoot, inSync ...protocol.UUID) protocol.MapConfig {
	return protocol.MapConfig{Version: v, Epoch: e, Primary: primary, InSync: inSync, Addresses: homes(inSync), Members: []protocol.UUID{"A", "B", "C"}}
}

// homes returns the address of each replica, as register sets it.
func homes(us []protocol.UUID) map[protocol.UUID]string {
	out := map[protocol.UUID]string{}
	for _, u := range us {
		out[u] = string(u) + ":1"
	}
	return out
}

// primary returns A as the primary of epoch 1 on v1. Its epoch-start at 1.1 is
// committed. The other replicas in sync are connected: B on connection 1, C on 2.
func primary(t *testing.T, inSync ...protocol.UUID) *scene {
	t.Helper()
	s := replicaOf(t, of("A", 1), Saved{})
	s.takes(rec(1, 1, of("A", 1), inSync...))
	s.writes(1)
	for _, u := range inSync[1:] {
		s.connects(connOf(u), u)
		s.acks(connOf(u), 1)
	}
	require.True(t, s.r.Serving())
	s.done = nil
	return s
}

func connOf(u protocol.UUID) ConnID { return ConnID(u[0] - 'A') }

// carryOut carries out effects until none is left.
func (s *scene) carryOut() {
	s.t.Helper()
	for s.r.Pending() {
		for _, e := range slices.Clone(s.r.Effects()) {
			s.done = append(s.done, e)
			switch e.Kind {
			case EffectPersistEpoch:
				s.accepted = e.Epoch
			case EffectSettle:
				s.r.Settled(s.accepted, s.now)
			case EffectEndRole, EffectBeginPrimary, EffectBeginStandby, EffectServe, EffectPropose, EffectDropPeer, EffectLog, EffectSealed, EffectReopen:
			}
		}
	}
}

func (s *scene) then() {
	s.t.Helper()
	if !s.held {
		s.carryOut()
	}
}

func (s *scene) takes(rec protocol.MapConfig) {
	s.t.Helper()
	require.True(s.t, s.r.Record(rec, s.now), "v%d of epoch %d is not taken", rec.Version, rec.Epoch)
	s.then()
}

func (s *scene) ignores(rec protocol.MapConfig) {
	s.t.Helper()
	before := s.r.MapConfig()
	require.False(s.t, s.r.Record(rec, s.now), "v%d of epoch %d is taken", rec.Version, rec.Epoch)
	require.Equal(s.t, before, s.r.MapConfig())
	require.False(s.t, s.r.Pending())
}

// appends appends n records of the accepted epoch, without a sync.
func (s *scene) appends(n int) {
	s.t.Helper()
	for range n {
		s.r.Appended(protocol.Position{Epoch: s.r.Accepted(), Seq: s.r.Last().Seq + 1}, s.now)
	}
	s.then()
}

func (s *scene) syncs() {
	s.t.Helper()
	s.r.Synced(s.r.Last().Seq, s.now)
	s.then()
}

func (s *scene) writes(n int) {
	s.t.Helper()
	s.appends(n)
	s.syncs()
}

// connects completes a standby's handshake. A standby in sync has all committed
// records, others have none.
func (s *scene) connects(c ConnID, u protocol.UUID) {
	s.t.Helper()
	h := Hello{UUID: u, Boot: boot(1), Epoch: s.r.Accepted()}
	if s.r.MapConfig().IsInSync(u) {
		h.Last = s.r.Commit()
		h.Boundaries = slices.DeleteFunc(s.r.Boundaries(), func(b protocol.Boundary) bool { return b.First > h.Last })
	}
	require.Empty(s.t, s.says(c, h).Refused)
}

func (s *scene) says(c ConnID, h Hello) HelloAnswer {
	s.t.Helper()
	places := maps.Clone(s.r.places)
	if places == nil {
		places = map[protocol.UUID]protocol.Place{}
	}
	places[h.UUID] = protocol.Place{Boot: h.Boot, Address: string(h.UUID) + ":1"}
	s.r.Registered(places)
	a := s.r.Primary().Hello(c, h, s.now)
	s.then()
	return a
}

func (s *scene) acks(c ConnID, seq protocol.Seq) {
	s.t.Helper()
	s.r.Primary().Acked(c, s.r.Accepted(), Ack{Seq: seq}, s.now)
	s.then()
}

func (s *scene) breaks(c ConnID) {
	s.t.Helper()
	s.r.Primary().PeerGone(c, s.now)
	s.then()
}

// passes lets time pass in ticks.
func (s *scene) passes(d time.Duration) {
	s.t.Helper()
	for range d / (10 * time.Millisecond) {
		s.now = s.now.Add(10 * time.Millisecond)
		s.r.Tick(s.now)
		s.then()
	}
}

// jumps lets time pass without ticks, as if the process was suspended.
func (s *scene) jumps(d time.Duration) {
	s.t.Helper()
	s.now = s.now.Add(d)
	s.r.Tick(s.now)
	s.then()
}

// asked returns the new requests for another in-sync set.
func (s *scene) asked() []protocol.ChangeInSync {
	var out []protocol.ChangeInSync
	for _, e := range s.done {
		if e.Kind == EffectPropose {
			out = append(out, e.Change)
		}
	}
	s.done = nil
	return out
}

// asksFor requires that all new requests are for this set, and returns the last.
func (s *scene) asksFor(set ...protocol.UUID) protocol.ChangeInSync {
	s.t.Helper()
	asked := s.asked()
	require.NotEmpty(s.t, asked, "nothing is asked for")
	for _, c := range asked {
		require.ElementsMatch(s.t, set, c.InSync)
	}
	return asked[len(asked)-1]
}

func (s *scene) asksNothing() {
	s.t.Helper()
	require.Empty(s.t, s.asked())
}

// removedAfter requires that the set without u is requested exactly when wait has
// passed, and for this reason.
func (s *scene) removedAfter(wait time.Duration, why string, left ...protocol.UUID) {
	s.t.Helper()
	s.passes(wait - 10*time.Millisecond)
	s.asksNothing()
	s.passes(20 * time.Millisecond)
	require.Equal(s.t, why, s.asksFor(left...).Reason)
}

// kinds returns the kinds of the new effects, without the log.
func (s *scene) kinds() []EffectKind {
	var out []EffectKind
	for _, e := range s.done {
		if e.Kind != EffectLog {
			out = append(out, e.Kind)
		}
	}
	s.done = nil
	return out
}

// joins connects a standby outside the set, lets it catch up, and returns the request
// for its addition.
func (s *scene) joins(u protocol.UUID) protocol.ChangeInSync {
	s.t.Helper()
	s.connects(connOf(u), u)
	s.acks(connOf(u), s.r.Last().Seq)
	return s.asksFor(append(slices.Clone(s.r.MapConfig().InSync), u)...)
}

const ms = time.Millisecond

var wall = time.Date(2026, 3, 14, 15, 9, 26, 0, time.UTC)

// boot returns the n-th boot of a test's nodes.
func boot(n uint64) protocol.Boot { return protocol.Boot{Count: n, Nonce: fmt.Sprintf("n%d", n)} }

// of returns the n-th boot of a replica.
func of(u protocol.UUID, n uint64) protocol.ReplicaBoot {
	return protocol.ReplicaBoot{UUID: u, Boot: boot(n)}
}
