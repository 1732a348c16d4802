package replication

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// ErrStaleConnection is returned for a message on a connection that has been superseded by a newer connection, epoch or
// role. The message is ignored.
var ErrStaleConnection = errors.New("the connection has been replaced")

// ErrCommitConflict is returned if the primary's journal lacks records that this replica knows to be committed. The
// standby keeps its records and does not replicate, and an operator must investigate.
var ErrCommitConflict = errors.New("the primary's history would undo committed records")

// ErrHistoryLost is returned if a forced failover discarded records that this replica knows to be committed. The caller
// must quarantine the replica's data unmodified and restart the replica empty.
var ErrHistoryLost = errors.New("the history of this replica was discarded by a forced failover")

// Hello is the handshake that a standby sends on a new connection. It describes the standby's journal.
type Hello struct {
	UUID        protocol.UUID
	Incarnation protocol.Incarnation
	Epoch       protocol.Epoch      // accepted epoch
	Last        protocol.Seq        // end of the journal, all of which is durable
	Boundaries  []protocol.Boundary // start of each epoch in the journal
	// VerifiedAddress is not sent by the standby. The primary's node sets it to [HelloResponse.AddressToVerify] after
	// verifying that this incarnation is running there.
	VerifiedAddress string
}

// HelloResponse is the primary's response to a [Hello].
type HelloResponse struct {
	Rejected problem.Code // empty if the handshake is accepted
	Why      string       // optional detail for a rejection
	// AddressToVerify may accompany a rejection. If the standby's incarnation is running at this address, the caller
	// can set [Hello.VerifiedAddress] and retry [Primary.HandleHello].
	AddressToVerify string
	Epoch           protocol.Epoch // the primary's epoch
	// CommonEnd is the last sequence number of the two journals' common prefix.
	CommonEnd protocol.Seq
	// RetryAt may accompany a rejection. The caller can retry [Primary.HandleHello] then, when a read lease has expired.
	RetryAt time.Time
}

// standbyState is the state of a standby's single incoming stream. It is reset for each new connection.
//
// A standby's journal may end in records from an earlier epoch that the primary does not have. These were never
// committed, but share sequence numbers with records that were. Each connection therefore starts with a handshake that
// finds the journals' common prefix, and the standby truncates the divergent tail before acknowledging anything. A
// handshake response on an older connection is rejected, because it could truncate records acknowledged since. See
// "Rejoining" in PROTOCOL.md.
type standbyState struct {
	conn          ConnID // latest connection, or 0
	handshakeDone bool   // the primary accepted the handshake on conn
	// matched is the sequence number up to which the journal is known to match the primary's. Later records must be
	// truncated and are never considered committed.
	matched protocol.Seq
	// primaryCommit is the highest commit seq received from the primary on conn.
	primaryCommit protocol.Seq
	readLease     readLease
}

// StartHandshake registers a new connection to the primary and returns the handshake to send on it. Messages from
// earlier connections are ignored from then on. It returns [ErrStaleConnection] if the replica is no longer a standby.
func (r *Replica) StartHandshake(conn ConnID) (Hello, error) {
	if r.phase != phaseStandby {
		return Hello{}, ErrStaleConnection
	}
	r.standby = standbyState{conn: conn}
	return Hello{
		UUID: r.self.UUID, Incarnation: r.self.Incarnation, Epoch: r.accepted,
		Last: r.durable, Boundaries: slices.Clone(r.boundaries),
	}, nil
}

// HandleHelloResponse handles an accepted handshake, which established that the journals match up to commonEnd. If the
// local journal is longer, the caller must save the excess records to a file, truncate them and call
// [Replica.TruncateTo] before acknowledging commonEnd.
//
// The caller must not use the connection after an error. See [ErrStaleConnection], [ErrCommitConflict] and
// [ErrHistoryLost].
func (r *Replica) HandleHelloResponse(conn ConnID, epoch protocol.Epoch, commonEnd protocol.Seq) error {
	if err := r.checkConn(conn, epoch); err != nil {
		return err
	}
	if commonEnd < r.commit && r.predatesForcedFailover() {
		return fmt.Errorf("histories diverge after %d, but %d was committed before the forced failover of epoch %d: %w",
			commonEnd, r.commit, r.config.ForcedEpoch, ErrHistoryLost)
	}
	if commonEnd < r.commit {
		return fmt.Errorf("histories diverge after %d, but %d is committed: %w", commonEnd, r.commit, ErrCommitConflict)
	}
	if commonEnd > r.last.Seq {
		return fmt.Errorf("the primary reports common end %d, but the journal ends at %s", commonEnd, r.last)
	}
	r.standby.handshakeDone, r.standby.matched = true, commonEnd
	r.deposed = false
	return nil
}

// predatesForcedFailover reports whether a forced failover may have discarded committed records in this journal, which
// is the case if the journal ends before the forced failover and the replica is not in sync.
func (r *Replica) predatesForcedFailover() bool {
	return r.config.ForcedEpoch > r.last.Epoch && !r.config.IsInSync(r.self.UUID)
}

// TruncateTo records that the journal was durably truncated after seq.
func (r *Replica) TruncateTo(seq protocol.Seq) {
	assert(seq >= r.commit, "truncated to %d below the commit seq %d", seq, r.commit)
	assert(seq <= r.last.Seq, "truncated to %d beyond the end %s", seq, r.last)
	r.boundaries = slices.DeleteFunc(r.boundaries, func(b protocol.Boundary) bool { return b.First > seq })
	epoch, _ := protocol.EpochAt(r.boundaries, seq)
	r.last = protocol.Position{Epoch: epoch, Seq: seq}
	r.durable = seq
}

// OnSnapshotInstalled records that a snapshot from the primary has replaced the entire journal. The snapshot ends at p
// and contains only committed records.
func (r *Replica) OnSnapshotInstalled(p protocol.Position, boundaries []protocol.Boundary) {
	assert(p.Seq >= r.commit, "installed %s below the commit seq %d", p, r.commit)
	r.boundaries = slices.Clone(boundaries)
	r.last, r.durable, r.standby.matched = p, p.Seq, p.Seq
	r.commit = p.Seq
}

// CheckStream returns [ErrStaleConnection] unless conn is the latest connection, its handshake is complete and epoch is
// the accepted epoch. The caller must call it before appending records or acknowledging a read-index round.
func (r *Replica) CheckStream(conn ConnID, epoch protocol.Epoch) error {
	if err := r.checkConn(conn, epoch); err != nil {
		return err
	}
	if !r.standby.handshakeDone {
		return ErrStaleConnection
	}
	return nil
}

// checkConn is like CheckStream, but does not require a completed handshake.
func (r *Replica) checkConn(conn ConnID, epoch protocol.Epoch) error {
	if r.phase != phaseStandby || conn != r.standby.conn || epoch != r.accepted {
		return ErrStaleConnection
	}
	return nil
}

// HandleCommit handles a commit seq received from the primary. It returns the same errors as [Replica.CheckStream].
func (r *Replica) HandleCommit(conn ConnID, epoch protocol.Epoch, commit protocol.Seq) error {
	if err := r.CheckStream(conn, epoch); err != nil {
		return err
	}
	r.standby.primaryCommit = max(r.standby.primaryCommit, commit)
	r.advanceStandbyCommit()
	// A commit in the current epoch covers all earlier epochs. The handshake alone is insufficient, because a standby
	// with a rolled-back journal stays in the in-sync set while it catches up, and the primary can fail during that
	// time.
	if !r.verified && r.standby.primaryCommit > 0 && r.commit >= r.standby.primaryCommit && r.Committed().Epoch == r.accepted {
		r.verified = true
	}
	return nil
}

// advanceStandbyCommit advances a standby's commit seq toward the primary's, but only over records that are durable
// locally and known to match the primary's.
func (r *Replica) advanceStandbyCommit() {
	r.commit = max(r.commit, min(r.standby.primaryCommit, r.durable, r.standby.matched))
}

// CommonEnd returns the last sequence number of the common prefix of two journals, each described by its boundaries and
// last sequence number.
//
// All records of an epoch are written by a single incarnation, so two journals that contain the same position are
// identical up to it (Raft's log matching property). The result is therefore the earlier of the two ends of the latest
// epoch that both journals contain.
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

// CheckBoundaries validates boundaries received from another process for a journal that ends at last. Epochs and
// sequence numbers must be strictly increasing, and the first boundary must be at sequence number 1.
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
