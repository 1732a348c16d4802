package operations

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	redigo "github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/proxysetup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/transport/secure"
)

func (m proxyMachine) rotate(password string) (redisURL string, err error) {
	return proxysetup.RotatePassword(m.env.t.Context(), m, "shop", proxysetup.NewPasswords{Local: password}, io.Discard)
}

func (m proxyMachine) mustRotate(password string) (redisURL string) {
	t := m.env.t
	t.Helper()
	redisURL, err := m.rotate(password)
	require.NoError(t, err)

	saved, err := proxysetup.URL(m, "shop")
	require.NoError(t, err)
	require.Equal(t, redisURL, saved)
	return redisURL
}

func (m proxyMachine) finishRotation() error {
	return proxysetup.FinishRotation(m.env.t.Context(), m, "shop", io.Discard)
}

func (m proxyMachine) requireWrongPassword(redisURL string) {
	m.env.t.Helper()
	_, err := redigo.DialURL(redisURL, redigo.DialContextFunc(m.Dial))
	require.ErrorContains(m.env.t, err, "WRONGPASS")
}

func TestRotateProxy_AcceptsBothPasswordsUntilFinished(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, two proxyMachine) {
		old := one.mustInstall(proxysetup.Options{})
		starts := one.starts

		url := one.mustRotate("")
		one.requireVisit(url, 1)
		one.requireVisit(old, 2)

		before := one.snapshot()
		require.Equal(t, url, one.mustRotate(""))
		require.Equal(t, url, one.mustInstall(proxysetup.Options{}))
		_, err := one.rotate("yet-another-password")
		require.ErrorContains(t, err, "in progress")
		require.Equal(t, before, one.snapshot())

		for range 2 {
			require.NoError(t, one.finishRotation())
			one.requireWrongPassword(old)
		}
		one.requireVisit(url, 3)
		require.Equal(t, starts, one.starts)

		const supplied = `the/new@"shared"#password`
		two.mustInstall(proxysetup.Options{})
		require.Equal(t, one.mustRotate(supplied), two.mustRotate(supplied))
	})
}

// The first run is killed after it has added the password, but before it has saved the URL.
func TestRotateProxy_ResumesAfterKill(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, _ proxyMachine) {
		old := one.mustInstall(proxysetup.Options{})
		require.False(t, one.killBefore(2, func() { _, _ = one.rotate("") }))
		passwords := strings.Fields(one.read(shopPassword))
		require.Len(t, passwords, 2)

		require.ErrorContains(t, one.finishRotation(), "lacks the latest password")
		one.requireVisit(old, 1)

		url := one.mustRotate("")
		require.Contains(t, url, passwords[1])
		require.False(t, one.killBefore(2, func() { _ = one.finishRotation() }))
		require.NoError(t, one.finishRotation())
		one.requireVisit(url, 2)
		require.Equal(t, passwords[1]+"\n", one.read(shopPassword))
	})
}

func TestRotateProxy_ChangesNothingOnFailure(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, _ proxyMachine) {
		one.mustInstall(proxysetup.Options{})
		before := one.snapshot()

		_, err := proxysetup.RotatePassword(t.Context(), one, "../shop", proxysetup.NewPasswords{}, io.Discard)
		require.ErrorContains(t, err, "Installed proxies: shop")

		ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()
		_, err = proxysetup.RotatePassword(ctx, one, "shop", proxysetup.NewPasswords{}, io.Discard)
		require.ErrorContains(t, err, "has not reloaded")
		require.Equal(t, before, one.snapshot())

		// A compromised proxy replaces its file with a link to one of root's.
		file := filepath.Join(one.root, shopPassword)
		require.NoError(t, os.Chmod(filepath.Dir(file), 0o777))
		require.NoError(t, os.Remove(file))
		require.NoError(t, os.Symlink(filepath.Join(one.root, "etc/understudy/secret"), file))
		before = one.snapshot()

		_, err = one.rotate("")
		require.ErrorContains(t, err, "symbolic link")
		require.ErrorContains(t, one.finishRotation(), "symbolic link")
		require.Equal(t, before, one.snapshot())
	})
}

func TestRotateProxy_FollowsLoginFile(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, two proxyMachine) {
		login, err := secure.ReadLoginFile(one.addApplication("shop"))
		require.NoError(t, err)
		login.Proxy = secure.LocalProxy{Port: 7379, Password: framework.ProxyPassword}
		old := one.mustInstall(proxysetup.Options{Login: login})
		two.mustInstall(proxysetup.Options{Login: login})

		login.Proxy.Password = "the-new-shared-password"
		for i, m := range []proxyMachine{one, two} {
			url := m.mustInstall(proxysetup.Options{Login: login})
			require.Contains(t, url, login.Proxy.Password)
			m.requireVisit(old, 2*i+1)

			require.NoError(t, m.finishRotation())
			m.requireVisit(url, 2*i+2)
			m.requireWrongPassword(old)
		}
	})
}
