// Package journal implements the write-ahead log of one map replica, with a snapshot that supersedes the oldest
// records.
//
// [Open] returns a [Journal], a sequence of consecutively numbered [Record] values. On disk, a journal is a directory:
//
//	segment-G-N  records, in a zero-filled file; N increases within generation G
//	snapshot     the latest snapshot, which specifies the generation of valid segments
//	cut          intent file of a truncation in progress; the next Open completes it
//	aside/       quarantined records for the operator; never read by the journal
//
// Start with journal.go. The other files cover one topic each:
//
//	write.go     appending batches, and handling a full disk
//	recovery.go  crash recovery: distinguishing a torn write from corruption
//	truncate.go  removing records from the end
//	snapshot.go  writing, sending and installing snapshots
//	segment.go   segment files and their background preallocation
//	read.go      reading concurrently with modifications
//	verify.go    scrubbing an open journal
//	names.go     telling the journal's files from foreign ones
//
// The binary formats are in record.go, format.go and snapshot_format.go. DESIGN.md lists the guarantees and their
// tests.
//
// Tests inject faults by package disk operation name. This package uses "journal segment" (record writes appear as
// "journal segment write"), "journal sync", "journal prepare", "journal cut", "journal aside", "journal snapshot",
// "journal install", "journal trim", "journal place", "journal scrub" and "journal open".
//
// The package may import pkg, but none of the node's other packages.
package journal

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// DefaultSegmentBytes is the default maximum size of a segment file.
const DefaultSegmentBytes = 16 << 20

// firstSegmentBytes is the size of the first segment. Segment sizes then quadruple up to Options.SegmentBytes, so a
// small map uses little disk space.
const firstSegmentBytes = 64 << 10

// minSegmentBytes is the minimum Options.SegmentBytes, enough for a header and a few records.
const minSegmentBytes = 1 << 10

// ErrSyncFailed indicates that an fsync of records failed, so their state on disk is unknown. A restarted process could
// still read them from the page cache, and must not treat them as durable. The caller must therefore persist the
// failure and pass it to the next Open in Options.FailureReason.
var ErrSyncFailed = errors.New("disk may have lost records")

// ErrClosed is returned by operations on a closed journal.
var ErrClosed = errors.New("journal is closed")

// ErrTrimmed is returned by Read for a record that has been superseded by the snapshot and removed.
var ErrTrimmed = errors.New("record has been trimmed from the journal")

// ErrNoSnapshot is returned by OpenSnapshot if no snapshot has been written.
var ErrNoSnapshot = errors.New("no snapshot")

// Options configures a journal.
type Options struct {
	FS  disk.FS
	Dir string // created if missing
	Map protocol.MapID
	// SegmentBytes is the maximum size of a segment file; 0 means DefaultSegmentBytes. An oversized batch gets a larger
	// segment to itself.
	SegmentBytes int64
	// NoSync disables the fsync after each batch. A power loss can then lose acknowledged records or corrupt the
	// journal.
	NoSync bool
	// Existing indicates that the journal has been opened here before, so an empty directory is treated as corrupt
	// rather than new.
	Existing bool
	// FailureReason, if non-empty, is the reason a previous process marked this journal as corrupt.
	FailureReason string
	// Reserve, if set, provides space for essential writes on a full disk: epoch-start records, truncation, and opening
	// the journal.
	Reserve *disk.Reserve
	// ScanSlots, if set, is a semaphore shared by the journals that are opened concurrently. Open holds a slot while it
	// scans the segments, because it reads each of them into memory.
	ScanSlots chan struct{}
	// OnSync, if set, is called with the duration of each batch sync.
	OnSync func(time.Duration)
	Log    zerolog.Logger
}

// validate applies defaults and rejects invalid options.
func (o *Options) validate() error {
	o.SegmentBytes = cmp.Or(o.SegmentBytes, DefaultSegmentBytes)
	if o.FS == nil || o.Dir == "" {
		return errors.New("journal requires a file system and a directory")
	}
	if o.SegmentBytes < minSegmentBytes || o.SegmentBytes > 1<<30 {
		return fmt.Errorf("segment size %d is out of range [%d, %d]", o.SegmentBytes, minSegmentBytes, 1<<30)
	}
	return nil
}

// firstSegmentSize returns the size in bytes of a generation's first segment.
func (o *Options) firstSegmentSize() int64 { return min(firstSegmentBytes, o.SegmentBytes) }

// epochStartBytes returns the headroom that [Journal.EnsureSpace] reserves for epoch-start records. Without it, a node
// with a full disk could not take over as primary.
func (o *Options) epochStartBytes() int64 { return min(4<<10, o.SegmentBytes/16) }

// Journal is one replica's open write-ahead log. It is safe for concurrent use.
//
// Appends, reads and long-running snapshot writes all overlap. With a single mutex, reads would block on syncs and
// appends on snapshots, so there are three locks, acquired in this order:
//
//  1. snapshotLock serializes the operations that replace or depend on the snapshot: WriteSnapshot, InstallSnapshot and
//     Trim. It is held for the entire call.
//  2. writeLock serializes the operations that modify records or the segment list: Write, [Journal.EnsureSpace] and
//     Truncate. It is held during their I/O. The three operations above hold it for only one step each, so writes
//     continue during a snapshot.
//  3. mu guards the in-memory state, and is never held while reading, writing or syncing a file. Read, Last and the
//     other queries take only mu, so they never block on a write.
//
// The invariant is that the state under mu describes only durable records (unless Options.NoSync is set). A batch is
// added after its sync, and records are removed before their bytes are overwritten or deleted.
//
// Close takes all three locks. The journal's only goroutine preallocates the next segment and takes none of them; see
// preparer.
//
// The first two locks are channels of capacity one, because tests stall the disk in virtual time, and testing/synctest
// advances its clock while a goroutine is blocked on a channel but not on a mutex.
type Journal struct {
	opts     Options
	dir      directory
	openedAt time.Time
	stop     chan struct{} // closed by Close

	// writeStart is the start time of the write in progress, as nanoseconds since openedAt plus 1, or 0 if there is
	// none.
	writeStart atomic.Int64
	// skipThrottle is set while Close or InstallSnapshot is waiting for snapshotLock. It disables throttling in
	// WriteSnapshot.
	skipThrottle atomic.Bool

	snapshotLock   chan struct{} // guards pendingDeletes
	pendingDeletes []string      // trimmed segment files that Trim failed to delete

	writeLock   chan struct{} // guards the three fields below
	preparer    preparer
	fullErr     error     // disk-full error from writing the active segment; cleared by a successful write
	fullErrTime time.Time // when fullErr was set

	// mu guards the fields below, as well as each segment's first, last, end and index. Modifying generation, segments,
	// last or boundaries also requires writeLock, so the holder of writeLock may read them without mu.
	mu sync.RWMutex
	// generation is part of each segment's name, and is incremented when a snapshot is installed. Modifying it requires
	// all three locks.
	generation      uint64
	segments        []*segment          // oldest first, never empty; the last is the active segment
	last            protocol.Position   // last durable record, or the snapshot if there is none
	boundaries      []protocol.Boundary // copy-on-write, because callers retain the slice
	snapshot        protocol.Position   // position of the latest snapshot; zero if none
	pendingSnapshot protocol.Seq        // seq of the snapshot in progress; 0 if none
	removals        uint64              // incremented whenever records are removed; see Read
	err             error               // see Err
}

// RecoveryResult describes the outcome of recovery.
type RecoveryResult struct {
	// CorruptReason, if non-empty, is the reason the journal is unusable, in which case Open returns no Journal. The files
	// are unmodified, except that an interrupted truncation may have been completed.
	CorruptReason string
	// Torn describes the quarantined copy of a partially written batch.
	Torn QuarantineFile
	// Commit is the highest commit seq in any record or in the snapshot.
	Commit protocol.Seq
}

// Open opens the journal in o.Dir, or creates an empty one. It performs crash recovery by completing an interrupted
// truncation and by quarantining and truncating a torn final batch. All records in the returned journal are durable.
// See recovery.go for details.
//
// If the files are corrupt, Open returns a nil journal and a nil error, and sets RecoveryResult.CorruptReason. An error
// means that the files could not be read or repaired, or that they belong to another map or format version.
func Open(o Options) (*Journal, RecoveryResult, error) {
	if err := o.validate(); err != nil {
		return nil, RecoveryResult{}, err
	}
	if o.FailureReason != "" {
		return nil, RecoveryResult{CorruptReason: o.FailureReason}, nil
	}
	j, result, err := directory{&o}.recoverJournal()
	if reason, ok := corruptionReason(err); ok {
		return nil, RecoveryResult{CorruptReason: reason}, nil
	}
	if err != nil {
		return nil, RecoveryResult{}, fmt.Errorf("open journal %s: %w", o.Dir, err)
	}
	return j, result, nil
}

// Last returns the position of the last durable record, or that of the snapshot if no record follows it.
func (j *Journal) Last() protocol.Position {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.last
}

// First returns the lowest seq available to Read, or Last().Seq+1 if the journal has no records.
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

// SnapshotSeq returns the seq of the latest snapshot, or 0 if there is none.
func (j *Journal) SnapshotSeq() protocol.Seq {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.snapshot.Seq
}

// HasActiveRecords reports whether the active segment contains records, which Trim cannot remove before a Rotate.
func (j *Journal) HasActiveRecords() bool {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.active().first > 0
}

// Boundaries returns the start of every epoch since seq 1, oldest first. The caller must not modify the slice.
func (j *Journal) Boundaries() []protocol.Boundary {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.boundaries
}

// EpochAt returns the epoch of the record at seq, even if the record has been trimmed. It returns false if seq is 0 or
// past the end.
func (j *Journal) EpochAt(seq protocol.Seq) (protocol.Epoch, bool) {
	j.mu.RLock()
	defer j.mu.RUnlock()
	if seq > j.last.Seq {
		return 0, false
	}
	return protocol.EpochAt(j.boundaries, seq)
}

// BytesAfter estimates the on-disk size of the records after seq. If some of them have been trimmed, it returns the
// size of all records. It may overestimate by 16 KiB plus one batch, and never blocks on I/O.
func (j *Journal) BytesAfter(seq protocol.Seq) int64 {
	j.mu.RLock()
	defer j.mu.RUnlock()
	var n int64
	for _, s := range j.segments {
		switch {
		case s.first == 0 || s.last <= seq: // no records after seq
		case s.first > seq:
			n += s.end - segmentHeaderSize
		default:
			n += s.end - s.seek(seq+1)
		}
	}
	return n
}

// StallDuration returns how long the current Write or [Journal.EnsureSpace] has been blocked on the disk, or 0 if none
// is in progress. It is lock-free, so it can report a stalled disk.
func (j *Journal) StallDuration(now time.Time) time.Duration {
	start := j.writeStart.Load()
	if start == 0 {
		return 0
	}
	return max(0, now.Sub(j.openedAt)-time.Duration(start-1))
}

// CheckPath returns an error wrapping disk.ErrGone if the active segment has been externally deleted, renamed or
// replaced. Writes would still succeed, but would be lost on restart. It does not wait for writes in progress.
func (j *Journal) CheckPath() error {
	s := j.loadActive()
	info, err := s.file.Stat()
	if err == nil {
		err = disk.CheckPath(j.opts.FS, "journal place", j.dir.path(s.header.fileName()), info)
	}
	if j.isClosed() || s != j.loadActive() {
		// The file is no longer in use, so its removal may have been intentional.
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

// active returns the segment to which batches are appended. The caller must hold writeLock or mu.
func (j *Journal) active() *segment { return j.segments[len(j.segments)-1] }

// Err returns the error that made the journal unusable, or nil. After a failed write or sync, the journal rejects all
// modifications, because the on-disk state is unknown and a retried fsync could falsely report success.
func (j *Journal) Err() error {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.err
}

// fail marks the journal as unusable and returns the first error that did so.
func (j *Journal) fail(err error) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.err == nil {
		j.err = err
	}
	return j.err
}

// Close stops background work and closes the files without syncing them. It waits for modifications in progress, so it
// may block on the disk or on the source of a snapshot being installed. Close is idempotent.
func (j *Journal) Close() error {
	j.skipThrottle.Store(true)
	j.snapshotLock <- struct{}{}
	defer func() { <-j.snapshotLock }()
	j.writeLock <- struct{}{}
	defer func() { <-j.writeLock }()
	if j.isClosed() {
		return nil
	}
	close(j.stop)
	_ = j.fail(ErrClosed) // an earlier error takes precedence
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

// directory performs file operations in a journal's directory. Its only state is the options, so recovery can use it
// before a Journal exists. Its other methods are defined alongside the features that use them.
type directory struct{ *Options }

// path returns the path of a file in the directory.
func (d directory) path(name string) string { return filepath.Join(d.Dir, name) }

// removeFiles removes the named files in order and then syncs the directory. It ignores missing files.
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
