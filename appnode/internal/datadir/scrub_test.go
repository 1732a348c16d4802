package datadir

import (
	"crypto/rand"
	"path/filepath"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

// newPopulatedDisk returns a disk with a closed data directory, "/data", that contains every metadata file and two
// maps.
func newPopulatedDisk(t *testing.T) *memdisk.Disk {
	mem := memdisk.New()
	d, err := Open(mem, "/data", rand.Reader, "")
	require.NoError(t, err)
	for _, err := range []error{
		d.SetMap(0, "default"), d.SetMap(1, "orders"), d.SetAcceptedEpoch(0, 3), d.SetMonitors([]string{"m1:1"}),
		d.SetUsers(protocol.Users{Version: 1}), d.SetFeatureLevel(1), d.SetMemoryLimits(MemoryLimits{}),
		d.Close(),
	} {
		require.NoError(t, err)
	}
	return mem
}

func TestScrub_RewritesEachFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mem := newPopulatedDisk(t)
		d, err := Open(mem, "/data", rand.Reader, "")
		require.NoError(t, err)
		require.NoError(t, d.SetAcceptedEpoch(0, 4))
		for _, name := range scrubbedNames {
			path := filepath.Join("/data", name)
			want, err := disk.ReadFile(mem, "test", path)
			require.NoError(t, err)
			require.NoError(t, mem.Corrupt(path, func(b []byte) []byte { return append(b, 'x') }))
			corruptions := 0
			require.NoError(t, d.Scrub(t.Context(), func(error) { corruptions++ }))
			require.Equal(t, 1, corruptions, name)
			got, err := disk.ReadFile(mem, "test", path)
			require.NoError(t, err)
			require.Equal(t, want, got, name)
		}
	})
}

// The maps are usable again after a transient error, unless accepted.json was replaced without their epochs.
func TestOpen_RetriesUnreadableEpochs(t *testing.T) {
	for _, replaced := range []bool{false, true} {
		mem := newPopulatedDisk(t)
		path := filepath.Join("/data", acceptedName)
		content, err := disk.ReadFile(mem, "test", path)
		require.NoError(t, err)
		require.NoError(t, mem.BreakSector(path, 0))
		d, err := Open(mem, "/data", rand.Reader, "")
		require.NoError(t, err)
		_, failed := d.FailureReason(0)
		require.True(t, failed)
		if replaced {
			require.NoError(t, d.Quarantine(1, "test", 1))
		} else {
			require.NoError(t, disk.WriteFile(mem, "test", path, content))
		}
		d, err = Open(mem.Kill(), "/data", rand.Reader, "")
		require.NoError(t, err)
		_, failed = d.FailureReason(0)
		require.Equal(t, replaced, failed)
	}
}

func TestGenerationStore_ReplacesUnreadableFile(t *testing.T) {
	mem := newPopulatedDisk(t)
	fsys := memdisk.NewFaulty(mem)
	d, err := Open(fsys, "/data", rand.Reader, "")
	require.NoError(t, err)
	generations, err := d.OpenGenerations()
	require.NoError(t, err)
	for range 2 { // Create both files.
		require.NoError(t, generations.Set(protocol.Generation{Count: 1}))
	}
	require.NoError(t, mem.BreakSector(filepath.Join("/data", generations.next), 0))
	fsys.FailAlways(generationOp+" write", syscall.EIO) // The kernel must read a block to overwrite part of it.
	require.NoError(t, generations.Set(protocol.Generation{Count: 2}))
}
