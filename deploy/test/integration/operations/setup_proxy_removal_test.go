package operations

import (
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/proxysetup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/sys/envfile"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/sys/systemd"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

func (m proxyMachine) remove() (output string, err error) {
	var out strings.Builder
	err = proxysetup.Remove(m.env.t.Context(), m, "shop", &out)
	return out.String(), err
}

// mustRemove asserts that no file or unit of the proxy remains.
func (m proxyMachine) mustRemove() (output string) {
	t := m.env.t
	t.Helper()
	output, err := m.remove()
	require.NoError(t, err)

	for name := range m.snapshot() {
		require.NotContains(t, name, "shop")
	}
	require.NoDirExists(t, filepath.Join(m.root, filepath.Dir(shopLogin)))
	return output
}

func (m proxyMachine) hasUser(name string) bool {
	var users wire.Users
	require.NoError(m.env.t, m.call(http.MethodGet, wire.PathUsers, nil, &users))
	return slices.ContainsFunc(users.Users, func(u wire.UserStatus) bool { return u.Name == name })
}

// The removal is killed before each of its commands in turn.
func TestRemoveProxy_ResumesAfterKill(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, small, one, two proxyMachine) {
		otherURL := two.mustInstall(proxysetup.Options{})

		for step := 1; ; step++ {
			one.requireVisit(one.mustInstall(proxysetup.Options{}), step)
			if one.killBefore(step, func() { _, _ = one.remove() }) {
				two.requireVisit(otherURL, step+1)
				break
			}

			require.NotContains(t, one.mustRemove(), "user remove")
			require.False(t, small.hasUser("shop.one"))
		}

		_, err := one.remove()
		require.ErrorContains(t, err, "Installed proxies: none")
	})
}

func TestRemoveProxy_DeletesOnlyItsOwnTranslation(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, _ proxyMachine) {
		one.mustInstall(proxysetup.Options{})
		for _, instance := range []proxyunit.Instance{"shop", "shop2"} {
			require.NoError(t, envfile.Prepare(systemd.Root(one.root), instance.ConfigFile("proxy.env"), envfile.Check{}, io.Discard))
		}

		_, err := one.remove()
		require.NoError(t, err)

		remaining, err := fs.Glob(os.DirFS(one.root+"/run/understudy-settings"+proxyunit.ConfigRoot), "*")
		require.NoError(t, err)
		require.Equal(t, []string{"shop2"}, remaining)
	})
}

func TestRemoveProxy_KeepsUserThatOthersMayNeed(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, small, one, two proxyMachine) {
		login, err := secure.ReadLoginFile(two.addApplication("shop"))
		require.NoError(t, err)
		login.Proxy = secure.LocalProxy{Port: 7379, Password: framework.ProxyPassword}
		two.mustInstall(proxysetup.Options{Login: login})
		require.Contains(t, two.mustRemove(), "understudy user remove shop ")
		require.True(t, small.hasUser("shop"))

		url := one.mustInstall(proxysetup.Options{})
		require.Contains(t, one.cloneAt("10.0.0.61").mustRemove(), "understudy user remove shop.one")
		one.requireVisit(url, 1)

		one.controlNode("stop")
		require.Contains(t, one.mustRemove(), "understudy user remove shop.one")
		require.True(t, small.hasUser("shop.one"))
	})
}

func TestRemoveProxy_FollowsNoLink(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, _ proxyMachine) {
		one.mustInstall(proxysetup.Options{})
		link := filepath.Join(one.root, filepath.Dir(shopPassword), "planted")
		require.NoError(t, os.Symlink(filepath.Join(one.root, "etc/understudy"), link))

		require.Contains(t, one.mustRemove(), "revoked user shop.one")
		require.NotEmpty(t, one.read("etc/understudy/secret"))
	})
}
