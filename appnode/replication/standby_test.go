package replication

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

// laggingStandby returns B as A's standby in epoch 2. It has records up to 1.5, and knows that the first 3 are
// committed.
func laggingStandby(t *testing.T) *fixture {
	t.Helper()
	s := newFixture(t, replicaID("B", 1), PersistentState{
		Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Commit: 3,
		Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}},
	})
	s.applyConfig(newConfig(2, 2, replicaID("A", 1), "A", "B"))
	return s
}

// remotePrimary plays the primary's end of a standby's connection.
type remotePrimary struct {
	standby *fixture
	conn    ConnID
	epoch   protocol.Epoch
	hello   Hello // what the standby sent
}

// connectToPrimary starts the handshake of the standby's first connection.
func (f *fixture) connectToPrimary(epoch protocol.Epoch) remotePrimary {
	f.t.Helper()
	const conn = 1
	hello, err := f.r.StartHandshake(conn)
	require.NoError(f.t, err)
	return remotePrimary{standby: f, conn: conn, epoch: epoch, hello: hello}
}

func (p remotePrimary) sendsCommonEnd(seq protocol.Seq) error {
	return p.standby.r.HandleHelloResponse(p.conn, p.epoch, seq)
}

func (p remotePrimary) sendsCommit(seq protocol.Seq) error {
	return p.standby.r.HandleCommit(p.conn, p.epoch, seq)
}

func (p remotePrimary) streams() error { return p.standby.r.CheckStream(p.conn, p.epoch) }

func (p remotePrimary) agreesUpTo(seq protocol.Seq) {
	p.standby.t.Helper()
	require.NoError(p.standby.t, p.sendsCommonEnd(seq))
}

func (p remotePrimary) commits(seq protocol.Seq) {
	p.standby.t.Helper()
	require.NoError(p.standby.t, p.sendsCommit(seq))
}

func TestStandby_HandshakeTruncatesDivergentTail(t *testing.T) {
	s := laggingStandby(t)
	primary := s.connectToPrimary(protocol.Epoch(2))
	require.Equal(t, Hello{UUID: "B", Incarnation: incarnation(1), Epoch: 2, Last: 5, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}}, primary.hello)
	require.ErrorIs(t, primary.streams(), ErrStaleConnection, "the handshake is incomplete")
	require.ErrorIs(t, primary.sendsCommit(5), ErrStaleConnection)

	primary.agreesUpTo(4)
	primary.commits(5)
	require.Equal(t, protocol.Seq(4), s.r.Commit(), "records pending truncation are not committed")

	s.r.TruncateTo(4)
	require.Equal(t, protocol.Position{Epoch: 1, Seq: 4}, s.r.Last())
	require.Equal(t, protocol.Seq(4), s.r.Durable())

	s.r.OnAppend(protocol.Position{Epoch: 2, Seq: 5}, s.now)
	require.Equal(t, protocol.Seq(4), s.r.Commit(), "not synced")
	s.sync()
	require.Equal(t, protocol.Seq(5), s.r.Commit())
	require.Equal(t, []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 5}}, s.r.Boundaries())
}

func TestStartHandshake_RequiresStandbyRole(t *testing.T) {
	for name, s := range map[string]*fixture{
		"before any configuration": newFixture(t, replicaID("A", 1), PersistentState{}),
		"a primary":                servingPrimary(t, "A"),
	} {
		_, err := s.r.StartHandshake(1)
		require.ErrorIs(t, err, ErrStaleConnection, name)
	}

	s := laggingStandby(t)
	s.holdEffects = true
	s.applyConfig(newConfig(3, 3, replicaID("A", 2), "A", "B"))
	_, err := s.r.StartHandshake(1)
	require.ErrorIs(t, err, ErrStaleConnection, "while the role changes")
}

func TestStandby_IgnoresOldConnection(t *testing.T) {
	for name, replace := range map[string]func(s *fixture){
		"a newer connection": func(s *fixture) { _, _ = s.r.StartHandshake(2) },
		"a newer epoch":      func(s *fixture) { s.applyConfig(newConfig(3, 3, replicaID("C", 1), "A", "B")) },
		"a newer epoch that is being persisted": func(s *fixture) {
			s.holdEffects = true
			s.applyConfig(newConfig(3, 3, replicaID("C", 1), "A", "B"))
		},
		"another role": func(s *fixture) { s.applyConfig(newConfig(3, 3, replicaID("B", 1), "A", "B")) },
	} {
		t.Run(name, func(t *testing.T) {
			s := laggingStandby(t)
			primary := s.connectToPrimary(protocol.Epoch(2))
			primary.agreesUpTo(5)
			require.NoError(t, primary.streams())

			replace(s)
			require.ErrorIs(t, primary.streams(), ErrStaleConnection)
			require.ErrorIs(t, primary.sendsCommonEnd(3), ErrStaleConnection)
			require.ErrorIs(t, primary.sendsCommit(5), ErrStaleConnection)
			require.Equal(t, protocol.Seq(3), s.r.Commit())
		})
	}

	s := laggingStandby(t)
	primary := s.connectToPrimary(protocol.Epoch(2))
	for _, e := range []protocol.Epoch{1, 3} {
		require.ErrorIs(t, s.r.HandleHelloResponse(primary.conn, e, 5), ErrStaleConnection, "epoch %d", e)
	}
}

func TestStandby_RejectsTruncationBelowCommit(t *testing.T) {
	s := laggingStandby(t)
	primary := s.connectToPrimary(protocol.Epoch(2))
	require.ErrorIs(t, primary.sendsCommonEnd(2), ErrCommitConflict)
	require.ErrorIs(t, primary.streams(), ErrStaleConnection, "the handshake failed")
	require.Panics(t, func() { s.r.TruncateTo(2) })
	require.Panics(t, func() { s.r.TruncateTo(6) })
	require.ErrorContains(t, primary.sendsCommonEnd(6), "the journal ends at", "the common end is beyond the journal")
	primary.agreesUpTo(3)
	require.Panics(t, func() { s.r.OnAppend(protocol.Position{Epoch: 2, Seq: 6}, s.now) }, "append before truncation")
}

func TestStandby_CommitIsMonotonic(t *testing.T) {
	s := laggingStandby(t)
	primary := s.connectToPrimary(protocol.Epoch(2))
	primary.agreesUpTo(5)
	for _, c := range []struct{ sendCommit, wantCommit protocol.Seq }{{2, 3}, {4, 4}, {3, 4}, {9, 5}} {
		primary.commits(c.sendCommit)
		require.Equal(t, c.wantCommit, s.r.Commit())
	}

	s.r.OnAppend(protocol.Position{Epoch: 2, Seq: 6}, s.now)
	s.sync()
	require.Equal(t, protocol.Seq(6), s.r.Commit(), "the commit seq arrived before the record")

	_, err := s.r.StartHandshake(2)
	require.NoError(t, err)
	require.Equal(t, protocol.Seq(6), s.r.Commit())
}

func TestOnSnapshotInstalled_ReplacesHistory(t *testing.T) {
	s := laggingStandby(t)
	primary := s.connectToPrimary(protocol.Epoch(2))
	primary.agreesUpTo(3)
	require.Panics(t, func() { s.r.OnSnapshotInstalled(protocol.Position{Epoch: 2, Seq: 2}, nil) }, "below what is committed")

	s.r.OnSnapshotInstalled(protocol.Position{Epoch: 2, Seq: 40}, []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 30}})
	require.Equal(t, protocol.Position{Epoch: 2, Seq: 40}, s.r.Last())
	require.Equal(t, protocol.Seq(40), s.r.Durable())
	require.Equal(t, protocol.Seq(40), s.r.Commit())

	h, err := s.r.StartHandshake(2)
	require.NoError(t, err)
	require.Equal(t, protocol.Seq(40), h.Last)
	require.Equal(t, []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 30}}, h.Boundaries)
}

func TestCheckBoundaries_RejectsInvalidLists(t *testing.T) {
	require.NoError(t, CheckBoundaries(nil, 0))
	require.NoError(t, CheckBoundaries([]protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 3, First: 5}}, 5))
	for _, bad := range [][]protocol.Boundary{
		nil,
		{{Epoch: 1, First: 2}},
		{{Epoch: 0, First: 1}},
		{{Epoch: 1, First: 0}},
		{{Epoch: 1, First: 1}, {Epoch: 1, First: 3}},
		{{Epoch: 2, First: 1}, {Epoch: 1, First: 3}},
		{{Epoch: 1, First: 1}, {Epoch: 2, First: 1}},
		{{Epoch: 1, First: 1}, {Epoch: 2, First: 6}},
	} {
		require.Error(t, CheckBoundaries(bad, 5), "%v", bad)
	}
}

func TestCommonEnd_FindsDivergence(t *testing.T) {
	type history []protocol.Boundary
	for _, c := range []struct {
		name  string
		a     history
		aLast protocol.Seq
		b     history
		bLast protocol.Seq
		want  protocol.Seq
	}{
		{"both empty", nil, 0, nil, 0, 0},
		{"one empty", history{{Epoch: 1, First: 1}}, 9, nil, 0, 0},
		{"equal", history{{Epoch: 1, First: 1}}, 9, history{{Epoch: 1, First: 1}}, 9, 9},
		{"one is shorter", history{{Epoch: 1, First: 1}}, 9, history{{Epoch: 1, First: 1}}, 4, 4},
		{"one continued in a later epoch", history{{Epoch: 1, First: 1}, {Epoch: 2, First: 5}}, 9, history{{Epoch: 1, First: 1}}, 4, 4},
		{"both diverge after 4", history{{Epoch: 1, First: 1}, {Epoch: 3, First: 5}}, 9, history{{Epoch: 1, First: 1}, {Epoch: 2, First: 5}}, 7, 4},
		{"one kept more of epoch 1", history{{Epoch: 1, First: 1}, {Epoch: 2, First: 5}}, 9, history{{Epoch: 1, First: 1}}, 8, 4},
		{
			"the same epochs",
			history{{Epoch: 1, First: 1}, {Epoch: 2, First: 5}, {Epoch: 3, First: 7}},
			9,
			history{{Epoch: 1, First: 1}, {Epoch: 2, First: 5}, {Epoch: 3, First: 7}},
			8, 8,
		},
		{
			"different later epochs",
			history{{Epoch: 1, First: 1}, {Epoch: 2, First: 5}, {Epoch: 4, First: 9}},
			12,
			history{{Epoch: 1, First: 1}, {Epoch: 2, First: 5}, {Epoch: 3, First: 8}},
			20, 7,
		},
		{"nothing in common", history{{Epoch: 2, First: 1}}, 5, history{{Epoch: 1, First: 1}}, 5, 0},
		{"a boundary beyond the end", history{{Epoch: 1, First: 1}, {Epoch: 2, First: 5}}, 9, history{{Epoch: 1, First: 1}, {Epoch: 2, First: 5}}, 4, 4},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.want, CommonEnd(c.a, c.aLast, c.b, c.bLast))
			require.Equal(t, c.want, CommonEnd(c.b, c.bLast, c.a, c.aLast))
		})
	}
}

// A forced failover promoted B, which lacks records that A had committed.
func TestForcedFailover_ReportsLostHistory(t *testing.T) {
	rejoin := func(change func(r *protocol.MapConfig)) error {
		s := newFixture(t, replicaID("A", 2), PersistentState{
			Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Commit: 4,
			Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}},
		})
		r := newConfig(7, 3, replicaID("B", 1), "B")
		r.ForcedEpoch = 2
		change(&r)
		s.applyConfig(r)

		primary := s.connectToPrimary(protocol.Epoch(3))
		err := primary.sendsCommonEnd(3)
		require.Equal(t, protocol.Seq(4), s.r.Commit(), "nothing is truncated")
		require.Equal(t, protocol.Position{Epoch: 1, Seq: 5}, s.r.Last())
		require.ErrorIs(t, primary.streams(), ErrStaleConnection)
		return err
	}
	require.ErrorIs(t, rejoin(func(*protocol.MapConfig) {}), ErrHistoryLost)
	for name, change := range map[string]func(r *protocol.MapConfig){
		"without a forced failover":    func(r *protocol.MapConfig) { r.ForcedEpoch = 0 },
		"an earlier forced failover":   func(r *protocol.MapConfig) { r.ForcedEpoch = 1 },
		"a replica of the in-sync set": func(r *protocol.MapConfig) { r.InSync = []protocol.UUID{"A", "B"} },
	} {
		err := rejoin(change)
		require.ErrorIs(t, err, ErrCommitConflict, name)
		require.NotErrorIs(t, err, ErrHistoryLost, name)
	}
}

// After the forced failover, A's divergent records are all beyond its commit seq. They are quarantined and truncated as
// usual.
func TestForcedFailover_TruncatesUncommittedTail(t *testing.T) {
	s := newFixture(t, replicaID("A", 2), PersistentState{
		Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Commit: 3,
		Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}},
	})
	r := newConfig(7, 2, replicaID("B", 1), "B")
	r.ForcedEpoch = 2
	s.applyConfig(r)
	primary := s.connectToPrimary(protocol.Epoch(2))
	primary.agreesUpTo(3)
}

func TestUnverified_UntilCaughtUpInCurrentEpoch(t *testing.T) {
	s := laggingStandby(t)
	primary := s.connectToPrimary(protocol.Epoch(2))
	primary.agreesUpTo(5)
	primary.commits(5)
	require.True(t, s.r.Unverified(), "a new primary's commit seq can be too low until its epoch-start is committed")

	s.r.OnAppend(protocol.Position{Epoch: 2, Seq: 6}, s.now)
	s.sync()
	primary.commits(7)
	require.True(t, s.r.Unverified(), "a committed record is missing")

	s.r.OnAppend(protocol.Position{Epoch: 2, Seq: 7}, s.now)
	s.sync()
	primary.commits(0)
	require.False(t, s.r.Unverified())
	require.False(t, servingPrimary(t, "A").r.Unverified())
}
