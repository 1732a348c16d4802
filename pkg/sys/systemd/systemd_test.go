package systemd

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func rootWith(t *testing.T, name, text string) Root {
	t.Helper()
	r := Root(t.TempDir())
	require.NoError(t, os.MkdirAll(filepath.Dir(r.Path(name)), 0o755))
	require.NoError(t, os.WriteFile(r.Path(name), []byte(text), 0o644))
	return r
}

func TestIsRunningAs_MatchesOnlySystemUnit(t *testing.T) {
	for groups, want := range map[string]bool{
		"0::/system.slice/a.service\n":                            true,
		"2:cpu:/\n1:name=systemd:/system.slice/a.service\n0::/\n": true,
		"0::/lxc.payload.web/system.slice/a.service\n":            true,
		"0::/\n":                                 false,
		"0::/system.slice/docker-12ab.scope\n":   false,
		"0::/system.slice/a.service/container\n": false,
		"0::/user.slice/user-1000.slice/user@1000.service/app.slice/a.service\n": false,
	} {
		require.Equal(t, want, rootWith(t, "/proc/self/cgroup", groups).IsRunningAs("a.service"), groups)
	}
	require.False(t, Root(t.TempDir()).IsRunningAs("a.service"))
}

func TestIsEnabled_NeedsLinkFromAnotherUnit(t *testing.T) {
	for name, want := range map[string]bool{
		"/etc/systemd/system/multi-user.target.wants/a.service":     true,
		"/etc/systemd/system/shop.service.requires/a.service":       true,
		"/usr/lib/systemd/system/multi-user.target.wants/a.service": true,
		"/usr/lib/systemd/system/a.service":                         false,
		"/etc/systemd/system/multi-user.target.wants/b.service":     false,
	} {
		require.Equal(t, want, rootWith(t, name, "").IsEnabled("a.service"), name)
	}
}

func TestBootID_HasFormatOfSystemd(t *testing.T) {
	require.Equal(t, "12ab34cd", rootWith(t, "/proc/sys/kernel/random/boot_id", "12ab-34cd\n").BootID())
	require.Empty(t, Root(t.TempDir()).BootID())
}
