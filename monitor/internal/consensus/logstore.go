package consensus

import (
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"understudy.example/pkg/sys/disk"
)

// logStore is Raft's log. It writes with the help of the disk reserve: on a full disk no node
// could be promoted otherwise.
type logStore struct {
	*raftboltdb.BoltStore
	reserve *disk.Reserve

	// Only Raft's main goroutine uses the fields below.
	pause   func() time.Duration // the least time between two writes of entries; nil: none
	written time.Time            // when the last such write ended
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
