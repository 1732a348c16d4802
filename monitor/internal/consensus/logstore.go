package consensus

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hashicorp/raft"
	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
)

// LogFile is the name of Raft's log in the data directory.
const LogFile = "registry.db"

const (
	snapshotDir   = "snapshots" // Raft's snapshot store chooses this name.
	quarantineDir = "aside"     // Quarantine moves logs here. They are never deleted.
)

// These are keys that Raft uses in its stable store, and does not export.
const (
	keyTerm     = "CurrentTerm"
	keyVoteTerm = "LastVoteTerm"
)

// newDatabaseTx is the transaction ID of a bbolt file to which nothing has been committed.
const newDatabaseTx = 1

// lockTimeout bounds the wait for a data directory that another process has locked.
const lockTimeout = time.Second

// logStore is Raft's log and stable store, in one bbolt file. Every write may use the disk reserve. Otherwise no
// standby could be promoted while the monitors' disks are full.
type logStore struct {
	boltStore
	reserve       *disk.Reserve
	beforeWrite   func() error  // may be nil
	afterWrite    func(error)   // may be nil
	writesChanged wake.Notifier // rings when a write begins or ends
	failed        atomic.Bool   // the last write has failed
	unstoredTerm  atomic.Uint64 // see [raftStableStore]; 0 if there is none

	termMu sync.Mutex // is held while unstoredTerm is written to the file

	mu     sync.Mutex  // guards writes
	writes []time.Time // when each unfinished write began, the oldest first

	// Only Raft's main goroutine uses the fields below.
	pause     func() time.Duration // returns the least time between two writes of entries; may be nil
	lastWrite time.Time            // when the last such write ended
}

// openCompleteLog opens the log in the data directory. If a part of the log is missing, it sets the rest aside and
// creates a new log. The monitor then has a new identity, and receives the registry from the others.
func openCompleteLog(ctx context.Context, o Options) (*logStore, error) {
	store, err := openLog(ctx, o)
	if err != nil {
		return nil, err
	}
	var lost string
	err = catchCorruption(func() error {
		snapshots, err := openSnapshots(o)
		if err == nil {
			lost, err = describeGap(store, snapshots)
			err = classifyLoad(err)
		}
		return err
	})
	if err == nil && lost == "" {
		return store, nil
	}
	if err := errors.Join(err, store.Close()); err != nil {
		return nil, err
	}
	o.Log.Warn().Str("because", lost).Msg("Raft log is incomplete, continuing as a new monitor")
	if err := Quarantine(o.Dir); err != nil {
		return nil, err
	}
	return openLog(ctx, o)
}

// openLog opens Raft's log and locks the directory for this process.
func openLog(ctx context.Context, o Options) (*logStore, error) {
	dir := o.Dir
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("create data directory: %w", err)
	}
	options := &bbolt.Options{Timeout: lockWait(ctx), FreelistType: bbolt.FreelistMapType}
	path := filepath.Join(dir, LogFile)
	store := &logStore{reserve: o.Reserve, beforeWrite: o.BeforeWrite, afterWrite: o.AfterWrite, writesChanged: wake.NewNotifier()}
	err := catchCorruption(func() (err error) {
		if err := checkFile(path, *options); err != nil {
			return classifyLoad(err)
		}
		return o.Reserve.Do(func() error {
			store.boltStore, err = openBoltStore(path, options)
			return err
		})
	})
	switch {
	case errors.Is(err, bolterrors.ErrTimeout):
		return nil, fmt.Errorf("data directory %s is in use by another process: stop it or use a different directory", dir)
	case err != nil:
		return nil, fmt.Errorf("open %s: %w", path, err)
	}
	if err := syncDir(dir); err != nil {
		return nil, errors.Join(fmt.Errorf("sync data directory: %w", err), store.Close())
	}
	return store, nil
}

// lockWait returns how long bbolt may wait for the file's lock.
func lockWait(ctx context.Context) time.Duration {
	wait := lockTimeout
	if deadline, ok := ctx.Deadline(); ok {
		wait = min(wait, time.Until(deadline))
	}
	return max(wait, time.Nanosecond) // With 0, bbolt would wait forever.
}

// checkFile reads the whole database without writing, to detect damage before anything uses it.
func checkFile(path string, options bbolt.Options) (err error) {
	info, err := os.Stat(path)
	if errors.Is(err, os.ErrNotExist) || (err == nil && info.Size() == 0) {
		return nil // The caller creates the database.
	}
	if err != nil {
		return err
	}
	options.ReadOnly = true
	db, err := bbolt.Open(path, 0o600, &options)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	return db.View(func(tx *bbolt.Tx) error {
		if tx.Size() > info.Size() {
			return fmt.Errorf("file is truncated: %d of %d bytes", info.Size(), tx.Size())
		}
		// The store's first transaction creates both buckets. It would recreate a lost one, and hide the loss.
		for _, name := range []string{logsBucket, confBucket} {
			if tx.ID() > newDatabaseTx && tx.Bucket([]byte(name)) == nil {
				return fmt.Errorf("bbolt bucket %q is missing", name)
			}
		}
		return tx.ForEach(func(_ []byte, b *bbolt.Bucket) error {
			return b.ForEach(func(_, _ []byte) error { return nil })
		})
	})
}

// describeGap describes the gap if the log and the snapshots do not fit together. Otherwise it returns "".
func describeGap(store *logStore, snapshots raft.SnapshotStore) (string, error) {
	first, err := store.FirstIndex()
	if err != nil {
		return "", fmt.Errorf("read registry log: %w", err)
	}
	list, err := snapshots.List()
	if err != nil {
		return "", fmt.Errorf("list snapshots: %w", err)
	}
	id, err := store.Get([]byte(keyIdentity))
	if err := checkFormat(LogFile, id); err != nil {
		return "", err // Another version may keep its snapshots elsewhere, so nothing may be set aside.
	}
	isNew := errors.Is(err, errKeyNotFound)
	switch {
	case err != nil && !isNew:
		return "", fmt.Errorf("read identity: %w", err)
	case isNew && first == 0 && len(list) > 0:
		return "there are snapshots but no log", nil
	case first > 1 && (len(list) == 0 || list[0].Index+1 < first):
		return fmt.Sprintf("the log starts at entry %d, and no snapshot covers the earlier entries", first), nil
	}
	return "", nil
}

// Quarantine moves the log and its snapshots into the folder "aside" of the data directory, so that the monitor
// starts as a new one. The store must be closed. The log is moved first. If a crash follows, [Open] finds snapshots
// without a log, and completes the move.
func Quarantine(dir string) error {
	to := filepath.Join(dir, quarantineDir, time.Now().UTC().Format("20060102T150405.000000000Z"))
	if err := os.MkdirAll(to, 0o700); err != nil {
		return fmt.Errorf("quarantine log: %w", err)
	}
	for _, name := range []string{LogFile, snapshotDir} {
		err := os.Rename(filepath.Join(dir, name), filepath.Join(to, name))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("quarantine log: %w", err)
		}
		if err := errors.Join(syncDir(to), syncDir(dir)); err != nil {
			return fmt.Errorf("quarantine log: %w", err)
		}
	}
	return nil
}

func openSnapshots(o Options) (raft.SnapshotStore, error) {
	var snapshots raft.SnapshotStore
	err := o.Reserve.Do(func() (err error) {
		if err := makePrivate(filepath.Join(o.Dir, snapshotDir)); err != nil {
			return err
		}
		snapshots, err = raft.NewFileSnapshotStoreWithLogger(o.Dir, retainSnapshots, raftLogger(o.Log))
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("open snapshots: %w", err)
	}
	return snapshots, nil
}

// makePrivate creates a directory that other users cannot read, or restricts an existing one. Raft would let them
// read the snapshots, which contain the hashes of the passwords.
func makePrivate(dir string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	info, err := os.Stat(dir)
	if err != nil || info.Mode()&0o077 == 0 {
		return err
	}
	return os.Chmod(dir, 0o700)
}

// syncDir makes changes of a directory's entries durable.
func syncDir(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// corruptError means that the stored registry is unusable. Its text includes the remedy. The monitor does not apply
// that itself, because the only monitor would then discard the only registry.
type corruptError struct{ cause error }

func (e corruptError) Error() string {
	return fmt.Sprintf("the registry is corrupt (%v): move the contents of this monitor's data directory away, "+
		"and start it again. It rejoins if the other monitors have a leader. Otherwise start all nodes, and run: "+
		"understudy cluster recover --reason 'registry corrupt'", e.cause)
}

func (e corruptError) Unwrap() error { return e.cause }

// classifyLoad wraps an error from reading the stored registry in a corruptError, unless it has another known cause:
// a lock, a newer version, permissions or a lack of resources.
func classifyLoad(err error) error {
	_, isSystem := errors.AsType[syscall.Errno](err)
	if err == nil || (isSystem && !disk.IsCorrupt(err)) || errors.Is(err, bolterrors.ErrTimeout) ||
		problem.CodeOf(err) == problem.UnsupportedVersion {
		return err
	}
	return corruptError{err}
}

// catchCorruption runs f, and turns a panic or a memory fault into an error. bbolt maps its file into memory, and
// reacts to damage in either way.
func catchCorruption(f func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			err = corruptError{fmt.Errorf("%v", p)}
		}
	}()
	return f()
}

// checkLog reads every entry of the log, to find damage at the start instead of during a failover. Entries up to the
// newest snapshot may be missing: Raft keeps the old entries when it installs the leader's snapshot, leaving a gap.
func checkLog(logs raft.LogStore, snapshots raft.SnapshotStore, program protocol.Program) error {
	first, errFirst := logs.FirstIndex()
	last, errLast := logs.LastIndex()
	list, errList := snapshots.List()
	if err := errors.Join(errFirst, errLast, errList); err != nil {
		return fmt.Errorf("read registry log: %w", err)
	}
	for i := first; i <= last && i > 0; i++ {
		var entry raft.Log
		err := logs.GetLog(i, &entry)
		if err == nil && entry.Type == raft.LogCommand {
			_, err = decodeCommand(entry.Data, program)
		}
		isInSnapshot := errors.Is(err, raft.ErrLogNotFound) && len(list) > 0 && i <= list[0].Index
		if err != nil && !isInSnapshot {
			return fmt.Errorf("read log entry %d of the registry: %w", i, err)
		}
	}
	return nil
}

// bootstrapAlone turns an empty directory into a Raft cluster of one voter. It leaves an existing cluster as it is.
func bootstrapAlone(conf *raft.Config, store *logStore, snapshots raft.SnapshotStore, transport raft.Transport) error {
	voter := raft.Server{ID: conf.LocalID, Address: transport.LocalAddr()}
	voters := raft.Configuration{Servers: []raft.Server{voter}}
	err := raft.BootstrapCluster(conf, store, termlessStore{store}, snapshots, transport, voters)
	if err != nil && !errors.Is(err, raft.ErrCantBootstrap) {
		return fmt.Errorf("bootstrap raft: %w", err)
	}
	return nil
}

// termlessStore hides the stored term from Raft's bootstrap. A bootstrap writes the term and then the log, and
// refuses to run if either exists. So a crash between the two writes would block every later bootstrap. No election
// can have taken place in that term, because there were no voters.
type termlessStore struct{ raft.StableStore }

// GetUint64 implements [raft.StableStore].
func (termlessStore) GetUint64([]byte) (uint64, error) { return 0, errKeyNotFound }

// undoPartialBootstrap resets the term if a crash interrupted [Store.bootstrap] between the term and the log.
// Otherwise the term would count as Raft state, and the registry could never be founded. The reset is safe: in the
// first term, a monitor without a log and without a vote has promised nothing.
func undoPartialBootstrap(store *logStore) error {
	last, err := store.LastIndex()
	if err != nil || last > 0 {
		return err
	}
	term, err := readUint64(store, keyTerm)
	if err != nil || term != 1 {
		return err
	}
	if vote, err := readUint64(store, keyVoteTerm); err != nil || vote > 0 {
		return err
	}
	return store.SetUint64([]byte(keyTerm), 0)
}

// readUint64 returns a number from Raft's stable store, or 0 if the key is missing.
func readUint64(store *logStore, key string) (uint64, error) {
	n, err := store.GetUint64([]byte(key))
	if errors.Is(err, errKeyNotFound) {
		return 0, nil
	}
	return n, err
}

// raftStableStore is the stable store as Raft gets it. Raft panics if it cannot store a new term, so a monitor with a
// read-only disk would end at the next election. This store hides that error, and keeps the term in unstoredTerm.
//
// A term must be on disk before a vote or an entry of that term. So every later write first stores the term, and fails
// if it cannot. Until then the monitor neither votes nor acknowledges a new entry. If it restarts in the older term, it
// has promised nothing in the newer one, as if the messages of that term had been lost.
type raftStableStore struct{ *logStore }

// SetUint64 implements [raft.StableStore].
func (s raftStableStore) SetUint64(key []byte, value uint64) error {
	err := s.logStore.SetUint64(key, value)
	if err != nil && string(key) == keyTerm {
		s.unstoredTerm.Store(value)
		return nil // The next write that Raft needs fails, and is logged.
	}
	return err
}

// storeTerm writes unstoredTerm to the file, if there is one.
func (s *logStore) storeTerm() error {
	s.termMu.Lock()
	defer s.termMu.Unlock()
	term := s.unstoredTerm.Load()
	if term == 0 {
		return nil
	}
	if err := s.set([]byte(keyTerm), bigEndian(term)); err != nil {
		return fmt.Errorf("store term %d: %w", term, err)
	}
	s.unstoredTerm.CompareAndSwap(term, 0)
	return nil
}

// write runs one write to the file, and counts it as unfinished meanwhile. It first stores unstoredTerm, and does not
// call do if that fails: see [raftStableStore].
func (s *logStore) write(do func() error) (err error) {
	s.mu.Lock()
	start := time.Now()
	s.writes = append(s.writes, start)
	s.mu.Unlock()
	s.writesChanged.Notify()
	defer func() {
		if s.afterWrite != nil {
			s.afterWrite(err)
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		i := slices.Index(s.writes, start)
		s.writes = slices.Delete(s.writes, i, i+1)
		s.failed.Store(err != nil)
		s.writesChanged.Notify()
	}()
	if s.beforeWrite != nil {
		if err := s.beforeWrite(); err != nil {
			return err
		}
	}
	// Some corruption, such as that of the free list, makes bbolt panic only when it writes.
	return catchCorruption(func() error {
		if err := s.reserve.Do(s.storeTerm); err != nil {
			return err
		}
		return s.reserve.Do(do)
	})
}

// waited returns how long the oldest unfinished write has waited, or 0 if there is none.
func (s *logStore) waited() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.writes) == 0 {
		return 0
	}
	return max(time.Since(s.writes[0]), time.Nanosecond)
}

// stalledMS returns the result of waited in milliseconds, or 0 if the disk does not count as stalled.
func (s *logStore) stalledMS() int64 {
	if waited := s.waited(); waited >= failover.LogStallTimeout {
		return waited.Milliseconds()
	}
	return 0
}

// isStalled reports whether the disk counts as stalled.
func (s *logStore) isStalled() bool { return s.stalledMS() > 0 }

// StoreLog implements [raft.LogStore].
func (s *logStore) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

// StoreLogs implements [raft.LogStore]. It first waits until the pause after the last write is over. Commands that
// arrive meanwhile share the next write.
func (s *logStore) StoreLogs(entries []*raft.Log) error {
	if s.pause != nil {
		time.Sleep(time.Until(s.lastWrite.Add(s.pause())))
	}
	defer func() { s.lastWrite = time.Now() }()
	return s.write(func() error { return s.putLogs(entries) })
}

// DeleteRange implements [raft.LogStore].
func (s *logStore) DeleteRange(first, last uint64) error {
	return s.write(func() error { return s.deleteLogs(first, last) })
}

// Set implements [raft.StableStore].
func (s *logStore) Set(key, value []byte) error {
	return s.write(func() error { return s.set(key, value) })
}

// SetUint64 implements [raft.StableStore].
func (s *logStore) SetUint64(key []byte, value uint64) error { return s.Set(key, bigEndian(value)) }
