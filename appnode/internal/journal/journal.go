// Package journal is the durable write-ahead log of one map, with a snapshot that
// replaces the oldest records.
//
// A journal is a directory:
//
//	segment-G-N   records; preallocated with zeros; N counts up within generation G
//	snapshot      the newest snapshot; it names its generation
//	cut           a removal of records that has begun; finished at the next opening
//	aside/        removed records, for the operator; the journal never reads them
//
// DESIGN.md beside this file says why a crash at any point leaves either the old state
// or the new.
//
// The operation names for package disk are "journal write" (the records, at "journal
// segment write"), "journal sync", "journal segment", "journal prepare", "journal cut",
// "journal aside", "journal snapshot", "journal install", "journal trim" and "journal
// open".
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

// firstSegmentBytes is the size of the first segment. Each one is four times as large as the one
// before, so that a small map takes little space.
const firstSegmentBytes = 64 << 10

// minSegmentBytes is the least size of a segment: its header and a few records.
const minSegmentBytes = 1 << 10

// ErrAtRisk means that a sync of records failed. It is unknown what reached the disk.
// So a later start must not treat the records that it finds as durable.
var ErrAtRisk = errors.New("the disk may have lost records")

// ErrClosed is returned by calls on a closed journal.
var ErrClosed = errors.New("the journal is closed")

// ErrTrimmed is returned by Read for a record that was replaced by the snapshot.
var ErrTrimmed = errors.New("the journal no longer reaches back to that record")

// ErrNoSnapshot is returned by OpenSnapshot if no snapshot has been written.
var ErrNoSnapshot = errors.New("there is no snapshot")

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
	// epoch-start records, and for opening the journal.
	Reserve *disk.Reserve
	// OnSync, if set, receives the duration of each sync of a batch.
	OnSync func(time.Duration)
	Log    zerolog.Logger
}

func (o *Options) complete() error {
	if o.SegmentBytes == 0 {
		o.SegmentBytes = DefaultSegmentBytes
	}
	if o.FS == nil || o.Dir == "" {
		return errors.New("a journal needs a file system and a directory")
	}
	if o.SegmentBytes < minSegmentBytes || o.SegmentBytes > 1<<30 {
		return fmt.Errorf("segments of %d bytes are out of range: %d to %d", o.SegmentBytes, minSegmentBytes, 1<<30)
	}
	return nil
}

// firstSize returns the size of the first segment.
func (o *Options) firstSize() int64 { return min(firstSegmentBytes, o.SegmentBytes) }

// startRoom returns how many bytes of each segment are kept free for epoch-start
// records. Without them, a node with a full disk could not take over as primary.
func (o *Options) startRoom() int64 { return min(4<<10, o.SegmentBytes/16) }

// Journal is the open log of one map. It is safe for concurrent use. Calls that change
// it wait for each other. Reads never wait for writes.
type Journal struct {
	o       Options
	opened  time.Time    // writing counts from here
	writing atomic.Int64 // when the present write began, in ns since opened, plus 1; 0: none

	// turn is held while files of records change. snapshots is held while a snapshot is
	// written or installed, and is acquired first. They are channels and not mutexes,
	// because they are held during disk operations, which may block.
	turn, snapshots chan struct{}
	hurry           atomic.Bool // a caller waits for the end of the present snapshot
	preparer        preparer
	lack            error         // why the disk had no room for records in the present segment, or nil; only the holder of turn uses it
	lacked          time.Time     // when that was
	stop            chan struct{} // closed by Close

	mu sync.RWMutex // guards the fields below, and the ends and indexes of segments
	// generation is part of the segments' names. Each installed snapshot begins the
	// next one.
	generation uint64
	segments   []*segment // oldest first, never empty; the last one is written to
	last       protocol.Position
	boundaries []protocol.Boundary // replaced, never modified
	snapshot   protocol.Position   // position of the newest snapshot; zero: none
	writingAt  protocol.Seq        // position of the snapshot that is being written
	shape      uint64              // rises when records are removed by Trim, Cut or an installed snapshot
	failed     error
}

// Opened is the result of Open.
type Opened struct {
	// Corrupt, if not empty, says why the journal cannot be used. Open then returns no
	// Journal. The files are unchanged, except that a cut that had begun may have been
	// finished.
	Corrupt string
	// Torn describes a batch that an interrupted write left incomplete.
	Torn Aside
	// Commit is the highest commit seq in any record or in the snapshot.
	Commit protocol.Seq
}

// Open opens the journal in a directory, or creates an empty one. It finishes a cut
// that had begun, and removes an incomplete batch after copying it to the directory
// aside. It syncs everything that it found, because the earlier process may have died
// between a write and its sync.
//
// If the files are damaged, Open returns no journal and no error, and Opened.Corrupt
// says why. An error means that the files could not be read or repaired.
func Open(o Options) (*Journal, Opened, error) {
	if err := o.complete(); err != nil {
		return nil, Opened{}, err
	}
	if o.Failed != "" {
		return nil, Opened{Corrupt: o.Failed}, nil
	}
	j, opened, err := o.open()
	if reason, ok := reasonOf(err); ok {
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
	return j.first()
}

// first is First for callers that hold mu.
func (j *Journal) first() protocol.Seq {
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

// EpochAt returns the epoch of the record at seq, even if the snapshot has replaced the
// record. It returns false if seq is beyond the end.
func (j *Journal) EpochAt(seq protocol.Seq) (protocol.Epoch, bool) {
	j.mu.RLock()
	defer j.mu.RUnlock()
	if seq > j.last.Seq {
		return 0, false
	}
	return epochAt(j.boundaries, seq)
}

func epochAt(boundaries []protocol.Boundary, seq protocol.Seq) (protocol.Epoch, bool) {
	for _, b := range slices.Backward(boundaries) {
		if b.First <= seq {
			return b.Epoch, true
		}
	}
	return 0, false
}

// BytesAfter estimates the bytes of the records after seq. If the journal no longer has
// the records from seq on, it returns the size of all records. The error is at most the
// stride of the index. It never waits for the disk.
func (j *Journal) BytesAfter(seq protocol.Seq) int64 {
	j.mu.RLock()
	defer j.mu.RUnlock()
	var n int64
	for _, s := range j.segments {
		switch {
		case s.first == 0 || s.last <= seq:
		case s.first > seq:
			n += s.end - segmentHeaderSize
		default:
			n += s.end - s.seek(seq+1)
		}
	}
	return n
}

// Unsynced returns how long the present write has been waiting for the disk, 0 if there
// is none. It never blocks.
func (j *Journal) Unsynced(now time.Time) time.Duration {
	began := j.writing.Load()
	if began == 0 {
		return 0
	}
	return max(0, now.Sub(j.opened)-time.Duration(began-1))
}

// CheckPlace returns an error that wraps disk.ErrGone if the file to which records are written has
// lost its name. The next start would not find them. It waits for no other call.
func (j *Journal) CheckPlace() error {
	s := j.writtenTo()
	info, err := s.file.Stat()
	if err == nil {
		err = disk.CheckPlace(j.o.FS, "journal place", filepath.Join(j.o.Dir, segmentName(s.header.generation, s.header.index)), info)
	}
	if j.isStopped() || s != j.writtenTo() { // the journal has removed it itself
		return nil
	}
	return err
}

// writtenTo returns the present segment for callers that do not hold turn.
func (j *Journal) writtenTo() *segment {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.current()
}

// current returns the segment that is written to. Only the holder of turn replaces it.
func (j *Journal) current() *segment { return j.segments[len(j.segments)-1] }

// Err returns the error that made the journal unusable, or nil. After a failed write or
// sync the journal accepts no more writes. It is unknown what reached the disk, and a
// repeated sync could wrongly succeed.
func (j *Journal) Err() error {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.failed
}

// fail makes the journal unusable, and returns the first error that did so.
func (j *Journal) fail(err error) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.failed == nil {
		j.failed = err
	}
	return j.failed
}

// Close stops background work and closes the files. It waits for calls under way, and
// so for the disk, or for the source of a snapshot that is being installed. It does not
// sync anything.
func (j *Journal) Close() error {
	j.hurry.Store(true)
	j.snapshots <- struct{}{}
	defer func() { <-j.snapshots }()
	j.turn <- struct{}{}
	defer func() { <-j.turn }()
	if j.isStopped() {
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

func (j *Journal) isStopped() bool {
	select {
	case <-j.stop:
		return true
	default:
		return false
	}
}

// removeAll removes files of the journal's directory, durably, in the given order.
func (o *Options) removeAll(op string, names []string) error {
	for _, name := range names {
		err := o.FS.Remove(op, filepath.Join(o.Dir, name))
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("remove %s: %w", name, err)
		}
		o.Log.Debug().Str("file", name).Msg("journal file removed")
	}
	if len(names) == 0 {
		return nil
	}
	return o.FS.SyncDir(op, o.Dir)
}
