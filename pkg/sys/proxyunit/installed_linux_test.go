package proxyunit

import (
	"os"
	"path/filepath"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

func TestInstalled_HasNoAddressIfDropInIsUnreadable(t *testing.T) {
	// Without capabilities, root obeys file modes too. The thread stays locked, so it ends with the test.
	runtime.LockOSThread()
	var none [2]unix.CapUserData
	require.NoError(t, unix.Capset(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &none[0]))

	dir := filepath.Dir(listenFile)
	for _, name := range []string{dir + "/override.conf", dir} {
		r := rootWith(t, listenFile, "ListenStream=127.0.0.1:1")
		write(t, r, dir+"/override.conf", "ListenStream=\nListenStream=127.0.0.1:2")
		require.NoError(t, os.Chmod(r.Path(name), 0))

		installed := Installed(r)
		require.NoError(t, os.Chmod(r.Path(name), 0o700))
		require.Equal(t, map[Instance]Proxy{"shop": {}}, installed, name)
	}
}
