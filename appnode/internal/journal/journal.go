// Package journal is the durable write-ahead log of one replica of a map, with a snapshot that replaces the oldest
// records.
//
// [Open] returns a [Journal]. Its items are of type [Record], and are numbered without gaps. On disk a journal is a
// directory:
//
//	segment-G-N   records; filled with zeros in advance; N counts up within generation G
//	snapshot      the newest snapshot; it names the generation whose segments are valid
//	cut           a removal of records that has begun; the next Open finishes it
//	aside/        removed records, for the operator; the journal never reads them
//
// Read journal.go first, then the file for your question:
//
//	write.go      how a batch becomes durable, and what happens on a full disk
//	recovery.go   what Open does after a crash: a torn last batch, or a damaged journal?
//	truncate.go        how the newest records are removed
//	snapshot.go   how snapshots are written, sent and installed
//	segment.go    segment files, and their creation in the background
//	read.go       how records are read while the journal changes
//	verify.go     how the files of an open journal are scrubbed
//
// The layouts in bytes are in record.go, format.go and snapshot_format.go. DESIGN.md lists the guarantees and their
// tests.
//
// Tests inject faults by the operation names of package disk. This package uses "journal segment" (writes of
// records count as "journal segment write"), "journal sync", "journal prepare", "journal cut", "journal aside",
// "journal snapshot", "journal install", "journal trim", "journal place", "journal scrub" and "journal open".
package journal

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// DefaultSegmentBytes is the largest size of a segment file if Options does not set one.
const DefaultSegmentBytes = 16 << 20

// firstSegmentBytes is the size of the first segment. Each later segment is four times as large as the one before,
// up to Options.SegmentBytes. So a small map takes little space.
const firstSegmentBytes = 64 << 10

// minSegmentBytes is the lowest valid Options.SegmentBytes. It holds a header and a few records.
const minSegmentBytes = 1 << 10

// ErrAtRisk means that a sync of records failed, so it is unknown what reached the disk. A later start could still
// read the records from the file cache, and must not treat them as durable. The caller therefore stores the
// failure, and passes it to the next Open in Options.Failed.
var ErrAtRisk = errors.New("disk may have lost records")

// ErrClosed is returned by calls on a closed journal.
var ErrClosed = errors.New("journal is closed")

// ErrTrimmed is returned by Read for a record that was replaced by the snapshot.
var ErrTrimmed = errors.New("record has been trimmed from the journal")

// ErrNoSnapshot is returned by OpenSnapshot if no snapshot has been written.
var ErrNoSnapshot = errors.New("no snapshot")

// Options configure a journal.
type Options struct {
	FS  disk.FS
	Dir string // created if missing
	Map protocol.MapID
	// SegmentBytes is the largest size of a segment file; 0 means DefaultSegmentBytes. A batch
	// that does not fit gets a larger segment of its own.
	SegmentBytes int64
	// NoSync disables the sync of each batch. A power cut can then lose acknowledged
	// records, or leave a journal that counts as corrupt.
	NoSync bool
	// Existing means that the journal was opened here before. If it has no files, it
	// then counts as corrupt and not as new.
	Existing bool
	// Failed, if not empty, is the reason for which an earlier process marked this
	// journal as corrupt.
	Failed string
	// Reserve, if set, provides disk space for necessary writes on a full disk: for
	// epoch-start records, for cuts, and for opening the journal.
	Reserve *disk.Reserve
	// OnSync, if set, receives the duration of each sync of a batch.
	OnSync func(time.Duration)
	Log    zerolog.Logger
}

// validate fills in the defaults, and returns an error for options that cannot be used.
func (o *Options) validate() error {
	if o.SegmentBytes == 0 {
		o.SegmentBytes = DefaultSegmentBytes
	}
	if o.FS == nil || o.Dir == "" {
		return errors.New("journal requires a file system and a directory")
	}
	if o.SegmentBytes < minSegmentBytes || o.SegmentBytes > 1<<30 {
		return fmt.Errorf("segment size %d is out of range [%d, %d]", o.SegmentBytes, minSegmentBytes, 1<<30)
	}
	return nil
}

// firstSegmentSize returns the size in bytes of the first segment of a generation.
func (o *Options) firstSegmentSize() int64 { return min(firstSegmentBytes, o.SegmentBytes) }

// epochStartBytes returns how much space [Journal.EnsureSpace] keeps free for epoch-start records. Without that space,
// a node with a full disk could not take over as primary.
func (o *Options) epochStartBytes() int64 { return min(4<<10, o.SegmentBytes/16) }

// Journal is the open log of one replica. It is safe for concurrent use.
//
// Three kinds of work overlap: a writer appends batches, readers fetch records, and a snapshot is written, which
// takes long. One mutex for all would make every read wait for a sync, and every write for a snapshot. So there are
// three locks, which are acquired in this order:
//
//  1. snapshotLock serializes the calls that replace the snapshot or rely on it: WriteSnapshot, InstallSnapshot and
//     Trim. It is held for the whole call.
//  2. writeLock serializes the calls that change records or the list of segments: Write, [Journal.EnsureSpace] and Cut.
//     It is held during their disk operations. The three calls above take it only for one step each, so writes go
//     on while a snapshot is written.
//  3. mu guards the description of the journal in memory. It is not held while a file is read, written or synced.
//     Read, Last and the other queries take only mu, so they never wait for a write.
//
// The invariant is that the state under mu describes only durable records (unless Options.NoSync is set). A batch
// is added to it after its sync. Records are removed from it before their bytes are overwritten or deleted.
//
// Close takes all three locks. The journal's only goroutine creates the next segment file, and takes none of them;
// see preparer.
//
// The first two locks are channels of capacity one. Tests stall the disk in virtual time, and testing/synctest
// advances its clock while a goroutine waits for a channel, but not while it waits for a mutex.
type Journal struct {
	opts     Options
	dir      directory
	openedAt time.Time
	stop     chan struct{} // closed by Close

	// writeStart is when the running write began, in nanoseconds since openedAt, plus 1. It is 0 if there is none.
	writeStart atomic.Int64
	// snapshotAwaited is set while Close or InstallSnapshot waits for snapshotLock. WriteSnapshot then stops
	// pausing.
	snapshotAwaited atomic.Bool

	snapshotLock chan struct{} // guards undeleted
	undeleted    []string      // the files of trimmed segments that Trim has failed to delete

	writeLock chan struct{} // guards the three fields below
	preparer  preparer
	fullErr   error     // why the disk refused a write into the active segment; nil again after it has taken one
	fullAt    time.Time // when fullErr was set

	// mu guards the fields below, and first, last, end and index of each segment. A change of generation, segments,
	// last or boundaries also needs writeLock, so the holder of writeLock may read them without mu.
	mu sync.RWMutex
	// generation is part of the segments' names. Each installed snapshot begins the next one. It changes only under
	// all three locks.
	generation      uint64
	segments        []*segment          // oldest first, never empty; the last one is the active segment
	last            protocol.Position   // of the newest durable record, or else of the snapshot
	boundaries      []protocol.Boundary // replaced, never modified, because callers keep the slice
	snapshot        protocol.Position   // of the newest snapshot; zero if there is none
	pendingSnapshot protocol.Seq        // of the snapshot that is being written; 0 if there is none
	removals        uint64              // counts how often records were removed; see Read
	err             error               // see Err
}

// Opened describes what Open found in the directory.
type Opened struct {
	// Corrupt, if not empty, says why the journal cannot be used. Open then returns no
	// Journal. The files are unchanged, except that a cut that had begun may have been
	// finished.
	Corrupt string
	// Torn describes the copy of a batch that an interrupted write left incomplete.
	Torn Quarantined
	// Commit is the highest commit seq in any record or in the snapshot.
	Commit protocol.Seq
}

// Open opens the journal in a directory, or creates an empty one. It repairs what a crash left behind: it finishes
// an interrupted cut, and cuts off the torn part of the last batch after copying it to the directory aside. All
// records of the returned journal are durable. recovery.go has the details.
//
// If the files are damaged, Open returns no journal and no error, and Opened.Corrupt says why. An error means that
// the files could not be read or repaired, or that they belong to another map or another version of the format.
func Open(o Options) (*Journal, Opened, error) {
	if err := o.validate(); err != nil {
		return nil, Opened{}, err
	}
	if o.Failed != "" {
		return nil, Opened{Corrupt: o.Failed}, nil
	}
	j, opened, err := directory{&o}.recoverJournal()
	if reason, ok := corruptionReason(err); ok {
		return nil, Opened{Corrupt: reason}, nil
	}
	if err != nil {
		return nil, Opened{}, fmt.Errorf("open journal %s: %w", o.Dir, err)
	}
	return j, opened, nil
}

// Last returns the position of the newest durable record. If there is none since the
// snapshot, it returns the snapshot's position.
func (j *Journal) Last() protocol.Position {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.last
}

// First returns the oldest seq that Read can return. If the journal has no records,
// that is Last().Seq+1.
func (j *Journal) First() protocol.Seq {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.firstLocked()
}

// firstLocked is First for callers that hold mu.
func (j *Journal) firstLocked() protocol.Seq {
	for _, s := range j.segments {
		if s.first > 0 {
			return s.first
		}
	}
	return j.last.Seq + 1
}

// Boundaries returns where each epoch began since seq 1, oldest first. The caller must
// not modify the slice.
func (j *Journal) Boundaries() []protocol.Boundary {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.boundaries
}

// EpochAt returns the epoch of the record at seq, even if the snapshot has replaced the record. It returns false if
// seq is 0 or beyond the end.
func (j *Journal) EpochAt(seq protocol.Seq) (protocol.Epoch, bool) {
	j.mu.RLock()
	defer j.mu.RUnlock()
	if seq > j.last.Seq {
		return 0, false
	}
	return epochAt(j.boundaries, seq)
}

// epochAt returns the epoch of the last boundary at or before seq, and false if there is none.
func epochAt(boundaries []protocol.Boundary, seq protocol.Seq) (protocol.Epoch, bool) {
	for _, b := range slices.Backward(boundaries) {
		if b.First <= seq {
			return b.Epoch, true
		}
	}
	return 0, false
}

// BytesAfter estimates how many bytes the records after seq take on disk. If some of them have been trimmed, it
// returns the size of all records. The estimate can be too high by 16 KiB plus one batch. It never waits for the
// disk.
func (j *Journal) BytesAfter(seq protocol.Seq) int64 {
	j.mu.RLock()
	defer j.mu.RUnlock()
	var n int64
	for _, s := range j.segments {
		switch {
		case s.first == 0 || s.last <= seq: // the segment has no record after seq
		case s.first > seq:
			n += s.end - segmentHeaderSize
		default:
			n += s.end - s.seek(seq+1)
		}
	}
	return n
}

// Unsynced returns how long the running Write or [Journal.EnsureSpace] has been waiting for the disk, or 0 if none is
// running. It takes no lock, so it can report a disk that hangs.
func (j *Journal) Unsynced(now time.Time) time.Duration {
	start := j.writeStart.Load()
	if start == 0 {
		return 0
	}
	return max(0, now.Sub(j.openedAt)-time.Duration(start-1))
}

// CheckPath returns an error that wraps disk.ErrGone if the active segment's file was deleted, renamed or replaced
// from outside. Writes would still succeed, but the next start would not find them. It does not wait for running
// writes.
func (j *Journal) CheckPath() error {
	s := j.loadActive()
	info, err := s.file.Stat()
	if err == nil {
		err = disk.CheckPath(j.opts.FS, "journal place", j.dir.path(s.header.fileName()), info)
	}
	if j.isClosed() || s != j.loadActive() {
		// The file is no longer in use, so it may have been removed on purpose.
		return nil
	}
	return err
}

// loadActive is active for callers that hold no lock.
func (j *Journal) loadActive() *segment {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.active()
}

// active returns the segment to which batches are appended. The caller holds writeLock or mu.
func (j *Journal) active() *segment { return j.segments[len(j.segments)-1] }

// Err returns the error that made the journal unusable, or nil. After a failed write or sync the journal accepts no
// more changes: it is unknown what reached the disk, and a repeated sync could wrongly succeed.
func (j *Journal) Err() error {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.err
}

// fail makes the journal unusable, and returns the first error that did so.
func (j *Journal) fail(err error) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.err == nil {
		j.err = err
	}
	return j.err
}

// Close stops the background work and closes the files. It syncs nothing. It waits for running calls that change
// the journal, and so for the disk, or for the source of a snapshot that is being installed. It may be called more
// than once.
func (j *Journal) Close() error {
	j.snapshotAwaited.Store(true)
	j.snapshotLock <- struct{}{}
	defer func() { <-j.snapshotLock }()
	j.writeLock <- struct{}{}
	defer func() { <-j.writeLock }()
	if j.isClosed() {
		return nil
	}
	close(j.stop)
	_ = j.fail(ErrClosed) // an earlier error stays
	errs := []error{j.preparer.close()}
	j.mu.Lock()
	defer j.mu.Unlock()
	for _, s := range j.segments {
		errs = append(errs, s.file.Close())
	}
	return errors.Join(errs...)
}

func (j *Journal) isClosed() bool {
	select {
	case <-j.stop:
		return true
	default:
		return false
	}
}

// directory performs the file operations in a journal's directory. It has no state but the options, so recovery can
// use it before a Journal exists. Its other methods are in the files of the features that need them.
type directory struct{ *Options }

// path returns the path of a file in the directory.
func (d directory) path(name string) string { return filepath.Join(d.Dir, name) }

// removeFiles removes files in the given order, and then syncs the directory. A missing file is no error.
func (d directory) removeFiles(op string, names []string) error {
	for _, name := range names {
		err := d.FS.Remove(op, d.path(name))
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("remove %s: %w", name, err)
		}
		d.Log.Debug().Str("file", name).Msg("removed journal file")
	}
	if len(names) == 0 {
		return nil
	}
	return d.FS.SyncDir(op, d.Dir)
}
