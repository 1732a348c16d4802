package replication

import (
	"errors"
	"fmt"
	"slices"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// ErrOldConnection means that a message came on a connection that a newer connection, epoch or role has replaced.
// The message has no effect.
var ErrOldConnection = errors.New("the connection has been replaced")

// ErrWouldUndo means that the primary's journal lacks records that this replica knows to be committed. The standby
// keeps its records and does not follow. An operator must find out why.
var ErrWouldUndo = errors.New("the primary's history would undo committed records")

// ErrHistoryLost means that an override has given up records that this replica knows to be committed. The caller
// must set the replica's data aside unchanged, and start the replica empty.
var ErrHistoryLost = errors.New("the history of this replica was discarded by a forced failover")

// Hello is the first message of a standby on a new connection. It describes the standby's journal.
type Hello struct {
	UUID        protocol.UUID
	Incarnation protocol.Incarnation
	Epoch       protocol.Epoch      // the accepted epoch
	Last        protocol.Seq        // the end of the journal, all of it on disk
	Boundaries  []protocol.Boundary // where each epoch begins in the journal
	// VerifiedAddress does not come from the standby. The primary's node sets it to the address in
	// [HelloResponse.AddressToVerify], after it has verified that this boot runs there.
	VerifiedAddress string
}

// HelloResponse is the primary's answer to a [Hello].
type HelloResponse struct {
	Rejected problem.Code // empty if the primary accepts the standby
	Why      string       // explains a refusal, if the code is not enough
	// AddressToVerify is an address that may come with a refusal. If the standby's boot runs there, the caller can set
	// [Hello.VerifiedAddress] and call [Primary.Hello] again.
	AddressToVerify string
	Epoch           protocol.Epoch // the primary's epoch
	// CommonEnd is the last seq up to which the two journals are equal.
	CommonEnd protocol.Seq
}

// standbyState is what a standby knows about its one incoming stream. Each new connection resets it.
//
// A standby's journal may end in records of an earlier epoch that the primary does not have. They were never
// committed, but have the same seqs as records that are. So each connection begins with a handshake, which finds
// the common end of the two journals. The standby cuts off the rest, and only then acknowledges. An answer on an
// older connection is refused: it could cut off records that were acknowledged since. See "Rejoining" in DESIGN.md.
type standbyState struct {
	conn     ConnID // the newest connection, 0 for none
	welcomed bool   // the primary has accepted the handshake on conn
	// matched is the seq up to which the journal is known to equal the primary's. Later records must be cut off,
	// and never count as committed.
	matched protocol.Seq
	// primaryCommit is the highest commit seq that the primary has sent on conn.
	primaryCommit protocol.Seq
}

// Dialled reports a new connection to the primary, and returns the handshake to send on it. From now on messages of
// earlier connections have no effect. It returns [ErrOldConnection] if the replica is not a standby any more.
func (r *Replica) Dialled(conn ConnID) (Hello, error) {
	if r.phase != phaseStandby {
		return Hello{}, ErrOldConnection
	}
	r.standby = standbyState{conn: conn}
	return Hello{
		UUID: r.me.UUID, Incarnation: r.me.Incarnation, Epoch: r.accepted,
		Last: r.durable, Boundaries: slices.Clone(r.boundaries),
	}, nil
}

// Welcomed handles the primary's acceptance of the handshake. The two journals are equal up to commonEnd. If this
// journal is longer, the caller must save the later records to a file, cut them off, and call [Replica.TruncateTo]. Only
// then may it acknowledge commonEnd.
//
// After an error the caller must not use the connection. See [ErrOldConnection], [ErrWouldUndo] and [ErrHistoryLost].
func (r *Replica) Welcomed(conn ConnID, epoch protocol.Epoch, commonEnd protocol.Seq) error {
	if err := r.checkConn(conn, epoch); err != nil {
		return err
	}
	if commonEnd < r.commit && r.predatesForcedFailover() {
		return fmt.Errorf("histories diverge after %d, but %d was committed before the forced failover of epoch %d: %w",
			commonEnd, r.commit, r.config.ForcedEpoch, ErrHistoryLost)
	}
	if commonEnd < r.commit {
		return fmt.Errorf("histories diverge after %d, but %d is committed: %w", commonEnd, r.commit, ErrWouldUndo)
	}
	if commonEnd > r.last.Seq {
		return fmt.Errorf("the primary reports common end %d, but the journal ends at %s", commonEnd, r.last)
	}
	r.standby.welcomed, r.standby.matched = true, commonEnd
	r.deposed = false
	return nil
}

// predatesForcedFailover reports whether an override may have given up committed records of this journal. That is so if
// the journal ends before the override, and the replica is not in sync.
func (r *Replica) predatesForcedFailover() bool {
	return r.config.ForcedEpoch > r.last.Epoch && !r.config.IsInSync(r.me.UUID)
}

// TruncateTo reports that the records after seq are cut off, also on disk.
func (r *Replica) TruncateTo(seq protocol.Seq) {
	assert(seq >= r.commit, "truncated to %d below the commit seq %d", seq, r.commit)
	assert(seq <= r.last.Seq, "truncated to %d beyond the end %s", seq, r.last)
	r.boundaries = slices.DeleteFunc(r.boundaries, func(b protocol.Boundary) bool { return b.First > seq })
	r.last = protocol.Position{Epoch: EpochAt(r.boundaries, seq), Seq: seq}
	r.durable = seq
}

// Installed reports that a snapshot from the primary has replaced the whole journal. The snapshot ends at p, and
// holds only committed records.
func (r *Replica) Installed(p protocol.Position, boundaries []protocol.Boundary) {
	assert(p.Seq >= r.commit, "installed %s below the commit seq %d", p, r.commit)
	r.boundaries = slices.Clone(boundaries)
	r.last, r.durable, r.standby.matched = p, p.Seq, p.Seq
	r.commit = p.Seq
}

// Accepts returns nil if a message on this connection and of this epoch may have an effect, and otherwise
// [ErrOldConnection]. The caller must ask before it appends records or answers a confirm. The connection must be the
// newest one and have completed its handshake, and the epoch must be the accepted one.
func (r *Replica) Accepts(conn ConnID, epoch protocol.Epoch) error {
	if err := r.checkConn(conn, epoch); err != nil {
		return err
	}
	if !r.standby.welcomed {
		return ErrOldConnection
	}
	return nil
}

// checkConn is Accepts for a connection whose handshake need not be complete.
func (r *Replica) checkConn(conn ConnID, epoch protocol.Epoch) error {
	if r.phase != phaseStandby || conn != r.standby.conn || epoch != r.accepted {
		return ErrOldConnection
	}
	return nil
}

// LearnCommit handles a commit seq that the primary has sent. It returns the errors of [Replica.Accepts].
func (r *Replica) LearnCommit(conn ConnID, epoch protocol.Epoch, commit protocol.Seq) error {
	if err := r.Accepts(conn, epoch); err != nil {
		return err
	}
	r.standby.primaryCommit = max(r.standby.primaryCommit, commit)
	r.raiseStandbyCommit()
	// A commit of the current epoch covers all earlier epochs. The handshake alone would not do: a standby with a
	// rolled-back journal is in the in-sync set while it catches up, and the primary can fail in that time.
	if !r.verified && r.standby.primaryCommit > 0 && r.commit >= r.standby.primaryCommit && r.Committed().Epoch == r.accepted {
		r.verified = true
	}
	return nil
}

// raiseStandbyCommit raises a standby's commit seq towards the primary's. It includes only records that are on the
// standby's disk, and are known to equal the primary's.
func (r *Replica) raiseStandbyCommit() {
	r.commit = max(r.commit, min(r.standby.primaryCommit, r.durable, r.standby.matched))
}

// CommonEnd returns the last seq up to which two journals are equal. Each is given by its boundaries and its last seq.
//
// Only one boot writes the records of an epoch, so journals that have a record at the same position are equal up
// to it. The result is therefore in the newest epoch that both have: where that epoch ends first.
func CommonEnd(a []protocol.Boundary, aLast protocol.Seq, b []protocol.Boundary, bLast protocol.Seq) protocol.Seq {
	epochEnd := func(boundaries []protocol.Boundary, i int, last protocol.Seq) protocol.Seq {
		if i+1 < len(boundaries) {
			return boundaries[i+1].First - 1
		}
		return last
	}
	for i, x := range slices.Backward(a) {
		j := slices.IndexFunc(b, func(y protocol.Boundary) bool { return y.Epoch == x.Epoch })
		if j < 0 {
			continue
		}
		if end := min(epochEnd(a, i, aLast), epochEnd(b, j, bLast)); end >= max(x.First, b[j].First) {
			return end
		}
	}
	return 0
}

// EpochAt returns the epoch of the record at seq, in a journal with these boundaries. It returns 0 for seq 0.
func EpochAt(boundaries []protocol.Boundary, seq protocol.Seq) protocol.Epoch {
	var e protocol.Epoch
	for _, b := range boundaries {
		if b.First <= seq {
			e = b.Epoch
		}
	}
	return e
}

// CheckBoundaries validates boundaries that another process has sent, for a journal that ends at last. Their epochs
// and seqs must rise, and the first one must be at seq 1.
func CheckBoundaries(boundaries []protocol.Boundary, last protocol.Seq) error {
	var before protocol.Boundary
	for i, b := range boundaries {
		if b.Epoch <= before.Epoch || b.First <= before.First || b.First > last || (i == 0 && b.First != 1) {
			return fmt.Errorf("invalid boundary %d of epoch %d after %d of epoch %d, in a history of %d records",
				b.First, b.Epoch, before.First, before.Epoch, last)
		}
		before = b
	}
	if last > 0 && len(boundaries) == 0 {
		return fmt.Errorf("a history of %d records without boundaries", last)
	}
	return nil
}
