package invalidation

import (
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// newForeignSegment returns another program's segment, and skips the test on a host without shared memory.
func newForeignSegment(t *testing.T, size int) int {
	if _, err := (SystemV{}).Machine(); err != nil {
		t.Skip(err)
	}
	id, err := unix.SysvShmGet(unix.IPC_PRIVATE, size, unix.IPC_CREAT|0o600)
	if err != nil {
		t.Skip(err)
	}
	t.Cleanup(func() { _, _ = unix.SysvShmCtl(id, unix.IPC_RMID, nil) })
	return id
}

func TestSystemV_SegmentLastsUntilLastDetach(t *testing.T) {
	newForeignSegment(t, 1)
	writer, err := SystemV{}.Create()
	require.NoError(t, err)
	reader, err := SystemV{}.Attach(writer.ID)
	require.NoError(t, err)

	writer.Words[tableWords-1].Store(7)
	writer.Detach()
	require.EqualValues(t, 7, reader.Words[tableWords-1].Load())

	reader.Detach()
	_, err = SystemV{}.Attach(writer.ID)
	require.Error(t, err)
}

func TestSystemV_NeverAttachesOtherSize(t *testing.T) {
	for _, size := range []int{TableBytes - 1, TableBytes + 1} {
		id := newForeignSegment(t, size)
		_, err := SystemV{}.Attach(id)
		require.ErrorIs(t, err, ErrForeignSegment)

		var status unix.SysvShmDesc
		_, err = unix.SysvShmCtl(id, unix.IPC_STAT, &status)
		require.NoError(t, err)
		require.Zero(t, status.Atime)
	}
}
