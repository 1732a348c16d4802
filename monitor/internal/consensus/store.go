package consensus

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime/debug"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"

	"understudy.example/pkg/protocol"
)

// LogFile is the name of Raft's log in the data directory.
const LogFile = "registry.db"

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
