package journal

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

const (
	testDir     = "/node/map-0"
	testSegment = minSegmentBytes
)

// starts is the first epoch in which all records are epoch-starts.
const starts protocol.Epoch = 1000

// made returns the record that all tests write at a position. Its content depends only
// on the position.
func made(p protocol.Position) Record {
	if p.Epoch >= starts {
		return Record{Epoch: p.Epoch, Seq: p.Seq, Commit: p.Seq - 1, Kind: EpochStart}
	}
	r := Record{
		Epoch: p.Epoch, Seq: p.Seq, Commit: p.Seq - 1, Kind: Txn,
		Payload: bytes.Repeat([]byte{byte(p.Epoch*31 + 1), byte(p.Seq)}, 5+int(p.Seq*7%40)),
	}
	return r
}

// batchOf encodes records of the given epochs, from seq on.
func batchOf(seq protocol.Seq, epochs ...protocol.Epoch) []byte {
	b := make([]byte, BatchHeaderSize)
	for i, e := range epochs {
		r := made(protocol.Position{Epoch: e, Seq: seq + protocol.Seq(i)})
		r.Commit = seq - 1 // the primary does not know the batch itself as committed yet
		b = AppendRecord(b, &r)
	}
	return b
}

func options(fs disk.FS) Options {
	return Options{FS: fs, Dir: testDir, SegmentBytes: testSegment}
}

// reopen opens a journal that must be valid, and closes it at the end of the test.
func reopen(t testing.TB, fs disk.FS) (*Journal, Opened) {
	t.Helper()
	j, opened, err := Open(options(fs))
	require.NoError(t, err)
	require.Empty(t, opened.Corrupt)
	t.Cleanup(func() { _ = j.Close() })
	return j, opened
}

// write appends batches of the given sizes in one epoch.
func write(t testing.TB, j *Journal, epoch protocol.Epoch, sizes ...int) {
	t.Helper()
	for _, n := range sizes {
		epochs := make([]protocol.Epoch, n)
		for i := range epochs {
			epochs[i] = epoch
		}
		require.NoError(t, j.Write(batchOf(j.Last().Seq+1, epochs...), nil))
	}
}

// epochs returns the epochs of all records from First on. It checks the content of
// each.
func epochs(t testing.TB, j *Journal, limit int) []protocol.Epoch {
	t.Helper()
	var list []protocol.Epoch
	var buf []byte
	var want []byte
	next := j.First()
	for next <= j.Last().Seq {
		b, last, err := j.Read(next, buf, limit)
		require.NoError(t, err)
		require.NoError(t, EachRecord(b, func(r Record, raw []byte) error {
			same := made(r.Position())
			same.Commit = r.Commit
			want = AppendRecord(want[:0], &same)
			if r.Seq != next || !bytes.Equal(want, raw) {
				return fmt.Errorf("at %d stands %s, and it is not what was written", next, r.Position())
			}
			list = append(list, r.Epoch)
			next++
			return nil
		}))
		require.Equal(t, next-1, last)
		buf = b
	}
	return list
}

// stateAt returns the content of the snapshot that all tests write at a position.
func stateAt(p protocol.Position) []byte {
	return bytes.Repeat(fmt.Appendf(nil, "state %s;", p), 20)
}

func writeState(p protocol.Position) func(io.Writer) error {
	return func(w io.Writer) error {
		_, err := w.Write(stateAt(p))
		return err
	}
}

func meta(p protocol.Position) Meta {
	return Meta{Cluster: "c1", Position: p, MapTime: 17}
}

// snapshotOf returns the snapshot's position. It checks the content.
func snapshotOf(t testing.TB, j *Journal) protocol.Position {
	t.Helper()
	m, r, err := j.OpenSnapshot()
	if err != nil {
		require.ErrorIs(t, err, ErrNoSnapshot)
		return protocol.Position{}
	}
	b, err := io.ReadAll(r)
	require.NoError(t, err)
	require.NoError(t, r.Close())
	require.Equal(t, stateAt(m.Position), b)
	require.Equal(t, "c1", m.Cluster)
	require.EqualValues(t, 17, m.MapTime)
	return m.Position
}

// files returns the contents of the journal's own files, by name.
func files(t testing.TB, fs disk.FS) map[string][]byte {
	t.Helper()
	list, err := fs.ReadDir("test", testDir)
	require.NoError(t, err)
	all := map[string][]byte{}
	for _, e := range list {
		if !e.IsDir() {
			all[e.Name()], err = disk.ReadFile(fs, "test", filepath.Join(testDir, e.Name()))
			require.NoError(t, err)
		}
	}
	return all
}

// holding returns a file system with the given journal files.
func holding(t testing.TB, all map[string][]byte) *memdisk.Disk {
	t.Helper()
	fs := memdisk.New()
	require.NoError(t, disk.MakeDir(fs, "test", testDir))
	for name, b := range all {
		require.NoError(t, disk.WriteFile(fs, "test", filepath.Join(testDir, name), b))
	}
	return fs
}

// resum writes the checksum of b.
func resum(b, to []byte) { binary.LittleEndian.PutUint32(to, crc32.Checksum(b, castagnoli)) }

func testRand(seed uint64) *rand.Rand { return rand.New(rand.NewPCG(seed, 7)) }
