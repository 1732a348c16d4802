package journal

import (
	"path/filepath"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/testsize"
)

// withPopulatedJournal runs test on a journal with a snapshot and three segments: sealed, active and preallocated.
func withPopulatedJournal(t *testing.T, test func(t *testing.T, j *Journal, mem *memdisk.Disk, fs *memdisk.Faulty)) {
	synctest.Test(t, func(t *testing.T) {
		mem := memdisk.New()
		fs := memdisk.NewFaulty(mem)
		j, _ := reopen(t, fs)
		write(t, j, 1, 3)
		require.NoError(t, j.WriteSnapshot(meta(j.Last()), writeState(j.Last())))
		write(t, j, 2, 4, 4, 1)
		synctest.Wait()
		require.Len(t, j.expectedFiles(), 4)
		test(t, j, mem, fs)
	})
}

func TestVerify_DetectsEveryFlippedBit(t *testing.T) {
	withPopulatedJournal(t, func(t *testing.T, j *Journal, mem *memdisk.Disk, _ *memdisk.Faulty) {
		contents := readFiles(t, mem)
		for _, f := range j.expectedFiles() {
			for at := 0; at < len(contents[f.name]); at += testsize.Choose(t, 23, 3) {
				flip := func(b []byte) []byte { b[at] ^= 1 << (at % 8); return b }
				require.NoError(t, mem.Corrupt(filepath.Join(testDir, f.name), flip))
				// Recovery discards stray bytes after the last batch, and the next batch may be written there.
				harmless := f.name != snapshotName && !f.sealed && int64(at) >= f.end
				require.Equal(t, !harmless, IsCorrupt(j.Verify(t.Context())), "%s, byte %d", f.name, at)
				require.NoError(t, mem.Corrupt(filepath.Join(testDir, f.name), flip))
			}
		}
		require.NoError(t, j.Verify(t.Context()))
	})
}

func TestVerify_ClassifiesReadErrors(t *testing.T) {
	withPopulatedJournal(t, func(t *testing.T, j *Journal, _ *memdisk.Disk, fs *memdisk.Faulty) {
		fs.Fail("journal scrub read", 1, syscall.EIO)
		require.NoError(t, j.Verify(t.Context()), "a second read must confirm the error")
		for errno, want := range map[syscall.Errno]bool{
			syscall.EIO: true, syscall.EBADMSG: true, syscall.EACCES: false, syscall.EMFILE: false, syscall.ENOMEM: false,
		} {
			fs.FailAlways("journal scrub read", errno)
			err := j.Verify(t.Context())
			require.ErrorIs(t, err, errno)
			require.Equal(t, want, IsCorrupt(err), errno)
		}
	})
}

func TestVerify_IgnoresConcurrentRemovals(t *testing.T) {
	for name, remove := range map[string]func(*testing.T, *Journal){
		"truncate": func(t *testing.T, j *Journal) {
			_, err := j.Truncate(5)
			require.NoError(t, err)
		},
		"trim": func(t *testing.T, j *Journal) {
			require.NoError(t, j.WriteSnapshot(meta(j.Last()), writeState(j.Last())))
			require.NoError(t, j.Trim(j.Last().Seq))
		},
	} {
		t.Run(name, func(t *testing.T) {
			withPopulatedJournal(t, func(t *testing.T, j *Journal, _ *memdisk.Disk, fs *memdisk.Faulty) {
				release, result := fs.Stall("journal scrub"), make(chan error)
				go func() { result <- j.Verify(t.Context()) }()
				synctest.Wait()
				remove(t, j)
				release()
				require.NoError(t, <-result)
			})
		})
	}
}

// Every file is corrupt, and the first Trim fails to delete anything.
func TestRotate_LetsTrimDeleteEverySegment(t *testing.T) {
	withPopulatedJournal(t, func(t *testing.T, j *Journal, mem *memdisk.Disk, fs *memdisk.Faulty) {
		for _, f := range j.expectedFiles() {
			require.NoError(t, mem.BreakSector(filepath.Join(testDir, f.name), 0))
		}
		_, err := j.Truncate(5)
		require.True(t, IsCorrupt(err), "%v", err)
		end, err := j.Rotate()
		require.NoError(t, err)
		last := j.Last()
		require.NoError(t, j.WriteSnapshot(meta(last), writeState(last)))
		require.True(t, IsCorrupt(j.Verify(t.Context())), "a snapshot alone repairs nothing")
		fs.Fail("journal trim", 1, syscall.EIO)
		require.Error(t, j.Trim(end+1))
		require.NoError(t, j.Trim(end+1))
		require.NoError(t, j.Verify(t.Context()))
		require.NoError(t, j.Close())
		j, _ = reopen(t, mem.PowerLoss(testRand(1)))
		require.Equal(t, last, j.Last())
	})
}

// A file system may be unable to delete a corrupt file. If that retained all later segments, the disk would fill up.
func TestTrim_ContinuesAfterUndeletableFile(t *testing.T) {
	withPopulatedJournal(t, func(t *testing.T, j *Journal, mem *memdisk.Disk, fs *memdisk.Faulty) {
		for range 3 {
			write(t, j, 2, 4, 4, 4)
			require.NoError(t, j.WriteSnapshot(meta(j.Last()), writeState(j.Last())))
			fs.Fail("journal trim", 1, syscall.EIO) // The oldest file is always the first one.
			require.ErrorIs(t, j.Trim(j.Last().Seq), syscall.EIO)
			synctest.Wait()
			require.Len(t, readFiles(t, mem), len(j.expectedFiles())+1)
		}
		last := j.Last()
		j, _ = reopen(t, mem.PowerLoss(testRand(1)))
		require.Equal(t, last, j.Last())
	})
}
