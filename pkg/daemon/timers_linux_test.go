package daemon

import (
	"runtime"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

func TestSetTimerSlack(t *testing.T) {
	slack := func() time.Duration {
		ns, err := unix.PrctlRetInt(unix.PR_GET_TIMERSLACK, 0, 0, 0, 0)
		require.NoError(t, err)
		return time.Duration(ns)
	}
	before := slack()
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	SetTimerSlack(2 * before)
	require.Equal(t, before, slack(), "with one processor")

	runtime.GOMAXPROCS(2)
	defer SetTimerSlack(before)
	SetTimerSlack(2 * before)
	if _, _, errno := syscall.AllThreadsSyscall(unix.SYS_GETPID, 0, 0, 0); errno == syscall.ENOTSUP {
		require.Equal(t, before, slack(), "with cgo")
	} else {
		require.Equal(t, 2*before, slack())
	}
}
