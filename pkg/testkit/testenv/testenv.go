// Package testenv shields tests, and the programs that they start, from the settings of the host.
//
// The package is for tests. It may import the rest of pkg, except the library.
package testenv

import (
	"cmp"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"understudy.example/pkg/testkit/testsize"
)

// Reset removes the variables that configure Understudy's programs, exempts loopback addresses from proxies, and sets
// the locale and the umask to their defaults. A package whose tests read the environment or start programs calls it
// from TestMain.
//
// The variables that configure tests have the same prefix, so keep must list those that the package uses, other than
// [testsize.Variable]. Proxies stay configured because the go command may need them to download modules.
func Reset(keep ...string) {
	// Unsetenv and Setenv fail only for invalid names.
	for _, entry := range os.Environ() {
		name, _, _ := strings.Cut(entry, "=")
		isSetting := strings.HasPrefix(name, "UNDERSTUDY_") || strings.HasPrefix(name, "AWS_")
		if isSetting && name != testsize.Variable && !slices.Contains(keep, name) {
			_ = os.Unsetenv(name)
		}
	}

	// curl honors "*" only as the whole value.
	if exempt := cmp.Or(os.Getenv("no_proxy"), os.Getenv("NO_PROXY")); exempt != "*" {
		setNoProxy("localhost,127.0.0.1,::1," + exempt)
	}

	_ = os.Setenv("LC_ALL", "C")
	syscall.Umask(0o022)
}

// DisableProxies exempts every address from proxies, for tests that have networks of their own. Call it after building
// the programs under test.
func DisableProxies() { setNoProxy("*") }

// SocketDir returns a temporary directory for Unix sockets. Their paths are limited to about 100 bytes, which
// t.TempDir can exceed because it depends on TMPDIR and on the test's name.
func SocketDir(t testing.TB) string {
	t.Helper()
	dir, err := os.MkdirTemp("/tmp", "sockets") //nolint:usetesting // see above
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() { _ = os.RemoveAll(dir) }) // A leftover affects no other test.
	return dir
}

func setNoProxy(hosts string) {
	_ = os.Setenv("no_proxy", hosts)
	_ = os.Setenv("NO_PROXY", hosts)
}
