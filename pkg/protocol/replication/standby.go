package replication

import (
	"errors"
	"fmt"
	"slices"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// ErrOldConnection means that a message came on a connection that was replaced by a
// newer connection, epoch or role. The message has no effect.
var ErrOldConnection = errors.New("the connection has been replaced")

// ErrWouldUndo means that the primary's journal lacks records that this replica knows
// to be committed. Nothing is cut. An operator must find out why.
var ErrWouldUndo = errors.New("the primary's history would undo committed records")

// ErrHistoryLost means that an override has given up records that this replica knows to
// be committed. The caller must set the data directory aside unchanged, and start the
// replica empty under a new uuid.
var ErrHistoryLost = errors.New("the history of this replica was given up by an override")

// Hello is a standby's handshake.
type Hello struct {
	UUID       protocol.UUID
	Boot       protocol.Boot
	Epoch      protocol.Epoch // the accepted epoch
	Last       protocol.Seq   // the end of its journal, all of it on disk
	Boundaries []protocol.Boundary
	// Found is the address that answered the primary with this boot, if the primary
	// asked there: see [HelloAnswer.Ask].
	Found string
}

// HelloAnswer is the primary's answer to a handshake. Refused is empty if it accepts.
type HelloAnswer struct {
	Refused problem.Code
	Why     string // a sentence, if the code is not enough
	// Ask is an address. If the standby's boot answers there, the handshake is
	// accepted.
	Ask   string
	Epoch protocol.Epoch
	// Part is the last seq up to which the two journals are equal.
	Part protocol.Seq
}

// follow is the state of a standby. It has at most one incoming stream.
type follow struct {
	conn     ConnID
	welcomed bool
	// matched is the seq up to which the journal is known to equal the primary's. Later
	// records must be cut off, and never count as committed.
	matched protocol.Seq
	// primaryCommit is the commit seq that the primary has sent.
	primaryCommit protocol.Seq
}

// Dialled begins a new connection to the primary. From now on messages of earlier
// connections have no effect.
func (r *Replica) Dialled(conn ConnID) (Hello, error) {
	if r.phase != phaseStandby {
		return Hello{}, ErrOldConnection
	}
	r.follow = follow{conn: conn}
	return Hello{
		UUID: r.me.UUID, Boot: r.me.Boot, Epoch: r.accepted,
		Last: r.durable, Boundaries: slices.Clone(r.boundaries),
	}, nil
}

// Welcomed handles the primary's answer on the newest connection. If the journal goes
// beyond part, the caller must save the later records to a file, cut them off, call
// [Replica.CutTo], and only then acknowledge part.
func (r *Replica) Welcomed(conn ConnID, epoch protocol.Epoch, part protocol.Seq) error {
	if err := r.current(conn, epoch); err != nil {
		return err
	}
	if part < r.commit && r.overridden() {
		return fmt.Errorf("histories part after %d and %d was committed, before the override of epoch %d: %w", part, r.commit, r.record.OverrideEpoch, ErrHistoryLost)
	}
	if part < r.commit {
		return fmt.Errorf("histories part after %d and %d is committed: %w", part, r.commit, ErrWouldUndo)
	}
	if part > r.last.Seq {
		return fmt.Errorf("the primary welcomes at %d, and the journal ends at %s", part, r.last)
	}
	r.follow.welcomed, r.follow.matched = true, part
	r.deposed = false
	return nil
}

// overridden reports whether an override may have given up committed records of this
// journal: it ends before the override, and the replica has not been in sync since.
func (r *Replica) overridden() bool {
	return r.record.OverrideEpoch > r.last.Epoch && !r.record.IsInSync(r.me.UUID)
}

// CutTo reports that the records after seq are cut off, durably.
func (r *Replica) CutTo(seq protocol.Seq) {
	assert(seq >= r.commit, "cut to %d below the commit seq %d", seq, r.commit)
	assert(seq <= r.last.Seq, "cut to %d beyond the end %s", seq, r.last)
	r.boundaries = slices.DeleteFunc(r.boundaries, func(b protocol.Boundary) bool { return b.First > seq })
	r.last = protocol.Position{Epoch: EpochAt(r.boundaries, seq), Seq: seq}
	r.durable = seq
}

// Installed reports that a snapshot has replaced the whole journal.
func (r *Replica) Installed(p protocol.Position, boundaries []protocol.Boundary) {
	assert(p.Seq >= r.commit, "installed %s below the commit seq %d", p, r.commit)
	r.boundaries = slices.Clone(boundaries)
	r.last, r.durable, r.follow.matched = p, p.Seq, p.Seq
	r.commit = p.Seq
}

// Accepts returns nil if a message on this connection and of this epoch may have an
// effect. The connection must be the newest and be accepted by the primary, and the
// epoch must be the accepted one.
func (r *Replica) Accepts(conn ConnID, epoch protocol.Epoch) error {
	if err := r.current(conn, epoch); err != nil {
		return err
	}
	if !r.follow.welcomed {
		return ErrOldConnection
	}
	return nil
}

func (r *Replica) current(conn ConnID, epoch protocol.Epoch) error {
	if r.phase != phaseStandby || conn != r.follow.conn || epoch != r.accepted {
		return ErrOldConnection
	}
	return nil
}

// LearnCommit handles the commit seq that the primary has sent.
func (r *Replica) LearnCommit(conn ConnID, epoch protocol.Epoch, commit protocol.Seq) error {
	if err := r.Accepts(conn, epoch); err != nil {
		return err
	}
	r.follow.primaryCommit = max(r.follow.primaryCommit, commit)
	r.raiseStandbyCommit()
	return nil
}

// raiseStandbyCommit raises a standby's commit seq, but only to records that are on
// its own disk and known to equal the primary's.
func (r *Replica) raiseStandbyCommit() {
	r.commit = max(r.commit, min(r.follow.primaryCommit, r.durable, r.follow.matched))
}

// CommonEnd returns the last seq up to which two journals are equal. Journals that have
// a record at the same position are equal up to it. So it is the end of the shorter one
// in the newest epoch that both have.
func CommonEnd(a []protocol.Boundary, aLast protocol.Seq, b []protocol.Boundary, bLast protocol.Seq) protocol.Seq {
	end := func(bs []protocol.Boundary, i int, last protocol.Seq) protocol.Seq {
		if i+1 < len(bs) {
			return bs[i+1].First - 1
		}
		return last
	}
	for i, x := range slices.Backward(a) {
		j := slices.IndexFunc(b, func(y protocol.Boundary) bool { return y.Epoch == x.Epoch })
		if j < 0 {
			continue
		}
		if part := min(end(a, i, aLast), end(b, j, bLast)); part >= max(x.First, b[j].First) {
			return part
		}
	}
	return 0
}

// EpochAt returns the epoch of the record at seq in a journal with these boundaries, 0
// for seq 0.
func EpochAt(boundaries []protocol.Boundary, seq protocol.Seq) protocol.Epoch {
	var e protocol.Epoch
	for _, b := range boundaries {
		if b.First <= seq {
			e = b.Epoch
		}
	}
	return e
}

// CheckBoundaries validates the boundaries that a peer sent, of a journal that ends at
// last. Epochs and seqs must rise, from seq 1.
func CheckBoundaries(boundaries []protocol.Boundary, last protocol.Seq) error {
	var before protocol.Boundary
	for i, b := range boundaries {
		if b.Epoch <= before.Epoch || b.First <= before.First || b.First > last || i == 0 && b.First != 1 {
			return fmt.Errorf("boundary %d of epoch %d after %d of epoch %d, in a history of %d records", b.First, b.Epoch, before.First, before.Epoch, last)
		}
		before = b
	}
	if last > 0 && len(boundaries) == 0 {
		return fmt.Errorf("a history of %d records without boundaries", last)
	}
	return nil
}
