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

// fixture drives a replica, executing its effects immediately and recording them.
type fixture struct {
	t           *testing.T
	r           *Replica
	now         time.Time
	accepted    protocol.Epoch // on disk
	done        []Effect
	holdEffects bool // leave effects pending until runEffects
}

// newFixture starts a replica from the persistent state s.
func newFixture(t *testing.T, me protocol.ReplicaIncarnation, s Saved) *fixture {
	return &fixture{t: t, r: New(DefaultLimits(), 0, me, s), now: testTime, accepted: s.Accepted}
}

// configOf returns a configuration of map 0 with the members A, B and C.
func configOf(v protocol.Version, e protocol.Epoch, primary protocol.ReplicaIncarnation, inSync ...protocol.UUID) protocol.MapConfig {
	return protocol.MapConfig{Version: v, Epoch: e, Primary: primary, InSync: inSync, Addresses: addressesOf(inSync), Members: []protocol.UUID{"A", "B", "C"}}
}

// addressesOf returns the test address of each replica.
func addressesOf(us []protocol.UUID) map[protocol.UUID]string {
	out := map[protocol.UUID]string{}
	for _, u := range us {
		out[u] = string(u) + ":1"
	}
	return out
}

// servingPrimary returns A as the primary of epoch 1 at v1, with its epoch-start at 1.1 committed. The other in-sync
// replicas are connected: B on connection 1, and C on connection 2.
func servingPrimary(t *testing.T, inSync ...protocol.UUID) *fixture {
	t.Helper()
	s := newFixture(t, replicaID("A", 1), Saved{})
	s.takeConfig(configOf(1, 1, replicaID("A", 1), inSync...))
	s.write(1)
	for _, u := range inSync[1:] {
		s.connect(connOf(u), u)
		s.ack(connOf(u), 1)
	}
	require.True(t, s.r.Serving())
	s.done = nil
	return s
}

func connOf(u protocol.UUID) ConnID { return ConnID(u[0] - 'A') }

// runEffects executes effects until none are pending.
func (f *fixture) runEffects() {
	f.t.Helper()
	for f.r.Pending() {
		for _, e := range slices.Clone(f.r.Effects()) {
			f.done = append(f.done, e)
			switch e.Kind {
			case EffectPersistEpoch:
				f.accepted = e.Epoch
			case EffectSettle:
				f.r.Settled(f.accepted, f.now)
			case EffectEndRole, EffectBeginPrimary, EffectBeginStandby, EffectServe, EffectPropose, EffectDropPeer, EffectLog, EffectQuiesced, EffectReopen:
			}
		}
	}
}

func (f *fixture) maybeRunEffects() {
	f.t.Helper()
	if !f.holdEffects {
		f.runEffects()
	}
}

func (f *fixture) takeConfig(rec protocol.MapConfig) {
	f.t.Helper()
	require.True(f.t, f.r.TakeConfig(rec, f.now), "v%d of epoch %d was ignored", rec.Version, rec.Epoch)
	f.maybeRunEffects()
}

func (f *fixture) requireIgnored(rec protocol.MapConfig) {
	f.t.Helper()
	before := f.r.MapConfig()
	require.False(f.t, f.r.TakeConfig(rec, f.now), "v%d of epoch %d was not ignored", rec.Version, rec.Epoch)
	require.Equal(f.t, before, f.r.MapConfig())
	require.False(f.t, f.r.Pending())
}

// appendRecords appends n records in the accepted epoch, without syncing.
func (f *fixture) appendRecords(n int) {
	f.t.Helper()
	for range n {
		f.r.Appended(protocol.Position{Epoch: f.r.Accepted(), Seq: f.r.Last().Seq + 1}, f.now)
	}
	f.maybeRunEffects()
}

func (f *fixture) sync() {
	f.t.Helper()
	f.r.Synced(f.r.Last().Seq, f.now)
	f.maybeRunEffects()
}

func (f *fixture) write(n int) {
	f.t.Helper()
	f.appendRecords(n)
	f.sync()
}

// connect completes a standby's handshake. An in-sync standby has all committed records, and any other has none.
func (f *fixture) connect(c ConnID, u protocol.UUID) {
	f.t.Helper()
	h := Hello{UUID: u, Incarnation: incarnation(1), Epoch: f.r.Accepted()}
	if f.r.MapConfig().IsInSync(u) {
		h.Last = f.r.Commit()
		h.Boundaries = slices.DeleteFunc(f.r.Boundaries(), func(b protocol.Boundary) bool { return b.First > h.Last })
	}
	require.Empty(f.t, f.hello(c, h).Rejected)
}

func (f *fixture) hello(c ConnID, h Hello) HelloResponse {
	f.t.Helper()
	places := maps.Clone(f.r.registered)
	if places == nil {
		places = map[protocol.UUID]protocol.IncarnationAddress{}
	}
	places[h.UUID] = protocol.IncarnationAddress{Incarnation: h.Incarnation, Address: string(h.UUID) + ":1"}
	f.r.SetRegistered(places)
	a := f.r.Primary().Hello(c, h, f.now)
	f.maybeRunEffects()
	return a
}

func (f *fixture) ack(c ConnID, seq protocol.Seq) {
	f.t.Helper()
	f.r.Primary().Acked(c, f.r.Accepted(), Ack{Seq: seq}, f.now)
	f.maybeRunEffects()
}

func (f *fixture) disconnect(c ConnID) {
	f.t.Helper()
	f.r.Primary().PeerGone(c, f.now)
	f.maybeRunEffects()
}

// advance advances the clock by d, ticking every 10ms.
func (f *fixture) advance(d time.Duration) {
	f.t.Helper()
	for range d / (10 * time.Millisecond) {
		f.now = f.now.Add(10 * time.Millisecond)
		f.r.Tick(f.now)
		f.maybeRunEffects()
	}
}

// suspend advances the clock by d without intermediate ticks, as if the process had been suspended.
func (f *fixture) suspend(d time.Duration) {
	f.t.Helper()
	f.now = f.now.Add(d)
	f.r.Tick(f.now)
	f.maybeRunEffects()
}

// proposals returns the proposed in-sync changes, and clears the recorded effects.
func (f *fixture) proposals() []protocol.ChangeInSync {
	var out []protocol.ChangeInSync
	for _, e := range f.done {
		if e.Kind == EffectPropose {
			out = append(out, e.Change)
		}
	}
	f.done = nil
	return out
}

// requireProposed checks that all new proposals are for set, and returns the last one.
func (f *fixture) requireProposed(set ...protocol.UUID) protocol.ChangeInSync {
	f.t.Helper()
	asked := f.proposals()
	require.NotEmpty(f.t, asked, "no change was proposed")
	for _, c := range asked {
		require.ElementsMatch(f.t, set, c.InSync)
	}
	return asked[len(asked)-1]
}

func (f *fixture) requireNoProposal() {
	f.t.Helper()
	require.Empty(f.t, f.proposals())
}

// requireRemovedAfter checks that the set left is proposed after exactly wait, with the reason why.
func (f *fixture) requireRemovedAfter(wait time.Duration, why string, left ...protocol.UUID) {
	f.t.Helper()
	f.advance(wait - 10*time.Millisecond)
	f.requireNoProposal()
	f.advance(20 * time.Millisecond)
	require.Equal(f.t, why, f.requireProposed(left...).Reason)
}

// kinds returns the kinds of the recorded effects other than EffectLog, and clears them.
func (f *fixture) kinds() []EffectKind {
	var out []EffectKind
	for _, e := range f.done {
		if e.Kind != EffectLog {
			out = append(out, e.Kind)
		}
	}
	f.done = nil
	return out
}

// catchUp connects an out-of-sync standby, lets it catch up, and returns the proposal to add it.
func (f *fixture) catchUp(u protocol.UUID) protocol.ChangeInSync {
	f.t.Helper()
	f.connect(connOf(u), u)
	f.ack(connOf(u), f.r.Last().Seq)
	return f.requireProposed(append(slices.Clone(f.r.MapConfig().InSync), u)...)
}

const ms = time.Millisecond

var testTime = time.Date(2026, 3, 14, 15, 9, 26, 0, time.UTC)

// incarnation returns the nth incarnation of a test node.
func incarnation(n uint64) protocol.Incarnation {
	return protocol.Incarnation{Count: n, Nonce: fmt.Sprintf("n%d", n)}
}

// replicaID returns the nth incarnation of replica u.
func replicaID(u protocol.UUID, n uint64) protocol.ReplicaIncarnation {
	return protocol.ReplicaIncarnation{UUID: u, Incarnation: incarnation(n)}
}

// Boundaries returns the start of each epoch in the journal.
func (r *Replica) Boundaries() []protocol.Boundary { return slices.Clone(r.boundaries) }
