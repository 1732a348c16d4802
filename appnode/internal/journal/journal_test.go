package journal

import (
	"errors"
	"math"
	"path/filepath"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

func TestOpen_CreatesEmptyJournal(t *testing.T) {
	j, result := reopen(t, memdisk.New())
	require.Equal(t, RecoveryResult{}, result)
	require.Zero(t, j.Last())
	require.EqualValues(t, 1, j.First())
	require.Empty(t, j.Boundaries())
	b, last, err := j.Read(1, nil, 100)
	require.NoError(t, err)
	require.Empty(t, b)
	require.Zero(t, last)
	_, _, err = j.OpenSnapshot()
	require.ErrorIs(t, err, ErrNoSnapshot)
	_, ok := j.EpochAt(1)
	require.False(t, ok)
	quarantined, err := j.Truncate(0)
	require.NoError(t, err)
	require.Zero(t, quarantined)
	require.NoError(t, j.Trim(9))
}

func TestJournal_SurvivesReopen(t *testing.T) {
	for name, fs := range map[string]disk.FS{"mem": memdisk.New(), "os": disk.OS()} {
		t.Run(name, func(t *testing.T) {
			o := options(fs)
			o.Dir = filepath.Join(t.TempDir(), "j")
			var want []protocol.Epoch
			for epoch := protocol.Epoch(1); epoch < 5; epoch++ {
				j, result, err := Open(o)
				require.NoError(t, err)
				require.Empty(t, result.CorruptReason)
				require.Zero(t, result.Torn)
				require.Len(t, want, int(j.Last().Seq))
				for _, n := range []int{1, 3, 1, 7} {
					write(t, j, epoch, n)
					for range n {
						want = append(want, epoch)
					}
				}
				for _, limit := range []int{-1, 0, 1, 200, math.MaxInt} {
					require.Equal(t, want, readEpochs(t, j, limit))
				}
				require.NoError(t, j.Close())
				require.NoError(t, j.Close(), "Close must be idempotent")
				require.ErrorIs(t, j.Write(encodeBatch(j.Last().Seq+1, epoch), nil), ErrClosed)
				require.ErrorIs(t, j.EnsureSpace(1), ErrClosed)
			}
			j, result, err := Open(o)
			require.NoError(t, err)
			require.Equal(t, []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 13}, {Epoch: 3, First: 25}, {Epoch: 4, First: 37}}, j.Boundaries())
			require.EqualValues(t, 41, result.Commit, "the commit seq comes from the last batch of seven records")
			for seq := protocol.Seq(1); seq <= 48; seq++ {
				e, ok := j.EpochAt(seq)
				require.True(t, ok)
				require.Equal(t, want[seq-1], e)
			}
			require.NoError(t, j.Close())
		})
	}
}

func TestWrite_RejectsInvalidBatch(t *testing.T) {
	j, _ := reopen(t, memdisk.New())
	write(t, j, 3, 2)
	foreign := AppendRecord(make([]byte, BatchHeaderSize), &Record{Map: 1, Epoch: 3, Seq: 3, Kind: Txn})
	corrupt := encodeBatch(3, 3)
	corrupt[len(corrupt)-1] ^= 1
	for wantErr, b := range map[string][]byte{
		"cannot follow 3.2":   encodeBatch(4, 3),
		"record 3.2 cannot":   encodeBatch(2, 3),
		"record 2.3 cannot":   encodeBatch(3, 2),
		"3.4":                 encodeBatch(3, 4, 3),
		"belongs to map 1":    foreign,
		"is corrupt":          corrupt,
		"is truncated":        encodeBatch(3, 3)[:BatchHeaderSize+10],
		"contains no records": make([]byte, BatchHeaderSize),
	} {
		require.ErrorContains(t, j.Write(b, nil), wantErr)
	}
	require.NoError(t, j.Err())
	require.Equal(t, protocol.Position{Epoch: 3, Seq: 2}, j.Last())
	write(t, j, 3, 1)
	require.Len(t, readEpochs(t, j, 1), 3)
}

func TestWrite_IOErrorFailsJournalPermanently(t *testing.T) {
	for _, op := range []string{"journal sync", "journal segment write"} {
		t.Run(op, func(t *testing.T) {
			fs := memdisk.NewFaulty(memdisk.New())
			j, _ := reopen(t, fs)
			write(t, j, 1, 1)
			fs.Fail(op, 1, syscall.EIO)
			require.ErrorIs(t, j.Write(encodeBatch(2, 1), nil), syscall.EIO)
			syncs := fs.Calls("journal sync")
			for range 3 {
				require.ErrorIs(t, j.Write(encodeBatch(2, 1), nil), syscall.EIO)
			}
			_, err := j.Truncate(0)
			require.ErrorIs(t, err, syscall.EIO)
			require.ErrorIs(t, j.EnsureSpace(1), syscall.EIO)
			require.ErrorIs(t, j.Trim(1), syscall.EIO)
			require.ErrorIs(t, j.Err(), syscall.EIO)
			require.ErrorIs(t, j.WriteSnapshot(meta(j.Last()), writeState(j.Last())), syscall.EIO)
			_, err = j.InstallSnapshot(nil, nil)
			require.ErrorIs(t, err, syscall.EIO)
			require.Equal(t, syncs, fs.Calls("journal sync"), "a failed fsync must not be retried")
			require.Len(t, readEpochs(t, j, 1000), 1, "reads must continue and return only durable records")
			require.Equal(t, op == "journal sync", errors.Is(j.Err(), ErrSyncFailed), "records that were never synced are a torn tail")
		})
	}
}

func TestOpen_ReportsMarkedFailureAsCorruption(t *testing.T) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 1)
	require.NoError(t, j.Close())
	before := readFiles(t, fs)
	o := options(fs)
	o.FailureReason = "a sync failed"
	j, result, err := Open(o)
	require.NoError(t, err)
	require.Nil(t, j)
	require.Equal(t, RecoveryResult{CorruptReason: "a sync failed"}, result)
	require.Equal(t, before, readFiles(t, fs))
}

func TestWrite_PreallocationErrorFailsJournal(t *testing.T) {
	fs := memdisk.NewFaulty(memdisk.New())
	fs.FailAlways("journal prepare", syscall.EIO)
	j, _ := reopen(t, fs)
	var err error
	for n := protocol.Seq(1); err == nil; n++ {
		require.Less(t, n, protocol.Seq(100))
		err = j.Write(encodeBatch(n, 1), nil)
	}
	require.ErrorIs(t, err, syscall.EIO)
	fs.Heal("journal prepare")
	require.ErrorIs(t, j.EnsureSpace(1), syscall.EIO)
}

// The next segment is preallocated long before it is needed. The cause of a failure, such as file descriptor
// exhaustion, may have passed by then, so the journal retries.
func TestWrite_RetriesEarlierPreallocationError(t *testing.T) {
	fs := memdisk.NewFaulty(memdisk.New())
	fs.Fail("journal prepare", 1, syscall.EMFILE)
	j, _ := reopen(t, fs)
	for n := protocol.Seq(1); n < 100; n++ {
		require.NoError(t, j.Write(encodeBatch(n, 1), nil))
	}
	require.Greater(t, len(j.segments), 2)
}

func TestWrite_AcceptsBatchLargerThanSegment(t *testing.T) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 1, 50, 1, 60, 2)
	require.NoError(t, j.EnsureSpace(5*testSegment))
	j, _ = reopen(t, fs.Kill())
	require.Len(t, readEpochs(t, j, 100), 114)
}

func TestWrite_ReportsSyncDurationAndStalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := memdisk.NewFaulty(memdisk.New())
		o := options(fs)
		var durations []time.Duration
		o.OnSync = func(d time.Duration) { durations = append(durations, d) }
		j, _, err := Open(o)
		require.NoError(t, err)
		require.Zero(t, j.StallDuration(time.Now()))
		release := fs.Stall("journal sync")
		go func() {
			if err := j.Write(encodeBatch(1, 1), nil); err != nil {
				t.Error(err)
			}
		}()
		time.Sleep(3 * time.Second)
		require.Equal(t, 3*time.Second, j.StallDuration(time.Now()))
		require.Zero(t, j.Last(), "a record must not be visible before it is durable")
		release()
		synctest.Wait()
		require.Zero(t, j.StallDuration(time.Now()))
		require.Equal(t, []time.Duration{3 * time.Second}, durations)
		require.EqualValues(t, 1, j.Last().Seq)
		require.NoError(t, j.Close())
	})
}

func TestWrite_HonorsNoSync(t *testing.T) {
	fs := memdisk.NewFaulty(memdisk.New())
	o := options(fs)
	o.NoSync = true
	j, _, err := Open(o)
	require.NoError(t, err)
	write(t, j, 1, 1, 2)
	require.Zero(t, fs.Calls("journal sync"))
	require.NoError(t, j.Close())
}

func TestTrim_RetainsRecordsAfterSnapshot(t *testing.T) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 10, 10)
	write(t, j, 2, 10, 10, 10)
	require.NoError(t, j.Trim(40))
	require.EqualValues(t, 1, j.First(), "there is no snapshot yet")
	p := protocol.Position{Epoch: 2, Seq: 31}
	require.NoError(t, j.WriteSnapshot(meta(p), writeState(p)))
	require.NoError(t, j.Trim(12))
	require.Greater(t, j.First(), protocol.Seq(1))
	require.LessOrEqual(t, j.First(), protocol.Seq(12))
	require.NoError(t, j.Trim(1000))
	first := j.First()
	require.Greater(t, first, protocol.Seq(12))
	require.LessOrEqual(t, first, protocol.Seq(32))
	_, _, err := j.Read(first-1, nil, 100)
	require.ErrorIs(t, err, ErrTrimmed)
	_, err = j.Truncate(30)
	require.ErrorContains(t, err, "snapshot includes records up to 31")
	_, err = j.Truncate(31)
	require.NoError(t, err)

	j, result := reopen(t, fs.Kill())
	require.Equal(t, first, j.First())
	require.Equal(t, p, j.Last())
	require.EqualValues(t, 31, result.Commit)
	require.Equal(t, []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 21}}, j.Boundaries())
	e, ok := j.EpochAt(5)
	require.True(t, ok)
	require.EqualValues(t, 1, e)
}

func TestTruncate_QuarantinesTail(t *testing.T) {
	for after := range protocol.Seq(30) {
		fs := memdisk.New()
		j, _ := reopen(t, fs)
		write(t, j, 1, 4, 6, 1)
		write(t, j, 2, 1, 9, 9)
		epochs := readEpochs(t, j, 1000)
		quarantined, err := j.Truncate(after)
		require.NoError(t, err)
		require.Equal(t, 30-int(after), quarantined.Records)
		b, err := disk.ReadFile(fs, "test", quarantined.File)
		require.NoError(t, err)
		require.Len(t, b, int(quarantined.Bytes))
		next := after + 1
		require.NoError(t, EachRecord(b, func(r Record, _ []byte) error {
			require.Equal(t, protocol.Position{Epoch: epochs[next-1], Seq: next}, r.Position())
			next++
			return nil
		}))
		require.EqualValues(t, 31, next)
		require.Equal(t, epochs[:after:after], append([]protocol.Epoch{}, readEpochs(t, j, 1000)...))

		write(t, j, 3, 2, 7)
		want := append(epochs[:after:after], 3, 3, 3, 3, 3, 3, 3, 3, 3)
		require.Equal(t, want, readEpochs(t, j, 1000))
		second, err := j.Truncate(after)
		require.NoError(t, err)
		require.NotEqual(t, quarantined.File, second.File, "a quarantine file must not be overwritten")
		write(t, j, 3, 9)
		boundaries := j.Boundaries()
		j, _ = reopen(t, fs.Kill())
		require.Equal(t, want, readEpochs(t, j, 1000))
		require.Equal(t, boundaries, j.Boundaries())
	}
}

func TestOpen_ValidatesOptions(t *testing.T) {
	for _, o := range []Options{
		{Dir: "/x"},
		{FS: memdisk.New()},
		{FS: memdisk.New(), Dir: "/x", SegmentBytes: 1},
		{FS: memdisk.New(), Dir: "/x", SegmentBytes: 1 << 40},
	} {
		_, _, err := Open(o)
		require.Error(t, err)
	}
}

func TestOpen_RejectsOtherMapOrFormat(t *testing.T) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 1)
	require.NoError(t, j.Close())
	o := options(fs)
	o.Map = 4
	_, _, err := Open(o)
	require.ErrorContains(t, err, "belongs to map 0, not to map 4")
	o.Map, o.Dir = 1<<32, "/node/map-large"
	j, _, err = Open(o)
	require.NoError(t, err)
	require.NoError(t, j.Close())
	o.Map = 0
	_, _, err = Open(o)
	require.ErrorContains(t, err, "belongs to map 4294967296, not to map 0")

	files := readFiles(t, fs)
	h := files[segmentName(1, 0)]
	h[8] = 9
	putChecksum(h[:60], h[60:])
	_, _, err = Open(options(diskWithFiles(t, files)))
	require.ErrorContains(t, err, "unsupported format 9 (this binary reads format 2)")
}

func TestOpen_ReturnsPermissionErrors(t *testing.T) {
	fs := memdisk.NewFaulty(memdisk.New())
	j, _ := reopen(t, fs)
	write(t, j, 1, 1)
	require.NoError(t, j.Close())
	for _, op := range []string{"journal open", "journal open read", "journal segment"} {
		fs.FailAlways(op, syscall.EACCES)
		_, result, err := Open(options(fs))
		require.ErrorIs(t, err, syscall.EACCES, op)
		require.Empty(t, result.CorruptReason)
		fs.Heal(op)
	}
}

// Without space for the quarantined records or the intent file, Truncate has no effect, and neither does recovery in a
// later process. Once space is freed, Truncate succeeds.
func TestTruncate_HasNoEffectOnFullDisk(t *testing.T) {
	run := func(t *testing.T, fs *memdisk.Disk, faulty disk.FS, crash bool, fillDisk func()) {
		j, _ := reopen(t, faulty)
		write(t, j, 1, 4, 6, 1)
		write(t, j, 2, 1, 9, 9)
		epochs, boundaries := readEpochs(t, j, 1000), j.Boundaries()
		fillDisk()
		_, err := j.Truncate(7)
		require.True(t, disk.IsFull(err), "%v", err)
		require.NoError(t, j.Err())
		require.Equal(t, epochs, readEpochs(t, j, 1000))
		require.Equal(t, boundaries, j.Boundaries())
		if entries, err := fs.ReadDir("test", filepath.Join(testDir, quarantineDir)); err == nil {
			require.Empty(t, entries)
		}
		fs.SetCapacity(0)
		if crash {
			j, _ = reopen(t, fs.Kill())
			require.Equal(t, epochs, readEpochs(t, j, 1000))
			return
		}
		quarantined, err := j.Truncate(7)
		require.NoError(t, err)
		require.Equal(t, 23, quarantined.Records)
		time.Sleep(fullRetryDelay)
		write(t, j, 3, 2)
		require.Len(t, readEpochs(t, j, 1000), 9)
		j, _ = reopen(t, fs.Kill())
		require.Len(t, readEpochs(t, j, 1000), 9)
	}
	for _, crash := range []bool{false, true} {
		for nth := 1; nth <= 4; nth++ {
			synctest.Test(t, func(t *testing.T) {
				fs := memdisk.New()
				faulty := memdisk.NewFaulty(fs)
				run(t, fs, faulty, crash, func() { faulty.Fail("journal cut", nth, syscall.ENOSPC) })
			})
		}
		for _, free := range []int64{0, 100, 500} {
			synctest.Test(t, func(t *testing.T) {
				fs := memdisk.New()
				run(t, fs, fs, crash, func() {
					synctest.Wait() // Wait until the next segment is preallocated.
					fs.SetCapacity(fs.Used() + free)
				})
			})
		}
	}
}

// If the intent file cannot be removed, it may survive, and the next Open would erase any records written from now on.
func TestTruncate_FailedRollbackFailsJournal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		faulty := memdisk.NewFaulty(memdisk.New())
		j, _ := reopen(t, faulty)
		write(t, j, 1, 4, 6, 1)
		synctest.Wait()
		require.NoError(t, j.preparer.dropNext()) // Make the intent the first write to hit the full disk.
		faulty.FailAlways("journal cut", syscall.ENOSPC)
		_, err := j.Truncate(7)
		require.ErrorContains(t, err, "roll back truncation intent")
		require.False(t, disk.IsFull(err), "%v", err)
		require.Error(t, j.Err())
	})
}

func TestBytesAfter_EstimatesTailSize(t *testing.T) {
	j, _ := reopen(t, memdisk.New())
	require.Zero(t, j.BytesAfter(0))
	for len(j.segments) < 4 {
		write(t, j, 1, 50)
	}
	last := j.Last().Seq
	require.Zero(t, j.BytesAfter(last))
	require.Zero(t, j.BytesAfter(last+10))
	var total int64
	for _, s := range j.segments {
		if s.first > 0 {
			total += s.end - segmentHeaderSize
		}
	}
	require.Equal(t, total, j.BytesAfter(0))
	before := total
	for seq := protocol.Seq(1); seq <= last; seq++ {
		n := j.BytesAfter(seq)
		require.LessOrEqual(t, n, before, "after %d", seq)
		data, end, err := j.Read(seq+1, nil, int(total))
		require.NoError(t, err)
		if end == last {
			require.InDelta(t, len(data), n, indexStride+50*200, "after %d", seq)
		}
		before = n
	}
}

func TestSegments_GrowWithJournal(t *testing.T) {
	fs := memdisk.New()
	o := options(fs)
	o.SegmentBytes = 16 * firstSegmentBytes
	j, _, err := Open(o)
	require.NoError(t, err)
	for len(j.segments) < 4 {
		write(t, j, 1, 500)
	}
	var sizes []int64
	for _, s := range j.segments {
		sizes = append(sizes, s.size/firstSegmentBytes)
	}
	require.NoError(t, j.Close())
	require.Equal(t, []int64{1, 4, 16, 16}, sizes)
}

// The journal constantly replaces and removes its own files. CheckPath must report only external removals.
func TestCheckPath_DetectsRemovedFile(t *testing.T) {
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	stop, errC := make(chan struct{}), make(chan error)
	go func() {
		for {
			select {
			case <-stop:
				errC <- nil
				return
			default:
			}
			if err := j.CheckPath(); err != nil {
				errC <- err
				return
			}
		}
	}()
	for range 100 {
		write(t, j, 1, 9, 9, 9)
		require.NoError(t, j.WriteSnapshot(meta(j.Last()), writeState(j.Last())))
		require.NoError(t, j.Trim(j.Last().Seq))
	}
	close(stop)
	require.NoError(t, <-errC)

	s := j.loadActive()
	require.NoError(t, fs.Remove("", filepath.Join(testDir, segmentName(s.header.generation, s.header.index))))
	require.ErrorIs(t, j.CheckPath(), disk.ErrGone)
	require.NoError(t, j.Close())
	require.NoError(t, j.CheckPath(), "a closed journal may be deleted")
}
