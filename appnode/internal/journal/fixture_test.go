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

// epochStartBase is the first epoch for which recordAt returns only epoch-start records.
const epochStartBase protocol.Epoch = 1000

// recordAt returns the record that tests write at p. Its content depends only on p.
func recordAt(p protocol.Position) Record {
	if p.Epoch >= epochStartBase {
		return Record{Epoch: p.Epoch, Seq: p.Seq, Commit: p.Seq - 1, Kind: EpochStart}
	}
	r := Record{
		Epoch: p.Epoch, Seq: p.Seq, Commit: p.Seq - 1, Kind: Txn,
		Payload: bytes.Repeat([]byte{byte(p.Epoch*31 + 1), byte(p.Seq)}, 5+int(p.Seq*7%40)),
	}
	return r
}

// encodeBatch encodes one record for each of epochs, starting at seq.
func encodeBatch(seq protocol.Seq, epochs ...protocol.Epoch) []byte {
	b := make([]byte, BatchHeaderSize)
	for i, e := range epochs {
		r := recordAt(protocol.Position{Epoch: e, Seq: seq + protocol.Seq(i)})
		r.Commit = seq - 1 // The primary has not committed this batch yet.
		b = AppendRecord(b, &r)
	}
	return b
}

func options(fs disk.FS) Options {
	return Options{FS: fs, Dir: testDir, SegmentBytes: testSegment}
}

// reopen opens a journal that must not be corrupt, and closes it when the test ends.
func reopen(t testing.TB, fs disk.FS) (*Journal, RecoveryResult) {
	t.Helper()
	j, result, err := Open(options(fs))
	require.NoError(t, err)
	require.Empty(t, result.CorruptReason)
	t.Cleanup(func() { _ = j.Close() })
	return j, result
}

// write appends batches of the given sizes in one epoch.
func write(t testing.TB, j *Journal, epoch protocol.Epoch, sizes ...int) {
	t.Helper()
	for _, n := range sizes {
		epochs := make([]protocol.Epoch, n)
		for i := range epochs {
			epochs[i] = epoch
		}
		require.NoError(t, j.Write(encodeBatch(j.Last().Seq+1, epochs...), nil))
	}
}

// readEpochs verifies every record from First onward and returns their epochs.
func readEpochs(t testing.TB, j *Journal, limit int) []protocol.Epoch {
	t.Helper()
	var list []protocol.Epoch
	var buf []byte
	var want []byte
	next := j.First()
	for next <= j.Last().Seq {
		b, last, err := j.Read(next, buf, limit)
		require.NoError(t, err)
		require.NoError(t, EachRecord(b, func(r Record, raw []byte) error {
			expected := recordAt(r.Position())
			expected.Commit = r.Commit
			want = AppendRecord(want[:0], &expected)
			if r.Seq != next || !bytes.Equal(want, raw) {
				return fmt.Errorf("seq %d: record %s differs from what was written", next, r.Position())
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

// stateAt returns the snapshot content that tests write at p.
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

// readSnapshot verifies the snapshot's content and returns its position.
func readSnapshot(t testing.TB, j *Journal) protocol.Position {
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

// readFiles returns the contents of the files in the journal directory, by name.
func readFiles(t testing.TB, fs disk.FS) map[string][]byte {
	t.Helper()
	list, err := fs.ReadDir("test", testDir)
	require.NoError(t, err)
	files := map[string][]byte{}
	for _, e := range list {
		if !e.IsDir() {
			files[e.Name()], err = disk.ReadFile(fs, "test", filepath.Join(testDir, e.Name()))
			require.NoError(t, err)
		}
	}
	return files
}

// diskWithFiles returns a disk that contains the given journal files.
func diskWithFiles(t testing.TB, files map[string][]byte) *memdisk.Disk {
	t.Helper()
	fs := memdisk.New()
	require.NoError(t, disk.MakeDir(fs, "test", testDir))
	for name, b := range files {
		require.NoError(t, disk.WriteFile(fs, "test", filepath.Join(testDir, name), b))
	}
	return fs
}

// putChecksum stores the checksum of b in dst.
func putChecksum(b, dst []byte) { binary.LittleEndian.PutUint32(dst, crc32.Checksum(b, castagnoli)) }

func testRand(seed uint64) *rand.Rand { return rand.New(rand.NewPCG(seed, 7)) }
