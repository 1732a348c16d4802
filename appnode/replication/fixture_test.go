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
	executed    []Effect
	holdEffects bool // leave effects pending until runEffects
}

// newFixture starts a replica from the persistent state s.
func newFixture(t *testing.T, self protocol.ReplicaIncarnation, s PersistentState) *fixture {
	return &fixture{t: t, r: New(DefaultLimits(), 0, self, s), now: testTime, accepted: s.Accepted}
}

// newConfig returns a configuration of map 0 with the members A, B and C.
func newConfig(v protocol.Version, e protocol.Epoch, primary protocol.ReplicaIncarnation, inSync ...protocol.UUID) protocol.MapConfig {
	return protocol.MapConfig{Version: v, Epoch: e, Primary: primary, InSync: inSync, Addresses: testAddresses(inSync), Members: []protocol.UUID{"A", "B", "C"}}
}

// testAddresses returns the test address of each replica.
func testAddresses(uuids []protocol.UUID) map[protocol.UUID]string {
	out := map[protocol.UUID]string{}
	for _, u := range uuids {
		out[u] = string(u) + ":1"
	}
	return out
}

// servingPrimary returns A as the primary of epoch 1 at v1, with its epoch-start at 1.1 committed. The other in-sync
// replicas are connected: B on connection 1, and C on connection 2.
func servingPrimary(t *testing.T, inSync ...protocol.UUID) *fixture {
	t.Helper()
	s := newFixture(t, replicaID("A", 1), PersistentState{})
	s.applyConfig(newConfig(1, 1, replicaID("A", 1), inSync...))
	s.write(1)
	for _, u := range inSync[1:] {
		s.connect(connID(u), u)
		s.ack(connID(u), 1)
	}
	require.True(t, s.r.Serving())
	s.executed = nil
	return s
}

func connID(u protocol.UUID) ConnID { return ConnID(u[0] - 'A') }

// runEffects executes effects until none are pending.
func (f *fixture) runEffects() {
	f.t.Helper()
	for f.r.HasEffects() {
		for _, e := range slices.Clone(f.r.Effects()) {
			f.executed = append(f.executed, e)
			switch e.Kind {
			case EffectPersistEpoch:
				f.accepted = e.Epoch
			case EffectCompleteRoleChange:
				f.r.CompleteRoleChange(f.accepted, f.now)
			case EffectEndRole, EffectBeginPrimary, EffectBeginStandby, EffectServe, EffectPropose, EffectDropPeer, EffectLog, EffectQuiesced, EffectResume:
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

func (f *fixture) applyConfig(cfg protocol.MapConfig) {
	f.t.Helper()
	require.True(f.t, f.r.ApplyConfig(cfg, f.now), "v%d of epoch %d was ignored", cfg.Version, cfg.Epoch)
	f.maybeRunEffects()
}

func (f *fixture) requireIgnored(cfg protocol.MapConfig) {
	f.t.Helper()
	before := f.r.MapConfig()
	require.False(f.t, f.r.ApplyConfig(cfg, f.now), "v%d of epoch %d was not ignored", cfg.Version, cfg.Epoch)
	require.Equal(f.t, before, f.r.MapConfig())
	require.False(f.t, f.r.HasEffects())
}

// appendRecords appends n records in the accepted epoch, without syncing.
func (f *fixture) appendRecords(n int) {
	f.t.Helper()
	for range n {
		f.r.OnAppend(protocol.Position{Epoch: f.r.AcceptedEpoch(), Seq: f.r.Last().Seq + 1}, f.now)
	}
	f.maybeRunEffects()
}

func (f *fixture) sync() {
	f.t.Helper()
	f.r.OnSync(f.r.Last().Seq, f.now)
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
	h := Hello{UUID: u, Incarnation: incarnation(1), Epoch: f.r.AcceptedEpoch()}
	if f.r.MapConfig().IsInSync(u) {
		h.Last = f.r.Commit()
		h.Boundaries = slices.DeleteFunc(f.r.Boundaries(), func(b protocol.Boundary) bool { return b.First > h.Last })
	}
	require.Empty(f.t, f.hello(c, h).Rejected)
}

func (f *fixture) hello(c ConnID, h Hello) HelloResponse {
	f.t.Helper()
	registered := maps.Clone(f.r.registered)
	if registered == nil {
		registered = map[protocol.UUID]protocol.IncarnationAddress{}
	}
	registered[h.UUID] = protocol.IncarnationAddress{Incarnation: h.Incarnation, Address: string(h.UUID) + ":1"}
	f.r.SetRegistered(registered)
	a := f.r.Primary().HandleHello(c, h, f.now)
	f.maybeRunEffects()
	return a
}

func (f *fixture) ack(c ConnID, seq protocol.Seq) {
	f.t.Helper()
	f.r.Primary().HandleAck(c, f.r.AcceptedEpoch(), Ack{Seq: seq}, f.now)
	f.maybeRunEffects()
}

func (f *fixture) disconnect(c ConnID) {
	f.t.Helper()
	f.r.Primary().HandleDisconnect(c, f.now)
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
	for _, e := range f.executed {
		if e.Kind == EffectPropose {
			out = append(out, e.Change)
		}
	}
	f.executed = nil
	return out
}

// requireProposed checks that all new proposals are for set, and returns the last one.
func (f *fixture) requireProposed(set ...protocol.UUID) protocol.ChangeInSync {
	f.t.Helper()
	proposals := f.proposals()
	require.NotEmpty(f.t, proposals, "no change was proposed")
	for _, c := range proposals {
		require.ElementsMatch(f.t, set, c.InSync)
	}
	return proposals[len(proposals)-1]
}

func (f *fixture) requireNoProposal() {
	f.t.Helper()
	require.Empty(f.t, f.proposals())
}

// requireRemovedAfter checks that remaining is proposed after exactly wait, with the given reason.
func (f *fixture) requireRemovedAfter(wait time.Duration, reason protocol.InSyncCause, remaining ...protocol.UUID) {
	f.t.Helper()
	f.advance(wait - 10*time.Millisecond)
	f.requireNoProposal()
	f.advance(20 * time.Millisecond)
	require.Equal(f.t, reason, f.requireProposed(remaining...).Cause)
}

// kinds returns the kinds of the recorded effects other than EffectLog, and clears them.
func (f *fixture) kinds() []EffectKind {
	var out []EffectKind
	for _, e := range f.executed {
		if e.Kind != EffectLog {
			out = append(out, e.Kind)
		}
	}
	f.executed = nil
	return out
}

// catchUp connects an out-of-sync standby, lets it catch up, and returns the proposal to add it.
func (f *fixture) catchUp(u protocol.UUID) protocol.ChangeInSync {
	f.t.Helper()
	f.connect(connID(u), u)
	f.ack(connID(u), f.r.Last().Seq)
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
