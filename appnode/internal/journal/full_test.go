package journal

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/testsize"
)

// onDisks runs a test on a disk that overwrites in place, and on a copy-on-write disk.
func onDisks(t *testing.T, test func(t *testing.T, newDisk func() *memdisk.Disk)) {
	t.Run("in place", func(t *testing.T) { test(t, memdisk.New) })
	t.Run("copy on write", func(t *testing.T) {
		test(t, func() *memdisk.Disk {
			fs := memdisk.New()
			fs.CopyOnWrite()
			return fs
		})
	})
}

// reserved opens a journal with a reserve, on a disk that may be full.
func reserved(t testing.TB, fs *memdisk.Disk) (*Journal, error) {
	t.Helper()
	reserve, err := disk.OpenReserve(fs, filepath.Join(filepath.Dir(testDir), "reserve"), 16<<10)
	if err == nil {
		err = disk.MakeDir(fs, "test", filepath.Dir(testDir))
	}
	if err == nil {
		err = reserve.Fill()
	}
	if err != nil && !disk.IsFull(err) {
		return nil, err
	}
	o := options(fs)
	o.Reserve = reserve
	j, opened, err := Open(o)
	require.Empty(t, opened.Corrupt)
	return j, err
}

func TestAFullDiskRefusesWritesUntilThereIsRoom(t *testing.T) {
	onDisks(t, func(t *testing.T, newDisk func() *memdisk.Disk) {
		synctest.Test(t, func(t *testing.T) {
			fs := newDisk()
			fs.SetCapacity(2*testSegment + 100)
			j, _, err := Open(options(fs))
			require.NoError(t, err)
			defer func() { require.NoError(t, j.Close()) }()
			n := 0
			for ; err == nil; n++ {
				batch := batchOf(j.Last().Seq+1, 1)
				if err = j.EnsureSpace(len(batch) - BatchHeaderSize); err == nil {
					err = j.Write(batch, nil)
				}
			}
			n--
			require.Greater(t, n, 5)
			require.True(t, disk.IsFull(err), "%v", err)
			require.NoError(t, j.Err(), "a full disk is no failure")
			require.Len(t, epochs(t, j, 1000), n)

			fs.SetCapacity(0)
			require.True(t, disk.IsFull(j.EnsureSpace(900)), "the disk is not tried again at once")
			time.Sleep(fullRetryDelay)
			require.NoError(t, j.EnsureSpace(900))
			write(t, j, 1, 1, 1, 20)
			require.Len(t, epochs(t, j, 1000), n+22)
		})
	})
}

// On a copy-on-write file system a write can fail although the segment has free space.
// Each attempt fills the disk, so not every batch may try.
func TestAFullDiskIsNotTriedWithEachBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := memdisk.New()
		fs.CopyOnWrite()
		faulty := memdisk.NewFaulty(fs)
		j, _ := reopen(t, faulty)
		synctest.Wait()
		write(t, j, 1, 1)
		fs.SetCapacity(1)
		require.True(t, disk.IsFull(j.Write(batchOf(2, 1), nil)))
		tried := faulty.Calls("journal segment write")
		fs.SetCapacity(0)
		require.True(t, disk.IsFull(j.EnsureSpace(10)))
		require.Equal(t, tried, faulty.Calls("journal segment write"))
		time.Sleep(fullRetryDelay)
		require.NoError(t, j.EnsureSpace(10))
		write(t, j, 1, 1)
	})
}

// Batches of clients leave room in the last segment, so that an epoch can begin even if
// the disk is full.
func TestAnEpochBeginsInTheLastSegment(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := memdisk.New()
		j, _ := reopen(t, fs)
		synctest.Wait()
		fs.SetCapacity(fs.Used())
		for err := error(nil); err == nil; {
			batch := batchOf(j.Last().Seq+1, 1)
			if err = j.EnsureSpace(len(batch) - BatchHeaderSize); err == nil {
				require.NoError(t, j.Write(batch, nil), "what was reserved can be written")
			}
		}
		write(t, j, starts, 1)
	})
}

// A new journal can be created on a full disk. So clients get the error that the disk
// is full.
func TestAnEmptyJournalOnAFullDisk(t *testing.T) {
	onDisks(t, func(t *testing.T, newDisk func() *memdisk.Disk) {
		synctest.Test(t, func(t *testing.T) {
			fs := newDisk()
			fs.SetCapacity(16<<10 + 100)
			j, err := reserved(t, fs)
			require.NoError(t, err)
			synctest.Wait()
			require.True(t, disk.IsFull(j.EnsureSpace(1)))
			write(t, j, starts, 1)
			fs.SetCapacity(0)
			time.Sleep(fullRetryDelay)
			require.NoError(t, j.EnsureSpace(100))
			write(t, j, starts+1, 5)
			require.NoError(t, j.Close())
		})
	})
}

// An interrupted write may leave more data than a full disk has room for.
func TestALargeTornTailOnAFullDisk(t *testing.T) {
	onDisks(t, func(t *testing.T, newDisk func() *memdisk.Disk) {
		synctest.Test(t, func(t *testing.T) {
			fs := newDisk()
			j, err := reserved(t, fs)
			require.NoError(t, err)
			write(t, j, 1, 3)
			batch := batchOf(4, slices.Repeat([]protocol.Epoch{1}, 400)...)
			require.Greater(t, len(batch), 20<<10)
			require.NoError(t, j.Write(batch, nil))
			synctest.Wait()
			name := filepath.Join(testDir, segmentName(1, j.active().header.index))
			require.NoError(t, j.Close())
			f, err := fs.OpenFile("test", name, os.O_RDWR, 0)
			require.NoError(t, err)
			_, err = f.WriteAt([]byte("torn"), segmentHeaderSize+BatchHeaderSize+RecordHeader)
			require.NoError(t, err)
			fs.SetCapacity(fs.Used())
			j, err = reserved(t, fs)
			require.NoError(t, err)
			require.EqualValues(t, 3, j.Last().Seq)
			write(t, j, starts, 1)
			synctest.Wait()
			require.NoError(t, j.Close())
			j, err = reserved(t, fs)
			require.NoError(t, err)
			require.EqualValues(t, 4, j.Last().Seq)
			require.NoError(t, j.Close())
		})
	})
}

// When a full disk has a little room again, the reserve is filled first.
func TestTheReserveComesBeforeClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := memdisk.New()
		j, err := reserved(t, fs)
		require.NoError(t, err)
		synctest.Wait()
		fs.SetCapacity(fs.Used())
		require.NoError(t, j.opts.Reserve.Do(func() error {
			return disk.WriteFile(fs, "test", "/others", make([]byte, 10<<10))
		}))
		fs.SetCapacity(fs.Used() + 8*testSegment)
		require.True(t, disk.IsFull(j.EnsureSpace(testSegment)))
		fs.SetCapacity(fs.Used() + 12*testSegment)
		time.Sleep(fullRetryDelay)
		require.NoError(t, j.EnsureSpace(testSegment))
		require.NoError(t, j.Close())
	})
}

// If the callback of Write returns an error, the batch must not remain in the journal.
func TestABatchThatIsNotTakenIsDropped(t *testing.T) {
	oops := errors.New("oops")
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 2)
	require.ErrorIs(t, j.Write(batchOf(3, 1, 1, 1), func() error { return oops }), oops)
	require.NoError(t, j.Err())
	j, _ = reopen(t, fs.PowerLoss(testRand(1)))
	require.EqualValues(t, 2, j.Last().Seq)
	require.Error(t, j.Write(batchOf(3, 2, 2, 2), func() error { return oops }))
	write(t, j, 2, 1)
	require.Len(t, epochs(t, j, 100), 3)
}

// The disk becomes full between any two file operations. Steps without room are refused
// and change nothing. The journal can be opened, and an epoch can begin. When there is
// room again, everything continues.
func TestADiskThatGetsFullAtEveryFileOperation(t *testing.T) {
	testsize.FullOnly(t)
	onDisks(t, func(t *testing.T, newDisk func() *memdisk.Disk) {
		steps, rejected := scenario(), 0
		for n := 1; n < 300; n++ { // the scenario has fewer operations
			synctest.Test(t, func(t *testing.T) {
				fs := newDisk()
				j, err := reserved(t, fs)
				require.NoError(t, err)
				synctest.Wait()
				fs.FillAfter(n)
				state, at := expected{}, 0
				for ; at < len(steps); at++ {
					if err := steps[at].do(j, state); err != nil {
						require.True(t, disk.IsFull(err), "%s: %v", steps[at].name, err)
						require.NoError(t, j.Err())
						break
					}
					state = steps[at].after(state)
				}
				check(t, j, state, state, false)
				synctest.Wait()
				what := fmt.Sprintf("operation %d, step %d", n, at)
				starting, going := fs.PowerLoss(testRand(uint64(n))), fs.PowerLoss(testRand(uint64(n)))
				_ = j.Close()
				beginsEpochs(t, starting, state, what)
				going.SetCapacity(0)
				goesOn(t, going, state, steps[at:], what)
				if at < len(steps) {
					rejected++
				}
			})
		}
		require.Greater(t, rejected, 100)
	})
}

// beginsEpochs repeatedly opens a journal on a full disk and begins an epoch.
func beginsEpochs(t *testing.T, fs *memdisk.Disk, state expected, what string) {
	t.Helper()
	fs.SetCapacity(max(1, fs.Used()))
	for epoch := starts; epoch < starts+5; epoch++ {
		j, err := reserved(t, fs)
		require.NoError(t, err, what)
		check(t, j, state, state, false)
		begin := writes(epoch)
		require.NoError(t, begin.do(j, state), what)
		state = begin.after(state)
		check(t, j, state, state, false)
		synctest.Wait()
		_ = j.Close()
		fs = fs.PowerLoss(testRand(uint64(epoch)))
	}
}

func goesOn(t *testing.T, fs *memdisk.Disk, state expected, steps []step, what string) {
	t.Helper()
	j, err := reserved(t, fs)
	require.NoError(t, err, what)
	for _, s := range steps {
		require.NoError(t, s.do(j, state), "%s: %s", what, s.name)
		state = s.after(state)
	}
	check(t, j, state, state, false)
	synctest.Wait()
	require.NoError(t, j.Close())
}

// A crash at any file operation on a full disk leaves every step done or not done, and
// there is room for the repair.
func TestACrashOnAFullDisk(t *testing.T) {
	onDisks(t, func(t *testing.T, newDisk func() *memdisk.Disk) {
		steps := scenario()
		for n, over := 1, false; !over; n += 5 {
			for more := range 4 {
				synctest.Test(t, func(t *testing.T) {
					fs, rng := newDisk(), testRand(uint64(n*10+more))
					j, err := reserved(t, fs)
					require.NoError(t, err)
					synctest.Wait()
					fs.FillAfter(n)
					fs.StopAfter(n + more)
					state, at := expected{}, 0
					for at < len(steps) && !fs.Off() {
						if err := steps[at].do(j, state); err == nil {
							state = steps[at].after(state)
							at++
						} else if !fs.Off() {
							require.True(t, disk.IsFull(err), "%s: %v", steps[at].name, err)
							time.Sleep(fullRetryDelay)
						}
					}
					_ = j.Close()
					over = at == len(steps)
					if over {
						return
					}
					for range 3 {
						fs = crash(fs, rng)
						fs.SetCapacity(max(1, fs.Used()))
						fs.StopAfter(1 + rng.IntN(30))
						if j, err := reserved(t, fs); err == nil {
							synctest.Wait()
							_ = j.Close()
						} else {
							require.True(t, fs.Off(), "operation %d+%d, %s: %v", n, more, steps[at].name, err)
						}
					}
					fs = crash(fs, rng)
					fs.SetCapacity(max(1, fs.Used()))
					j, err = reserved(t, fs)
					require.NoError(t, err, "operation %d+%d, %s", n, more, steps[at].name)
					is := check(t, j, state, steps[at].after(state), steps[at].partly)
					synctest.Wait()
					_ = j.Close()
					beginsEpochs(t, fs.PowerLoss(rng), is, steps[at].name)
				})
			}
		}
	})
}

// Records that were refused because the disk was full must never appear later, even if
// they were partly written.
func TestRefusedRecordsDoNotReturn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := memdisk.New()
		fs.CopyOnWrite()
		j, _ := reopen(t, fs)
		synctest.Wait()
		write(t, j, 1, 1)
		for room := range int64(12) {
			fs.SetCapacity(fs.Used() + room*100)
			last := j.Last()
			batch := batchOf(last.Seq+1, 1, 1, 1, 1, 1, 1, 1)
			if err := j.Write(batch, nil); err != nil {
				require.True(t, disk.IsFull(err), "%v", err)
				require.Equal(t, last, j.Last())
			}
			last = j.Last()
			fs = fs.PowerLoss(testRand(uint64(room)))
			_ = j.Close()
			fs.SetCapacity(0)
			j, _ = reopen(t, fs)
			require.Equal(t, last, j.Last())
			synctest.Wait()
		}
	})
}
