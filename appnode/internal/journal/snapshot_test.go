package journal

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"maps"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

func acceptSnapshot(Meta, io.Reader) error { return nil }

// streamedSnapshot returns a snapshot at position 2.7 in its wire encoding.
func streamedSnapshot(t testing.TB) []byte {
	t.Helper()
	j, _ := reopen(t, memdisk.New())
	write(t, j, 1, 5)
	write(t, j, 2, 2)
	var b bytes.Buffer
	require.NoError(t, j.StreamSnapshot(&b, 0, meta(j.Last()), writeState(j.Last())))
	return b.Bytes()
}

func TestWriteSnapshot_ReplacesPrevious(t *testing.T) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 5)
	write(t, j, 2, 5)
	for _, p := range []protocol.Position{{Epoch: 1, Seq: 3}, {Epoch: 1, Seq: 3}, {Epoch: 2, Seq: 10}} {
		require.NoError(t, j.WriteSnapshot(meta(p), writeState(p)))
		require.Equal(t, p, readSnapshot(t, j))
	}
	m, r, err := j.OpenSnapshot()
	require.NoError(t, err)
	require.Equal(t, []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 6}}, m.Boundaries)
	write(t, j, 2, 1)
	require.NoError(t, j.WriteSnapshot(meta(j.Last()), writeState(j.Last())))
	b, err := io.ReadAll(iotest.OneByteReader(r))
	require.NoError(t, err)
	require.Equal(t, stateAt(m.Position), b, "an open snapshot must stay readable")
	require.NoError(t, r.Close())
	j, _ = reopen(t, fs.Kill())
	require.Equal(t, protocol.Position{Epoch: 2, Seq: 11}, readSnapshot(t, j))
	require.Len(t, readEpochs(t, j, 100), 11)
}

func TestWriteSnapshot_RejectsMismatchedMeta(t *testing.T) {
	j, _ := reopen(t, memdisk.New())
	write(t, j, 1, 5)
	write(t, j, 2, 5)
	p := protocol.Position{Epoch: 2, Seq: 8}
	require.NoError(t, j.WriteSnapshot(meta(p), writeState(p)))
	for _, bad := range []protocol.Position{{Epoch: 2, Seq: 11}, {Epoch: 1, Seq: 9}, {Epoch: 2, Seq: 7}, {}} {
		require.ErrorContains(t, j.WriteSnapshot(meta(bad), writeState(bad)), "invalid snapshot position")
	}
	m := meta(j.Last())
	m.Map = 1
	require.ErrorContains(t, j.WriteSnapshot(m, writeState(p)), "belongs to map 1")
	require.ErrorContains(t, j.StreamSnapshot(io.Discard, 0, m, writeState(p)), "belongs to map 1")
	require.Error(t, j.StreamSnapshot(io.Discard, 0, meta(protocol.Position{}), writeState(p)))
	require.Equal(t, p, readSnapshot(t, j))
}

func TestWriteSnapshot_KeepsPreviousOnFailure(t *testing.T) {
	fs := memdisk.NewFaulty(memdisk.New())
	j, _ := reopen(t, fs)
	write(t, j, 1, 5)
	p := j.Last()
	require.NoError(t, j.WriteSnapshot(meta(p), writeState(p)))
	write(t, j, 1, 5)
	<-j.preparer.next.done
	errInjected := errors.New("oops")
	require.ErrorIs(t, j.WriteSnapshot(meta(j.Last()), func(w io.Writer) error {
		_, err := w.Write([]byte("half"))
		return errors.Join(err, errInjected)
	}), errInjected)
	for n := 1; n <= 4; n++ {
		fs.Fail("journal snapshot", n, syscall.EIO)
		err := j.WriteSnapshot(meta(j.Last()), writeState(j.Last()))
		require.ErrorIs(t, err, syscall.EIO, "call %d", n)
		if n < 4 {
			require.NoError(t, j.Err())
			require.Equal(t, p, readSnapshot(t, j))
		}
		require.NotContains(t, slices.Collect(maps.Keys(readFiles(t, fs))), "snapshot.tmp")
	}
	require.ErrorIs(t, j.Err(), syscall.EIO, "the rename may not be durable")
}

func TestTruncate_RespectsSnapshotInProgress(t *testing.T) {
	j, _ := reopen(t, memdisk.New())
	write(t, j, 1, 5)
	p := protocol.Position{Epoch: 1, Seq: 3}
	require.NoError(t, j.WriteSnapshot(meta(p), func(w io.Writer) error {
		_, err := j.Truncate(2)
		require.ErrorContains(t, err, "snapshot includes records up to 3")
		_, err = j.Truncate(3)
		require.NoError(t, err)
		write(t, j, 2, 1)
		return writeState(p)(w)
	}))
	require.Equal(t, []protocol.Epoch{1, 1, 1, 2}, readEpochs(t, j, 100))
}

func TestInstallSnapshot_ReplacesJournal(t *testing.T) {
	b := streamedSnapshot(t)
	for _, before := range []int{0, 3, 90} {
		fs := memdisk.New()
		j, _ := reopen(t, fs)
		if before > 0 {
			write(t, j, 1, before)
		}
		var gotMeta Meta
		r := strings.NewReader(string(b) + "what follows")
		m, err := j.InstallSnapshot(r, func(m Meta, _ io.Reader) error { gotMeta = m; return nil })
		require.NoError(t, err)
		require.Equal(t, m, gotMeta)
		rest, err := io.ReadAll(r)
		require.NoError(t, err)
		require.Equal(t, "what follows", string(rest), "no input after the snapshot may be consumed")
		at := protocol.Position{Epoch: 2, Seq: 7}
		for range 2 {
			require.Equal(t, at, m.Position)
			require.Equal(t, at, j.Last())
			require.EqualValues(t, 8, j.First())
			require.Equal(t, []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 6}}, j.Boundaries())
			require.Equal(t, at, readSnapshot(t, j))
			_, _, err = j.Read(7, nil, 100)
			require.ErrorIs(t, err, ErrTrimmed)
			j, _ = reopen(t, fs.PowerLoss(testRand(1)))
		}
		write(t, j, 2, 1)
		write(t, j, 5, 70)
		require.NoError(t, j.WriteSnapshot(meta(j.Last()), writeState(j.Last())))
		require.Len(t, readEpochs(t, j, 100), 71)
	}
}

func TestInstallSnapshot_IncompleteHasNoEffect(t *testing.T) {
	good := streamedSnapshot(t)
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 3)
	<-j.preparer.next.done
	requireUnchanged := func() {
		require.NoError(t, j.Err())
		require.Equal(t, []protocol.Epoch{1, 1, 1}, readEpochs(t, j, 1000))
		_, _, err := j.OpenSnapshot()
		require.ErrorIs(t, err, ErrNoSnapshot)
		require.NotContains(t, slices.Collect(maps.Keys(readFiles(t, fs))), "snapshot.tmp")
	}
	for n := range good {
		_, err := j.InstallSnapshot(bytes.NewReader(good[:n]), acceptSnapshot)
		require.ErrorContains(t, err, "is truncated", "%d bytes", n)
		bad := bytes.Clone(good)
		bad[n] ^= 1 << (n % 8)
		_, err = j.InstallSnapshot(bytes.NewReader(bad), acceptSnapshot)
		require.Error(t, err, "byte %d", n)
	}
	requireUnchanged()
	errInjected := errors.New("oops")
	_, err := j.InstallSnapshot(bytes.NewReader(good), func(Meta, io.Reader) error { return errInjected })
	require.ErrorIs(t, err, errInjected)
	_, err = j.InstallSnapshot(io.MultiReader(bytes.NewReader(good[:300]), iotest.ErrReader(errInjected)), acceptSnapshot)
	require.ErrorIs(t, err, errInjected)
	fs.SetCapacity(fs.Used() + 500)
	_, err = j.InstallSnapshot(bytes.NewReader(good), acceptSnapshot)
	require.True(t, disk.IsFull(err), "%v", err)
	fs.SetCapacity(0)
	requireUnchanged()
	write(t, j, 1, 1)
	_, err = j.InstallSnapshot(bytes.NewReader(good), acceptSnapshot)
	require.NoError(t, err)
}

// After an error at any file operation of an installation, the journal either has failed, or stays usable and the next
// process recovers everything written to it.
func TestInstallSnapshot_LosesNothingOnError(t *testing.T) {
	good := streamedSnapshot(t)
	for n, injected := 1, true; injected; n++ {
		for _, fail := range []func(*memdisk.Faulty, string, int, error){(*memdisk.Faulty).Fail, (*memdisk.Faulty).FailLate} {
			mem := memdisk.New()
			fs := memdisk.NewFaulty(mem)
			j, _ := reopen(t, fs)
			write(t, j, 1, 3)
			fail(fs, "journal install", n, syscall.EIO)
			_, err := j.InstallSnapshot(bytes.NewReader(good), acceptSnapshot)
			injected = fs.Calls("journal install") >= n
			if failure := j.Err(); failure == nil {
				write(t, j, 99, 2)
			} else {
				require.ErrorIs(t, err, syscall.EIO)
			}
			last := j.Last()
			reopened, _ := reopen(t, mem.Kill())
			if j.Err() == nil || reopened.snapshot.Seq == 0 {
				require.Equal(t, last, reopened.Last(), "operation %d", n)
			}
		}
	}
}

func TestOpen_ReportsCorruptSnapshot(t *testing.T) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 5)
	require.NoError(t, j.WriteSnapshot(meta(j.Last()), writeState(j.Last())))
	<-j.preparer.next.done
	require.NoError(t, j.Close())
	files := readFiles(t, fs)
	b := files["snapshot"]
	for n := range b {
		b[n] ^= 1 << (n % 8)
		_, result, err := Open(options(diskWithFiles(t, files)))
		require.NoError(t, err)
		require.NotEmpty(t, result.CorruptReason, "byte %d", n)
		b[n] ^= 1 << (n % 8)
	}
	b[8] = 9
	putChecksum(b[:20], b[20:])
	_, _, err := Open(options(diskWithFiles(t, files)))
	require.ErrorContains(t, err, "snapshot has unsupported format 9")
	b[8] = format
	putChecksum(b[:20], b[20:])

	delete(files, segmentName(1, 0))
	_, result, err := Open(options(diskWithFiles(t, files)))
	require.NoError(t, err)
	require.Empty(t, result.CorruptReason, "the preallocated segment exists, so no record beyond the snapshot is known")
	delete(files, segmentName(1, 1))
	_, result, err = Open(options(diskWithFiles(t, files)))
	require.NoError(t, err)
	require.Contains(t, result.CorruptReason, "missing segments for snapshot generation 1")
}

func TestEncodeSnapshot_RejectsInvalidBoundaries(t *testing.T) {
	at := protocol.Position{Epoch: 2, Seq: 7}
	for _, b := range [][]protocol.Boundary{
		nil,
		{{Epoch: 1, First: 2}, {Epoch: 2, First: 6}},
		{{Epoch: 1, First: 1}, {Epoch: 2, First: 8}},
		{{Epoch: 1, First: 1}, {Epoch: 3, First: 6}},
		{{Epoch: 2, First: 1}, {Epoch: 2, First: 6}},
		{{Epoch: 1, First: 1}, {Epoch: 2, First: 1}},
	} {
		m := meta(at)
		m.Boundaries = b
		require.Error(t, encodeSnapshot(io.Discard, 0, m, writeState(at)), "%v", b)
	}
}

func TestEncodeSnapshot_RoundTripsLargeState(t *testing.T) {
	state := bytes.Repeat([]byte("0123456789abcdef"), 20_000)
	at := protocol.Position{Epoch: 2, Seq: 7}
	m := meta(at)
	m.Boundaries = []protocol.Boundary{{Epoch: 2, First: 1}}
	var b bytes.Buffer
	require.NoError(t, encodeSnapshot(&b, 3, m, func(w io.Writer) error {
		for part := range slices.Chunk(state, 1000) {
			if _, err := w.Write(part); err != nil {
				return err
			}
		}
		return nil
	}))
	d := &decoder{r: iotest.HalfReader(&b)}
	require.NoError(t, d.readHeader())
	require.EqualValues(t, 3, d.generation)
	got, err := io.ReadAll(d)
	require.NoError(t, err)
	require.True(t, bytes.Equal(state, got))
}

func FuzzSnapshotDecoder(f *testing.F) {
	good := streamedSnapshot(f)
	f.Add(good)
	f.Add(good[:100])
	f.Add(encodeSnapshotHeader(0))
	f.Fuzz(func(t *testing.T, b []byte) {
		d := &decoder{r: bytes.NewReader(b)}
		if err := d.readHeader(); err != nil {
			return
		}
		if n, err := io.Copy(io.Discard, d); err == nil {
			require.EqualValues(t, d.total, n)
			require.NoError(t, d.meta.check())
		}
	})
}

// slowDisk discards writes to snapshot files and records the peak number of unsynced bytes. Each sync takes syncTime.
type slowDisk struct {
	disk.FS
	syncTime    time.Duration
	unsynced    int
	maxUnsynced int
	syncs       int
}

func (d *slowDisk) OpenFile(op, name string, flag int, perm fs.FileMode) (disk.File, error) {
	f, err := d.FS.OpenFile(op, name, flag, perm)
	if err != nil || !strings.HasSuffix(name, snapshotName+disk.TempSuffix) {
		return f, err
	}
	return &slowFile{f, d}, nil
}

type slowFile struct {
	disk.File
	d *slowDisk
}

func (f *slowFile) Write(p []byte) (int, error) {
	f.d.unsynced += len(p)
	f.d.maxUnsynced = max(f.d.maxUnsynced, f.d.unsynced)
	return len(p), nil
}

func (f *slowFile) Datasync(string) error {
	time.Sleep(f.d.syncTime)
	f.d.unsynced = 0
	f.d.syncs++
	return nil
}

// zeroStateWriter returns a function that writes an n-byte state without holding it in memory.
func zeroStateWriter(n int) func(io.Writer) error {
	return func(w io.Writer) error {
		b := make([]byte, 64<<10)
		for ; n > 0; n -= len(b) {
			if _, err := w.Write(b); err != nil {
				return err
			}
		}
		return nil
	}
}

const largeStateBytes = 24 << 20

// bufferSlack is the number of bytes that buffers may add to the limit.
const bufferSlack = 256 << 10

func TestSnapshot_BoundsUnsyncedBytesAndMemory(t *testing.T) {
	d := &slowDisk{FS: memdisk.New()}
	j, _ := reopen(t, d)
	write(t, j, 1, 5)
	p := j.Last()
	install := func() error {
		in, out := io.Pipe()
		go func() { out.CloseWithError(j.StreamSnapshot(out, 0, meta(p), zeroStateWriter(largeStateBytes))) }()
		_, err := j.InstallSnapshot(in, acceptSnapshot)
		return err
	}
	for name, run := range map[string]func() error{
		"written":   func() error { return j.WriteSnapshot(meta(p), zeroStateWriter(8<<20)) },
		"installed": install,
	} {
		d.unsynced, d.maxUnsynced, d.syncs = 0, 0, 0
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		require.NoError(t, run(), name)
		runtime.ReadMemStats(&after)
		require.LessOrEqual(t, d.maxUnsynced, bytesPerSync+bufferSlack, name)
		require.GreaterOrEqual(t, d.syncs, 7, name)
		require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(4<<20), "%s: the snapshot must be streamed", name)
	}
}

func TestWriteSnapshot_ThrottlesToHalfDiskTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const syncTime, pieces = 20 * time.Millisecond, 8
		d := &slowDisk{FS: memdisk.New(), syncTime: syncTime}
		j, _ := reopen(t, d)
		write(t, j, 1, 5)
		p := j.Last()
		start := time.Now()
		require.NoError(t, j.WriteSnapshot(meta(p), zeroStateWriter(pieces<<20)))
		require.GreaterOrEqual(t, time.Since(start), 2*pieces*syncTime)

		d.syncTime = 10 * time.Second
		start = time.Now()
		require.NoError(t, j.WriteSnapshot(meta(p), zeroStateWriter(pieces<<20)))
		require.LessOrEqual(t, time.Since(start), pieces*(d.syncTime+maxSyncPause), "pauses must be bounded")
	})
}

func TestWriteSnapshot_StopsThrottlingForWaiter(t *testing.T) {
	for name, wait := range map[string]func(j *Journal) error{
		"closing": (*Journal).Close,
		"installing": func(j *Journal) error {
			if _, err := j.InstallSnapshot(strings.NewReader(""), acceptSnapshot); err == nil {
				return errors.New("nothing was installed")
			}
			return nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const pieces = 100
				j, _ := reopen(t, &slowDisk{FS: memdisk.New()})
				write(t, j, 1, 5)
				p := j.Last()
				writeErr := make(chan error, 1)
				go func() { writeErr <- j.WriteSnapshot(meta(p), zeroStateWriter(pieces<<20)) }()
				time.Sleep(pieces / 4 * minSyncPause)
				start := time.Now()
				require.NoError(t, wait(j))
				require.NoError(t, <-writeErr)
				require.LessOrEqual(t, time.Since(start), 2*minSyncPause)
			})
		})
	}
}

func TestWriteSnapshot_SyncErrorDoesNotFailJournal(t *testing.T) {
	fs := memdisk.NewFaulty(memdisk.New())
	j, _ := reopen(t, fs)
	write(t, j, 1, 5)
	p := j.Last()
	errInjected := errors.New("oops")
	fs.Fail("journal snapshot", 3, errInjected) // The calls are open, write and sync.
	require.ErrorIs(t, j.WriteSnapshot(meta(p), zeroStateWriter(3<<20)), errInjected)
	require.Equal(t, protocol.Position{}, readSnapshot(t, j))
	require.NoError(t, j.Err(), "the journal must stay usable")
	write(t, j, 1, 5)
}

// Removing files is slow on some disks and must not block writes.
func TestTrim_DoesNotBlockWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := memdisk.NewFaulty(memdisk.New())
		j, _ := reopen(t, fs)
		for range 40 {
			write(t, j, 1, 5)
		}
		p := j.Last()
		require.NoError(t, j.WriteSnapshot(meta(p), writeState(p)))
		release := fs.Stall("journal trim")
		trimErr := make(chan error, 1)
		go func() { trimErr <- j.Trim(p.Seq) }()
		synctest.Wait()
		require.Equal(t, 1, fs.Calls("journal trim"), "Trim must be in progress")
		writeErr := make(chan error, 1)
		go func() { writeErr <- j.Write(encodeBatch(p.Seq+1, 1), nil) }()
		synctest.Wait()
		select {
		case err := <-writeErr:
			require.NoError(t, err)
		default:
			require.Fail(t, "the write is blocked")
		}
		require.Greater(t, j.First(), protocol.Seq(1))
		release()
		require.NoError(t, <-trimErr)
		require.Len(t, readEpochs(t, j, 100), int(j.Last().Seq-j.First())+1)
	})
}
