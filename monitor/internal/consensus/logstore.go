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

	"understudy.example/monitor/failover"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
)

// LogFile is the name of the Raft log file in the data directory.
const LogFile = "registry.db"

const (
	snapshotDir   = "snapshots" // name chosen by Raft's snapshot store
	quarantineDir = "aside"     // destination of Quarantine; never cleaned up
)

// Stable store keys that Raft uses but does not export.
const (
	keyTerm     = "CurrentTerm"
	keyVoteTerm = "LastVoteTerm"
)

// newDatabaseTx is the transaction ID of a bbolt file to which nothing has been committed.
const newDatabaseTx = 1

// lockTimeout bounds the wait for a data directory that is locked by another process.
const lockTimeout = time.Second

// logStore implements Raft's log store and stable store in a single bbolt file. Every write may draw on the disk
// reserve, so that standbys can still be promoted while the monitors' disks are full.
type logStore struct {
	boltStore
	reserve         *disk.Reserve
	beforeWrite     func() error  // may be nil
	afterWrite      func(error)   // may be nil
	writesChanged   wake.Notifier // notified when a write starts or finishes
	failed          atomic.Bool   // the last write failed
	unpersistedTerm atomic.Uint64 // see [raftStableStore]; 0 if there is none

	termMu sync.Mutex // held while unpersistedTerm is being persisted

	mu     sync.Mutex  // guards writes
	writes []time.Time // start times of in-flight writes, oldest first

	// The remaining fields are owned by Raft's main goroutine.
	writeDelay func() time.Duration // returns the minimum time between entry writes; may be nil
	lastWrite  time.Time            // when the last entry write finished
}

// openCompleteLog opens the log in the data directory. If part of the log is missing, it quarantines the remainder and
// creates a new log. The monitor then has a new identity and replicates the registry from its peers.
func openCompleteLog(ctx context.Context, o Options) (*logStore, error) {
	store, err := openLog(ctx, o)
	if err != nil {
		return nil, err
	}
	var gap string
	err = catchCorruption(func() error {
		snapshots, err := openSnapshots(o)
		if err != nil {
			return err
		}
		gap, err = describeGap(store, snapshots)
		return classifyLoadError(err)
	})
	if err == nil && gap == "" {
		return store, nil
	}
	if err := errors.Join(err, store.Close()); err != nil {
		return nil, err
	}
	o.Log.Warn().Str("because", gap).Msg("Raft log is incomplete, continuing as a new monitor")
	if err := Quarantine(o.Dir); err != nil {
		return nil, err
	}
	return openLog(ctx, o)
}

// openLog opens the Raft log and locks the directory for this process.
func openLog(ctx context.Context, o Options) (*logStore, error) {
	dir := o.Dir
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("create data directory: %w", err)
	}
	options := &bbolt.Options{Timeout: lockWait(ctx), FreelistType: bbolt.FreelistMapType}
	path := filepath.Join(dir, LogFile)
	store := &logStore{
		reserve: o.Reserve, beforeWrite: o.BeforeWrite, afterWrite: o.AfterWrite, writesChanged: wake.NewNotifier(),
	}
	err := catchCorruption(func() (err error) {
		if err := checkFile(path, *options); err != nil {
			return classifyLoadError(err)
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
	if err := disk.OS().SyncDir("registry", dir); err != nil {
		return nil, errors.Join(fmt.Errorf("sync data directory: %w", err), store.Close())
	}
	return store, nil
}

// lockWait returns how long bbolt may wait for the file lock.
func lockWait(ctx context.Context) time.Duration {
	wait := lockTimeout
	if deadline, ok := ctx.Deadline(); ok {
		wait = min(wait, time.Until(deadline))
	}
	return max(wait, time.Nanosecond) // bbolt treats 0 as no timeout.
}

// checkFile scans the whole database read-only, to detect corruption or another version's format before anything in
// the directory is modified.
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

		if conf := tx.Bucket([]byte(confBucket)); conf != nil {
			if err := checkFormat(LogFile, conf.Get([]byte(keyIdentity))); err != nil {
				return err
			}
		}

		// The store's first transaction creates both buckets, and would mask the loss of either by recreating it.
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

// describeGap describes the gap between the snapshots and the log, or returns "" if they are contiguous.
func describeGap(store *logStore, snapshots raft.SnapshotStore) (string, error) {
	first, err := store.FirstIndex()
	if err != nil {
		return "", fmt.Errorf("read registry log: %w", err)
	}
	list, err := snapshots.List()
	if err != nil {
		return "", fmt.Errorf("list snapshots: %w", err)
	}
	_, err = store.Get([]byte(keyIdentity))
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

// Quarantine moves the log and its snapshots into the "aside" subdirectory of dir, so that the monitor starts with a
// new identity. The store must be closed. The log is moved first, so after a crash [Open] finds snapshots without a log
// and completes the move.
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
		if err := errors.Join(disk.OS().SyncDir("registry", to), disk.OS().SyncDir("registry", dir)); err != nil {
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

// makePrivate creates dir, or restricts its permissions, so that other users cannot read it. Raft would make the
// snapshots world-readable, and they contain password hashes.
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

// corruptError indicates that the stored registry is unusable. Its message includes the remedy, which is not applied
// automatically because a sole monitor would discard the only copy of the registry.
type corruptError struct{ cause error }

func (e corruptError) Error() string {
	return fmt.Sprintf("the registry is corrupt (%v): move the contents of this monitor's data directory away, "+
		"and start it again. It rejoins if the other monitors have a leader. Otherwise start all nodes, and run: "+
		"understudy cluster recover --reason 'registry corrupt'", e.cause)
}

func (e corruptError) Unwrap() error { return e.cause }

// classifyLoadError wraps an error from loading the registry in a corruptError, unless it has another known cause: a lock,
// another version, permissions or resource exhaustion.
func classifyLoadError(err error) error {
	_, isSystem := errors.AsType[syscall.Errno](err)
	if err == nil || (isSystem && !disk.IsCorrupt(err)) || errors.Is(err, bolterrors.ErrTimeout) ||
		problem.CodeOf(err) == problem.UnsupportedVersion {
		return err
	}
	return corruptError{err}
}

// catchCorruption runs f and converts a panic or memory fault into an error. bbolt memory-maps its file, so corruption
// can surface as either.
func catchCorruption(f func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			err = corruptError{fmt.Errorf("%v", p)}
		}
	}()
	return f()
}

// checkLog reads every log entry, so that corruption is detected on startup rather than during a failover. Entries up
// to the latest snapshot may be missing, because Raft keeps its old entries when it installs a snapshot from the
// leader, leaving a gap.
func checkLog(logs raft.LogStore, snapshots raft.SnapshotStore, program protocol.BuildInfo) error {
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

// bootstrapSingleVoter bootstraps a single-voter Raft cluster in an empty directory. It is a no-op for an existing cluster.
func bootstrapSingleVoter(conf *raft.Config, store *logStore, snapshots raft.SnapshotStore, transport raft.Transport) error {
	voter := raft.Server{ID: conf.LocalID, Address: transport.LocalAddr()}
	voters := raft.Configuration{Servers: []raft.Server{voter}}
	err := raft.BootstrapCluster(conf, store, termlessStore{store}, snapshots, transport, voters)
	if err != nil && !errors.Is(err, raft.ErrCantBootstrap) {
		return fmt.Errorf("bootstrap raft: %w", err)
	}
	return nil
}

// termlessStore hides the stored term from Raft's bootstrap. Bootstrap writes the term and then the log, and fails if
// either already exists, so a crash between the two writes would block all later attempts. Ignoring the term is safe
// because it had no voters, and hence no election.
type termlessStore struct{ raft.StableStore }

// GetUint64 implements [raft.StableStore].
func (termlessStore) GetUint64([]byte) (uint64, error) { return 0, errKeyNotFound }

// undoPartialBootstrap resets the term if [Store.bootstrap] crashed between writing the term and the log. Otherwise the
// term would count as Raft state, and the registry could never be bootstrapped. The reset is safe because a monitor in
// the first term with no log and no vote has made no promises.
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

// readUint64 reads an integer from the stable store, returning 0 if the key is missing.
func readUint64(store *logStore, key string) (uint64, error) {
	n, err := store.GetUint64([]byte(key))
	if errors.Is(err, errKeyNotFound) {
		return 0, nil
	}
	return n, err
}

// raftStableStore is the stable store passed to Raft. Raft panics if it cannot persist a new term, so a monitor with a
// read-only disk would crash at the next election. This wrapper suppresses that error and keeps the term in
// unpersistedTerm.
//
// A term must be durable before any vote or entry of that term, so every later write first persists the term, and fails
// if it cannot. Until then the monitor neither votes nor acknowledges new entries. If it restarts in the older term, it
// has made no promises in the newer term, which is equivalent to that term's messages having been lost.
type raftStableStore struct{ *logStore }

// SetUint64 implements [raft.StableStore].
func (s raftStableStore) SetUint64(key []byte, value uint64) error {
	err := s.logStore.SetUint64(key, value)
	if err != nil && string(key) == keyTerm {
		s.unpersistedTerm.Store(value)
		return nil // Raft's next write will fail and be logged.
	}
	return err
}

// persistTerm persists unpersistedTerm, if it is set.
func (s *logStore) persistTerm() error {
	s.termMu.Lock()
	defer s.termMu.Unlock()
	term := s.unpersistedTerm.Load()
	if term == 0 {
		return nil
	}
	if err := s.set([]byte(keyTerm), bigEndian(term)); err != nil {
		return fmt.Errorf("store term %d: %w", term, err)
	}
	s.unpersistedTerm.CompareAndSwap(term, 0)
	return nil
}

// write runs do and tracks it as an in-flight write. It first persists unpersistedTerm, and does not call do if that
// fails; see [raftStableStore].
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
	// Some corruption, for example in the free list, makes bbolt panic only on write.
	return catchCorruption(func() error {
		if err := s.reserve.Do(s.persistTerm); err != nil {
			return err
		}
		return s.reserve.Do(do)
	})
}

// oldestWriteAge returns the age of the oldest in-flight write, or 0 if there is none.
func (s *logStore) oldestWriteAge() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.writes) == 0 {
		return 0
	}
	return max(time.Since(s.writes[0]), time.Nanosecond)
}

// stalledMS returns oldestWriteAge in milliseconds if the disk is considered stalled, and 0 otherwise.
func (s *logStore) stalledMS() int64 {
	if writeAge := s.oldestWriteAge(); writeAge >= failover.LogStallTimeout {
		return writeAge.Milliseconds()
	}
	return 0
}

// isStalled reports whether the disk is considered stalled.
func (s *logStore) isStalled() bool { return s.stalledMS() > 0 }

// StoreLog implements [raft.LogStore].
func (s *logStore) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

// StoreLogs implements [raft.LogStore]. It first waits out writeDelay since the last write, so that commands arriving in
// the meantime are batched into the next write.
func (s *logStore) StoreLogs(entries []*raft.Log) error {
	if s.writeDelay != nil {
		time.Sleep(time.Until(s.lastWrite.Add(s.writeDelay())))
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
