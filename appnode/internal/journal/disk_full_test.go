package journal

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/testsize"
)

// forEachDiskKind runs test on a disk that overwrites in place and on a copy-on-write disk.
func forEachDiskKind(t *testing.T, test func(t *testing.T, newDisk func() *memdisk.Disk)) {
	t.Run("in place", func(t *testing.T) { test(t, memdisk.New) })
	t.Run("copy on write", func(t *testing.T) {
		test(t, func() *memdisk.Disk {
			fs := memdisk.New()
			fs.CopyOnWrite()
			return fs
		})
	})
}

// openWithReserve opens a journal with a space reserve. The disk may be full.
func openWithReserve(t testing.TB, fs disk.FS) (*Journal, error) {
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
	j, result, err := Open(o)
	require.Empty(t, result.CorruptReason)
	return j, err
}

func TestFullDisk_RejectsWritesUntilSpaceIsFreed(t *testing.T) {
	forEachDiskKind(t, func(t *testing.T, newDisk func() *memdisk.Disk) {
		synctest.Test(t, func(t *testing.T) {
			fs := newDisk()
			fs.SetCapacity(2*testSegment + 100)
			j, _, err := Open(options(fs))
			require.NoError(t, err)
			defer func() { require.NoError(t, j.Close()) }()
			n := 0
			for ; err == nil; n++ {
				batch := encodeBatch(j.Last().Seq+1, 1)
				if err = j.EnsureSpace(len(batch) - BatchHeaderSize); err == nil {
					err = j.Write(batch, nil)
				}
			}
			n--
			require.Greater(t, n, 5)
			require.True(t, disk.IsFull(err), "%v", err)
			require.NoError(t, j.Err(), "a full disk must not fail the journal")
			require.Len(t, readEpochs(t, j, 1000), n)

			fs.SetCapacity(0)
			require.True(t, disk.IsFull(j.EnsureSpace(900)), "the retry must be delayed")
			time.Sleep(fullRetryDelay)
			require.NoError(t, j.EnsureSpace(900))
			write(t, j, 1, 1, 1, 20)
			require.Len(t, readEpochs(t, j, 1000), n+22)
		})
	})
}

// On a copy-on-write file system, a write can fail even though the segment has free space. Each attempt fills the disk,
// so the journal must back off instead of retrying with every batch.
func TestFullDisk_BacksOffBetweenWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := memdisk.New()
		fs.CopyOnWrite()
		faulty := memdisk.NewFaulty(fs)
		j, _ := reopen(t, faulty)
		synctest.Wait()
		write(t, j, 1, 1)
		fs.SetCapacity(1)
		require.True(t, disk.IsFull(j.Write(encodeBatch(2, 1), nil)))
		attempts := faulty.Calls("journal segment write")
		fs.SetCapacity(0)
		require.True(t, disk.IsFull(j.EnsureSpace(10)))
		require.Equal(t, attempts, faulty.Calls("journal segment write"))
		time.Sleep(fullRetryDelay)
		require.NoError(t, j.EnsureSpace(10))
		write(t, j, 1, 1)
	})
}

// Client batches leave headroom in the last segment so that an epoch can start on a full disk.
func TestFullDisk_LeavesSpaceForEpochStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := memdisk.New()
		j, _ := reopen(t, fs)
		synctest.Wait()
		fs.SetCapacity(fs.Used())
		for err := error(nil); err == nil; {
			batch := encodeBatch(j.Last().Seq+1, 1)
			if err = j.EnsureSpace(len(batch) - BatchHeaderSize); err == nil {
				require.NoError(t, j.Write(batch, nil), "a write must fit in the space reserved for it")
			}
		}
		write(t, j, epochStartBase, 1)
	})
}

// A journal can be created on a full disk, so that clients receive a disk-full error.
func TestFullDisk_AllowsCreatingJournal(t *testing.T) {
	forEachDiskKind(t, func(t *testing.T, newDisk func() *memdisk.Disk) {
		synctest.Test(t, func(t *testing.T) {
			fs := newDisk()
			fs.SetCapacity(16<<10 + 100)
			j, err := openWithReserve(t, fs)
			require.NoError(t, err)
			synctest.Wait()
			require.True(t, disk.IsFull(j.EnsureSpace(1)))
			write(t, j, epochStartBase, 1)
			fs.SetCapacity(0)
			time.Sleep(fullRetryDelay)
			require.NoError(t, j.EnsureSpace(100))
			write(t, j, epochStartBase+1, 5)
			require.NoError(t, j.Close())
		})
	})
}

// A torn write may leave more data than a full disk can quarantine.
func TestFullDisk_RecoversLargeTornTail(t *testing.T) {
	forEachDiskKind(t, func(t *testing.T, newDisk func() *memdisk.Disk) {
		synctest.Test(t, func(t *testing.T) {
			fs := newDisk()
			j, err := openWithReserve(t, fs)
			require.NoError(t, err)
			write(t, j, 1, 3)
			batch := encodeBatch(4, slices.Repeat([]protocol.Epoch{1}, 400)...)
			require.Greater(t, len(batch), 20<<10)
			require.NoError(t, j.Write(batch, nil))
			synctest.Wait()
			name := filepath.Join(testDir, segmentName(1, j.active().header.index))
			require.NoError(t, j.Close())
			f, err := fs.OpenFile("test", name, os.O_RDWR, 0)
			require.NoError(t, err)
			_, err = f.WriteAt([]byte("torn"), segmentHeaderSize+BatchHeaderSize+RecordHeaderSize)
			require.NoError(t, err)
			fs.SetCapacity(fs.Used())
			j, err = openWithReserve(t, fs)
			require.NoError(t, err)
			require.EqualValues(t, 3, j.Last().Seq)
			write(t, j, epochStartBase, 1)
			synctest.Wait()
			require.NoError(t, j.Close())
			j, err = openWithReserve(t, fs)
			require.NoError(t, err)
			require.EqualValues(t, 4, j.Last().Seq)
			require.NoError(t, j.Close())
		})
	})
}

// When some space is freed, the reserve is refilled before client writes are accepted.
func TestFullDisk_RefillsReserveFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := memdisk.New()
		j, err := openWithReserve(t, fs)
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

// A segment is being preallocated while an essential write frees part of the reserve. If it kept that space, client
// records would use up the reserve.
func TestFullDisk_PreallocationReturnsSpaceOfReserve(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := memdisk.New()
		faulty := memdisk.NewFaulty(fs)
		j, err := openWithReserve(t, faulty)
		require.NoError(t, err)
		synctest.Wait()
		fs.SetCapacity(fs.Used())
		reserved := j.opts.Reserve.Size()

		resume := faulty.Stall("journal prepare")
		j.rollOver()
		synctest.Wait()

		require.NoError(t, j.opts.Reserve.Do(func() error {
			if j.opts.Reserve.Size() == reserved {
				return syscall.ENOSPC
			}
			resume()
			synctest.Wait()
			return nil
		}))
		synctest.Wait()

		require.Equal(t, reserved, j.opts.Reserve.Size())
		require.Nil(t, j.preparer.ready())
		require.NoError(t, j.Close())
	})
}

// If Write's callback returns an error, the batch must not remain in the journal.
func TestWrite_DropsBatchOnCallbackError(t *testing.T) {
	errInjected := errors.New("oops")
	fs := memdisk.New()
	j, _ := reopen(t, fs)
	write(t, j, 1, 2)
	require.ErrorIs(t, j.Write(encodeBatch(3, 1, 1, 1), func() error { return errInjected }), errInjected)
	require.NoError(t, j.Err())
	j, _ = reopen(t, fs.PowerLoss(testRand(1)))
	require.EqualValues(t, 2, j.Last().Seq)
	require.Error(t, j.Write(encodeBatch(3, 2, 2, 2), func() error { return errInjected }))
	write(t, j, 2, 1)
	require.Len(t, readEpochs(t, j, 100), 3)
}

// The disk fills up between any two file operations. Steps that lack space are rejected and have no effect. The journal
// can still be opened and start an epoch, and the remaining steps succeed once space is freed.
func TestFullDisk_AtEveryFileOperation(t *testing.T) {
	testsize.FullOnly(t)
	forEachDiskKind(t, func(t *testing.T, newDisk func() *memdisk.Disk) {
		steps, rejected := scenario(), 0
		for n := 1; n < 300; n++ { // more operations than the scenario performs
			synctest.Test(t, func(t *testing.T) {
				fs := newDisk()
				j, err := openWithReserve(t, fs)
				require.NoError(t, err)
				synctest.Wait()
				fs.FillAfter(n)
				state, stepIndex := modelState{}, 0
				for ; stepIndex < len(steps); stepIndex++ {
					if err := steps[stepIndex].run(j, state); err != nil {
						require.True(t, disk.IsFull(err), "%s: %v", steps[stepIndex].name, err)
						require.NoError(t, j.Err())
						break
					}
					state = steps[stepIndex].apply(state)
				}
				checkState(t, j, state, state, false)
				synctest.Wait()
				desc := fmt.Sprintf("operation %d, step %d", n, stepIndex)
				stillFull, freed := fs.PowerLoss(testRand(uint64(n))), fs.PowerLoss(testRand(uint64(n)))
				_ = j.Close()
				checkEpochsStart(t, stillFull, state, desc)
				freed.SetCapacity(0)
				checkRemainingSteps(t, freed, state, steps[stepIndex:], desc)
				if stepIndex < len(steps) {
					rejected++
				}
			})
		}
		require.Greater(t, rejected, 100)
	})
}

// checkEpochsStart repeatedly opens a journal on a full disk and starts an epoch.
func checkEpochsStart(t *testing.T, fs *memdisk.Disk, state modelState, desc string) {
	t.Helper()
	fs.SetCapacity(max(1, fs.Used()))
	for epoch := epochStartBase; epoch < epochStartBase+5; epoch++ {
		j, err := openWithReserve(t, fs)
		require.NoError(t, err, desc)
		checkState(t, j, state, state, false)
		epochStart := writeStep(epoch)
		require.NoError(t, epochStart.run(j, state), desc)
		state = epochStart.apply(state)
		checkState(t, j, state, state, false)
		synctest.Wait()
		_ = j.Close()
		fs = fs.PowerLoss(testRand(uint64(epoch)))
	}
}

func checkRemainingSteps(t *testing.T, fs *memdisk.Disk, state modelState, steps []step, desc string) {
	t.Helper()
	j, err := openWithReserve(t, fs)
	require.NoError(t, err, desc)
	for _, s := range steps {
		require.NoError(t, s.run(j, state), "%s: %s", desc, s.name)
		state = s.apply(state)
	}
	checkState(t, j, state, state, false)
	synctest.Wait()
	require.NoError(t, j.Close())
}

// Every step is atomic across a crash at any file operation on a full disk, and recovery has enough space.
func TestFullDisk_SurvivesCrash(t *testing.T) {
	forEachDiskKind(t, func(t *testing.T, newDisk func() *memdisk.Disk) {
		steps := scenario()
		for n, finished := 1, false; !finished; n += 5 {
			for crashDelay := range 4 {
				synctest.Test(t, func(t *testing.T) {
					fs, rng := newDisk(), testRand(uint64(n*10+crashDelay))
					j, err := openWithReserve(t, fs)
					require.NoError(t, err)
					synctest.Wait()
					fs.FillAfter(n)
					fs.StopAfter(n + crashDelay)
					state, stepIndex := modelState{}, 0
					for stepIndex < len(steps) && !fs.Off() {
						if err := steps[stepIndex].run(j, state); err == nil {
							state = steps[stepIndex].apply(state)
							stepIndex++
						} else if !fs.Off() {
							require.True(t, disk.IsFull(err), "%s: %v", steps[stepIndex].name, err)
							time.Sleep(fullRetryDelay)
						}
					}
					_ = j.Close()
					finished = stepIndex == len(steps)
					if finished {
						return
					}
					for range 3 {
						fs = crash(fs, rng)
						fs.SetCapacity(max(1, fs.Used()))
						fs.StopAfter(1 + rng.IntN(30))
						if j, err := openWithReserve(t, fs); err == nil {
							synctest.Wait()
							_ = j.Close()
						} else {
							require.True(t, fs.Off(), "operation %d+%d, %s: %v", n, crashDelay, steps[stepIndex].name, err)
						}
					}
					fs = crash(fs, rng)
					fs.SetCapacity(max(1, fs.Used()))
					j, err = openWithReserve(t, fs)
					require.NoError(t, err, "operation %d+%d, %s", n, crashDelay, steps[stepIndex].name)
					actual := checkState(t, j, state, steps[stepIndex].apply(state), steps[stepIndex].partial)
					synctest.Wait()
					_ = j.Close()
					checkEpochsStart(t, fs.PowerLoss(rng), actual, steps[stepIndex].name)
				})
			}
		}
	})
}

// Records rejected because the disk was full must never reappear, even if they were partially written.
func TestFullDisk_RejectedRecordsNeverReappear(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := memdisk.New()
		fs.CopyOnWrite()
		j, _ := reopen(t, fs)
		synctest.Wait()
		write(t, j, 1, 1)
		for free := range int64(12) {
			fs.SetCapacity(fs.Used() + free*100)
			last := j.Last()
			batch := encodeBatch(last.Seq+1, 1, 1, 1, 1, 1, 1, 1)
			if err := j.Write(batch, nil); err != nil {
				require.True(t, disk.IsFull(err), "%v", err)
				require.Equal(t, last, j.Last())
			}
			last = j.Last()
			fs = fs.PowerLoss(testRand(uint64(free)))
			_ = j.Close()
			fs.SetCapacity(0)
			j, _ = reopen(t, fs)
			require.Equal(t, last, j.Last())
			synctest.Wait()
		}
	})
}
