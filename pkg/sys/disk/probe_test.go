package disk_test

import (
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
)

func TestOnlyAFaultOfTheDiskCountsAsItsFailure(t *testing.T) {
	for _, op := range []string{"disk probe", "disk probe write"} {
		files := memdisk.NewFaulty(memdisk.New())
		p := disk.NewProbe(files, "/probe")
		after := func(err error) error {
			if err != nil {
				files.Fail(op, 1, err)
			}
			require.ErrorIs(t, p.Write([]byte("x"), func() error { return nil }), err)
			return p.Failure()
		}
		for _, other := range []error{syscall.ENOSPC, syscall.EDQUOT, syscall.EMFILE, syscall.ENFILE, disk.ErrGone} {
			require.NoError(t, after(other))
			for _, fault := range []error{syscall.EROFS, syscall.EIO, syscall.EACCES} {
				require.ErrorIs(t, after(fault), fault)
				require.ErrorIs(t, after(other), fault, "only a good probe clears it")
				require.NoError(t, after(nil))
			}
		}
	}
}
