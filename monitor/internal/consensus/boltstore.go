package consensus

import (
	"bytes"
	"encoding/binary"
	"errors"

	"github.com/hashicorp/go-msgpack/v2/codec"
	"github.com/hashicorp/raft"
	"go.etcd.io/bbolt"
)

// logsBucket contains Raft's entries in MessagePack, keyed by their big-endian index.
const logsBucket = "logs"

// confBucket contains Raft's stable store.
const confBucket = "conf"

// errKeyNotFound is returned for a missing stable store key. Raft matches on this exact text.
var errKeyNotFound = errors.New("not found")

// boltStore reads and writes a bbolt file in the hashicorp/raft-boltdb format. [logStore]
// builds on it to implement Raft's interfaces. It is safe for concurrent use.
type boltStore struct{ db *bbolt.DB }

// openBoltStore opens or creates the file at path.
func openBoltStore(path string, options *bbolt.Options) (boltStore, error) {
	db, err := bbolt.Open(path, 0o600, options)
	if err != nil {
		return boltStore{}, err
	}
	s := boltStore{db}
	err = s.update(func(tx *bbolt.Tx) error {
		_, errLogs := tx.CreateBucketIfNotExists([]byte(logsBucket))
		_, errConf := tx.CreateBucketIfNotExists([]byte(confBucket))
		return errors.Join(errLogs, errConf)
	})
	if err != nil {
		return boltStore{}, errors.Join(err, db.Close())
	}
	return s, nil
}

// Close closes the file and releases its lock.
func (s boltStore) Close() error { return s.db.Close() }

// update runs f in a write transaction. It avoids [bbolt.DB.Update], which rereads the free list after a panic. If
// that list is corrupt, Update panics again and never releases the write lock.
func (s boltStore) update(f func(*bbolt.Tx) error) error {
	tx, err := s.db.Begin(true)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	if err := f(tx); err != nil {
		return err
	}
	return tx.Commit()
}

// FirstIndex implements [raft.LogStore].
func (s boltStore) FirstIndex() (uint64, error) { return s.indexAt((*bbolt.Cursor).First) }

// LastIndex implements [raft.LogStore].
func (s boltStore) LastIndex() (uint64, error) { return s.indexAt((*bbolt.Cursor).Last) }

// indexAt returns the index of the entry that seek finds, or 0 if the log is empty.
func (s boltStore) indexAt(seek func(*bbolt.Cursor) (key, value []byte)) (index uint64, err error) {
	err = s.db.View(func(tx *bbolt.Tx) error {
		if key, _ := seek(tx.Bucket([]byte(logsBucket)).Cursor()); key != nil {
			index = binary.BigEndian.Uint64(key)
		}
		return nil
	})
	return index, err
}

// GetLog implements [raft.LogStore].
func (s boltStore) GetLog(index uint64, entry *raft.Log) error {
	value, err := s.get(logsBucket, bigEndian(index), raft.ErrLogNotFound)
	if err != nil {
		return err
	}
	return codec.NewDecoder(bytes.NewReader(value), &codec.MsgpackHandle{}).Decode(entry)
}

// Get implements [raft.StableStore].
func (s boltStore) Get(key []byte) ([]byte, error) { return s.get(confBucket, key, errKeyNotFound) }

// GetUint64 implements [raft.StableStore].
func (s boltStore) GetUint64(key []byte) (uint64, error) {
	value, err := s.Get(key)
	if err != nil {
		return 0, err
	}
	return binary.BigEndian.Uint64(value), nil
}

// get returns a copy of the value for key, or notFound if there is none.
func (s boltStore) get(bucket string, key []byte, notFound error) (value []byte, err error) {
	err = s.db.View(func(tx *bbolt.Tx) error {
		value = bytes.Clone(tx.Bucket([]byte(bucket)).Get(key))
		if value == nil {
			return notFound
		}
		return nil
	})
	return value, err
}

// set writes a key to the stable store.
func (s boltStore) set(key, value []byte) error {
	return s.update(func(tx *bbolt.Tx) error { return tx.Bucket([]byte(confBucket)).Put(key, value) })
}

// putLogs writes entries atomically.
func (s boltStore) putLogs(entries []*raft.Log) error {
	var format codec.MsgpackHandle
	format.TimeNotBuiltin = true // raft-boltdb's default
	return s.update(func(tx *bbolt.Tx) error {
		for _, entry := range entries {
			var value []byte
			if err := codec.NewEncoderBytes(&value, &format).Encode(entry); err != nil {
				return err
			}
			if err := tx.Bucket([]byte(logsBucket)).Put(bigEndian(entry.Index), value); err != nil {
				return err
			}
		}
		return nil
	})
}

// deleteLogs atomically deletes the entries from first to last, inclusive.
func (s boltStore) deleteLogs(first, last uint64) error {
	return s.update(func(tx *bbolt.Tx) error {
		c := tx.Bucket([]byte(logsBucket)).Cursor()
		for key, _ := c.Seek(bigEndian(first)); key != nil && binary.BigEndian.Uint64(key) <= last; key, _ = c.Next() {
			if err := c.Delete(); err != nil {
				return err
			}
		}
		return nil
	})
}

func bigEndian(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }
