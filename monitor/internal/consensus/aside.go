package consensus

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
)

const (
	snapshotDir = "snapshots" // Raft's own name for it
	asideDir    = "aside"     // earlier logs, never deleted
)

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

// syncDir makes changes of a directory's entries durable.
func syncDir(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}
