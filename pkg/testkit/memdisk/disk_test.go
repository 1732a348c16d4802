package memdisk_test

import (
	"math/rand/v2"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

// contentsAfterPowerLoss returns the set of contents that the file has after many simulated power losses.
func contentsAfterPowerLoss(m *memdisk.Disk, name string) map[string]bool {
	seen := map[string]bool{}
	for seed := range uint64(200) {
		b, err := disk.ReadFile(m.PowerLoss(rand.New(rand.NewPCG(seed, 1))), "read", name)
		if err != nil {
			b = []byte("missing")
		}
		seen[string(b)] = true
	}
	return seen
}

func TestPowerLoss_KeepsSyncedData(t *testing.T) {
	m := memdisk.New()
	f, err := m.OpenFile("make", "/f", os.O_CREATE|os.O_RDWR, 0o600)
	require.NoError(t, err)
	_, err = f.Write([]byte("old"))
	require.NoError(t, err)
	require.NoError(t, f.Sync("sync"))
	require.NoError(t, m.SyncDir("sync", "/"))
	_, err = f.WriteAt([]byte("new"), 0)
	require.NoError(t, err)
	require.Equal(t, map[string]bool{"old": true, "new": true}, contentsAfterPowerLoss(m, "/f"))
	_, err = f.WriteAt([]byte("x"), 0)
	require.ErrorIs(t, err, memdisk.ErrPowerOff)
	require.True(t, m.Off())
}

func TestPowerLoss_DropsSectorsIndependently(t *testing.T) {
	m := memdisk.New()
	f, err := m.OpenFile("make", "/f", os.O_CREATE|os.O_RDWR, 0o600)
	require.NoError(t, err)
	_, err = f.Write(make([]byte, 2048))
	require.NoError(t, err)
	require.NoError(t, f.Sync("sync"))
	require.NoError(t, m.SyncDir("sync", "/"))
	page := make([]byte, 2048)
	for i := range page {
		page[i] = 'x'
	}
	_, err = f.WriteAt(page, 0)
	require.NoError(t, err)
	require.Len(t, contentsAfterPowerLoss(m, "/f"), 16, "each of four sectors is old or new")
}

func TestPowerLoss_MayUndoUnsyncedRename(t *testing.T) {
	m := memdisk.New()
	write := func(name, text string) {
		f, err := m.OpenFile("make", name, os.O_CREATE|os.O_RDWR|os.O_TRUNC, 0o600)
		require.NoError(t, err)
		_, err = f.Write([]byte(text))
		require.NoError(t, err)
		require.NoError(t, f.Sync("sync"))
		require.NoError(t, f.Close())
	}
	write("/a", "first")
	require.NoError(t, m.SyncDir("sync", "/"))
	write("/b", "second")
	require.NoError(t, m.Rename("mv", "/b", "/a"))
	killed := m.Kill()
	got, err := disk.ReadFile(killed, "read", "/a")
	require.NoError(t, err)
	require.Equal(t, "second", string(got), "a process crash loses no writes")
	require.Equal(t, map[string]bool{"first": true, "second": true}, contentsAfterPowerLoss(killed, "/a"))
}

func TestSyncDir_AffectsOnlyItsDirectory(t *testing.T) {
	m := memdisk.New()
	require.NoError(t, disk.MakeDir(m, "mkdir", "/a"))
	require.NoError(t, disk.MakeDir(m, "mkdir", "/b"))
	f, err := m.OpenFile("make", "/a/f", os.O_CREATE|os.O_RDWR, 0o600)
	require.NoError(t, err)
	require.NoError(t, f.Sync("sync"))
	require.NoError(t, m.SyncDir("sync", "/b"))
	require.True(t, contentsAfterPowerLoss(m, "/a/f")["missing"])
}

func TestWriteFile_IsAtomicAtEveryStep(t *testing.T) {
	for n := 0; ; n++ {
		m := memdisk.New()
		require.NoError(t, disk.WriteFile(m, "write", "/f", []byte("old")))
		m.StopAfter(n)
		err := disk.WriteFile(m, "write", "/f", []byte("new"))
		for text := range contentsAfterPowerLoss(m, "/f") {
			if err == nil {
				require.Equal(t, "new", text)
			}
			require.Contains(t, []string{"old", "new"}, text, "after %d steps", n)
		}
		if err == nil {
			require.Greater(t, n, 3)
			return
		}
		require.ErrorIs(t, err, memdisk.ErrPowerOff)
	}
}

func TestCapacity_IsEnforcedAndReclaimed(t *testing.T) {
	m := memdisk.New()
	m.SetCapacity(10)
	require.NoError(t, disk.WriteFile(m, "write", "/a", make([]byte, 8)))
	err := disk.WriteFile(m, "write", "/b", make([]byte, 8))
	require.ErrorIs(t, err, syscall.ENOSPC)
	require.True(t, disk.IsFull(err))
	require.EqualValues(t, 8, m.Used())
	require.NoError(t, m.Remove("remove", "/a"))
	require.NoError(t, disk.WriteFile(m, "write", "/b", make([]byte, 8)))
	require.EqualValues(t, 8, m.PowerLoss(rand.New(rand.NewPCG(1, 1))).Used())
}

func TestFullDisk_RejectsNewEntries(t *testing.T) {
	m := memdisk.New()
	require.NoError(t, disk.WriteFile(m, "write", "/a", make([]byte, 8)))
	m.SetCapacity(8)
	_, err := m.OpenFile("make", "/b", os.O_CREATE|os.O_RDWR, 0o600)
	require.True(t, disk.IsFull(err))
	require.True(t, disk.IsFull(m.Mkdir("make", "/d", 0o700)))
	_, err = m.OpenFile("open", "/a", os.O_CREATE|os.O_RDWR, 0o600)
	require.NoError(t, err)
}

func TestCopyOnWrite_NeedsSpaceForOverwrites(t *testing.T) {
	m := memdisk.New()
	m.CopyOnWrite()
	f, err := m.OpenFile("make", "/f", os.O_CREATE|os.O_RDWR, 0o600)
	require.NoError(t, err)
	_, err = f.Write(make([]byte, 8<<10))
	require.NoError(t, err)
	require.EqualValues(t, 8<<10, m.Used())
	m.SetCapacity(9 << 10)
	_, err = f.WriteAt(make([]byte, 1<<10), 0)
	require.NoError(t, err)
	require.EqualValues(t, 8<<10, m.Used(), "the old bytes are free again")
	n, err := f.WriteAt([]byte("x"+string(make([]byte, 2<<10))), 0)
	require.True(t, disk.IsFull(err), "an overwrite needs free space")
	require.Equal(t, 1<<10, n, "the write is partial")

	require.NoError(t, f.Truncate(5<<10))
	require.EqualValues(t, 5<<10, m.Used())
	require.NoError(t, f.Truncate(8<<10))
	require.EqualValues(t, 5<<10, m.Used(), "the end is a hole")
	require.NoError(t, f.Sync("sync"))
	require.NoError(t, m.SyncDir("sync", "/"))
	after := m.PowerLoss(rand.New(rand.NewPCG(1, 1)))
	require.EqualValues(t, 5<<10, after.Used())
	require.NoError(t, after.Remove("remove", "/f"))
	require.Zero(t, after.Used())
}

func TestKill_ReleasesLocks(t *testing.T) {
	m := memdisk.New()
	_, err := m.Lock("lock", "/l")
	require.NoError(t, err)
	l, err := m.Kill().Lock("lock", "/l")
	require.NoError(t, err)
	require.NoError(t, l.Close())
	_, err = m.Stat("stat", "/")
	require.ErrorIs(t, err, memdisk.ErrPowerOff)
}

func TestFaulty_FailsOnlySelectedCall(t *testing.T) {
	f := memdisk.NewFaulty(memdisk.New())
	file, err := f.OpenFile("open", "/f", os.O_CREATE|os.O_RDWR, 0o600)
	require.NoError(t, err)
	f.Fail("sync", 2, syscall.EIO)
	require.NoError(t, file.Datasync("sync"))
	require.NoError(t, file.Datasync("other"))
	require.ErrorIs(t, file.Datasync("sync"), syscall.EIO)
	require.NoError(t, file.Datasync("sync"))
	require.Equal(t, 3, f.Calls("sync"))

	f.FailAlways("open write", syscall.ENOSPC)
	for range 3 {
		_, err = file.Write([]byte("x"))
		require.ErrorIs(t, err, syscall.ENOSPC)
	}
	f.Heal("open write")
	_, err = file.Write([]byte("x"))
	require.NoError(t, err)
}

func TestFaulty_StallsUntilReleased(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := memdisk.NewFaulty(memdisk.New())
		file, err := f.OpenFile("open", "/f", os.O_CREATE|os.O_RDWR, 0o600)
		require.NoError(t, err)
		release := f.Stall("sync")
		start, took := time.Now(), time.Duration(0)
		go func() {
			if err := file.Datasync("sync"); err == nil {
				took = time.Since(start)
			}
		}()
		time.Sleep(30 * time.Second)
		release()
		synctest.Wait()
		require.Equal(t, 30*time.Second, took)
	})
}

func TestCopy_IsIndependent(t *testing.T) {
	m := memdisk.New()
	m.CopyOnWrite()
	require.NoError(t, disk.MakeDir(m, "make", "/d"))
	require.NoError(t, disk.WriteFile(m, "write", "/d/f", []byte("old")))
	_, err := m.Lock("lock", "/d/lock")
	require.NoError(t, err)
	c := m.Copy()
	require.Equal(t, m.Used(), c.Used())
	require.NoError(t, disk.WriteFile(m, "write", "/d/f", []byte("new")))
	require.NoError(t, disk.WriteFile(c, "write", "/d/g", []byte("more")))
	_, err = c.Lock("lock", "/d/lock")
	require.NoError(t, err, "another process uses the copy")
	require.Equal(t, map[string]bool{"old": true}, contentsAfterPowerLoss(c, "/d/f"), "the copy is durable")
	require.Equal(t, map[string]bool{"missing": true}, contentsAfterPowerLoss(m, "/d/g"))
}
