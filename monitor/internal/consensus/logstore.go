package consensus

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

// LogFile is the name of Raft's log in the data directory.
const LogFile = "registry.db"

const (
	snapshotDir = "snapshots" // Raft's own name for it
	asideDir    = "aside"     // earlier logs, never deleted
)

// Keys that Raft uses in its stable store.
const (
	keyTerm     = "CurrentTerm"
	keyVoteTerm = "LastVoteTerm"
)

// lockTimeout bounds the wait for a data directory that another process uses.
const lockTimeout = time.Second

// logStore is Raft's log. It writes with the help of the disk reserve: on a full disk no node
// could be promoted otherwise.
type logStore struct {
	*raftboltdb.BoltStore
	reserve *disk.Reserve

	// Only Raft's main goroutine uses the fields below.
	pause   func() time.Duration // the least time between two writes of entries; nil: none
	written time.Time            // when the last such write ended
}

// openWhole opens the log in the data directory. If a part of the log is missing, it sets the
// rest aside and creates a new log.
func openWhole(ctx context.Context, o Options) (*logStore, error) {
	store, err := openStore(ctx, o)
	if err != nil {
		return nil, err
	}
	var lost string
	err = guard(func() error {
		snapshots, err := openSnapshots(o)
		if err == nil {
			lost, err = missing(store, snapshots)
		}
		return err
	})
	if err == nil && lost == "" {
		return store, nil
	}
	if err := errors.Join(err, store.Close()); err != nil {
		return nil, err
	}
	o.Log.Warn().Str("because", lost).Msg("a part of this monitor's log is missing: it continues as a new monitor")
	if err := SetAside(o.Dir); err != nil {
		return nil, err
	}
	return openStore(ctx, o)
}

// openStore opens Raft's log and locks the directory for this process.
func openStore(ctx context.Context, o Options) (*logStore, error) {
	dir := o.Dir
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("create data directory: %w", err)
	}
	options := &bbolt.Options{Timeout: lockWait(ctx), FreelistType: bbolt.FreelistMapType}
	path := filepath.Join(dir, LogFile)
	store := &logStore{reserve: o.Reserve}
	err := guard(func() (err error) {
		if err := checkFile(path, *options); err != nil {
			return err
		}
		return o.Reserve.Do(func() error {
			store.BoltStore, err = raftboltdb.New(raftboltdb.Options{Path: path, BoltOptions: options})
			return err
		})
	})
	switch {
	case errors.Is(err, bolterrors.ErrTimeout):
		return nil, fmt.Errorf("another process uses the data directory %s: stop it or give another directory", dir)
	case err != nil:
		return nil, fmt.Errorf("open %s: %w", path, err)
	}
	if err := syncDir(dir); err != nil {
		return nil, errors.Join(fmt.Errorf("sync data directory: %w", err), store.Close())
	}
	return store, nil
}

func lockWait(ctx context.Context) time.Duration {
	wait := lockTimeout
	if deadline, ok := ctx.Deadline(); ok {
		wait = min(wait, time.Until(deadline))
	}
	return max(wait, time.Nanosecond) // 0 would wait forever
}

// checkFile reads the whole database without writing, to detect damage before anything uses it.
func checkFile(path string, options bbolt.Options) (err error) {
	info, err := os.Stat(path)
	if errors.Is(err, os.ErrNotExist) || (err == nil && info.Size() == 0) {
		return nil // it will be created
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
			return fmt.Errorf("the file is cut off: it has %d bytes of %d", info.Size(), tx.Size())
		}
		return tx.ForEach(func(_ []byte, b *bbolt.Bucket) error {
			return b.ForEach(func(_, _ []byte) error { return nil })
		})
	})
}

// missing returns which part of the log is missing in the directory, or "".
func missing(store *logStore, snapshots raft.SnapshotStore) (string, error) {
	first, err := store.FirstIndex()
	if err != nil {
		return "", fmt.Errorf("read registry log: %w", err)
	}
	list, err := snapshots.List()
	if err != nil {
		return "", fmt.Errorf("list snapshots: %w", err)
	}
	id, err := store.Get([]byte(keyIdentity))
	if other := checkFormat(LogFile, id); other != nil {
		return "", other // another version may keep its snapshots elsewhere
	}
	switch isNew := errors.Is(err, raftboltdb.ErrKeyNotFound); {
	case err != nil && !isNew:
		return "", fmt.Errorf("read identity: %w", err)
	case isNew && first == 0 && len(list) > 0:
		return "there are snapshots but no log", nil
	case first > 1 && (len(list) == 0 || list[0].Index+1 < first):
		return fmt.Sprintf("the log begins at entry %d, and there is no snapshot of the earlier entries", first), nil
	}
	return "", nil
}

// SetAside moves the log and its snapshots into "aside" in the data directory, so that the
// monitor starts as a new one. The directory must not be open. The log is moved first: [Open]
// moves snapshots that have no log.
func SetAside(dir string) error {
	to := filepath.Join(dir, asideDir, time.Now().UTC().Format("20060102T150405.000000000Z"))
	if err := os.MkdirAll(to, 0o700); err != nil {
		return fmt.Errorf("set the log aside: %w", err)
	}
	for _, name := range []string{LogFile, snapshotDir} {
		err := os.Rename(filepath.Join(dir, name), filepath.Join(to, name))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("set the log aside: %w", err)
		}
		if err := errors.Join(syncDir(to), syncDir(dir)); err != nil {
			return fmt.Errorf("set the log aside: %w", err)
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

// makePrivate creates a directory that others cannot read. Raft would let them read the snapshots, which
// have the users with the hashes of their passwords.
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

// guard runs f, and returns a panic or a memory fault of a mapped file as an error.
func guard(f func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("the file is damaged: %v", p)
		}
	}()
	return f()
}

// checkLog reads every entry of the log, to find damage at the start instead of during a
// failover.
func checkLog(logs raft.LogStore, by protocol.Program) error {
	first, err := logs.FirstIndex()
	if err != nil {
		return fmt.Errorf("read registry log: %w", err)
	}
	last, err := logs.LastIndex()
	if err != nil {
		return fmt.Errorf("read registry log: %w", err)
	}
	for i := first; i <= last && i > 0; i++ {
		var entry raft.Log
		if err := logs.GetLog(i, &entry); err != nil {
			return fmt.Errorf("read log entry %d of the registry: %w", i, err)
		}
		if entry.Type != raft.LogCommand {
			continue
		}
		if _, err := decodeCommand(entry.Data, by); err != nil {
			return fmt.Errorf("read log entry %d of the registry: %w", i, err)
		}
	}
	return nil
}

// bootstrap turns an empty directory into a cluster of one voter.
func bootstrap(conf *raft.Config, store *logStore, snapshots raft.SnapshotStore, transport raft.Transport) error {
	voter := raft.Server{ID: conf.LocalID, Address: transport.LocalAddr()}
	err := raft.BootstrapCluster(conf, store, unborn{store}, snapshots, transport, raft.Configuration{Servers: []raft.Server{voter}})
	if err != nil && !errors.Is(err, raft.ErrCantBootstrap) {
		return fmt.Errorf("bootstrap raft: %w", err)
	}
	return nil
}

// unborn hides a term that has no log. A bootstrap writes the term first, so a crash between
// the two steps would otherwise block every later bootstrap. No election can have taken place
// in that term, because there were no voters.
type unborn struct{ raft.StableStore }

// GetUint64 implements [raft.StableStore].
func (unborn) GetUint64([]byte) (uint64, error) { return 0, raftboltdb.ErrKeyNotFound }

// forgetHalfBirth undoes a creation that a crash interrupted after the term was written.
// Without a log and a vote, no other monitor has entered the first term.
func forgetHalfBirth(store *logStore) error {
	last, err := store.LastIndex()
	if err != nil || last > 0 {
		return err
	}
	term, err := number(store, keyTerm)
	if err != nil || term != 1 {
		return err
	}
	if vote, err := number(store, keyVoteTerm); err != nil || vote > 0 {
		return err
	}
	return store.SetUint64([]byte(keyTerm), 0)
}

func number(store *logStore, key string) (uint64, error) {
	n, err := store.GetUint64([]byte(key))
	if errors.Is(err, raftboltdb.ErrKeyNotFound) {
		return 0, nil
	}
	return n, err
}

// StoreLog implements [raft.LogStore].
func (s *logStore) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

// StoreLogs implements [raft.LogStore]. Commands that arrive during the pause share the next write.
func (s *logStore) StoreLogs(entries []*raft.Log) error {
	if s.pause != nil {
		time.Sleep(time.Until(s.written.Add(s.pause())))
	}
	defer func() { s.written = time.Now() }()
	return s.reserve.Do(func() error { return s.BoltStore.StoreLogs(entries) })
}

// DeleteRange implements [raft.LogStore].
func (s *logStore) DeleteRange(first, last uint64) error {
	return s.reserve.Do(func() error { return s.BoltStore.DeleteRange(first, last) })
}

// Set implements [raft.StableStore].
func (s *logStore) Set(key, value []byte) error {
	return s.reserve.Do(func() error { return s.BoltStore.Set(key, value) })
}

// SetUint64 implements [raft.StableStore].
func (s *logStore) SetUint64(key []byte, value uint64) error {
	return s.reserve.Do(func() error { return s.BoltStore.SetUint64(key, value) })
}
