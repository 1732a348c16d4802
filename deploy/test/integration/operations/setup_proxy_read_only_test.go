package operations

import (
	"net/http"
	"testing"

	redigo "github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/proxysetup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// PROXY_DOWN prints proxy --install NAME also for a proxy that was installed with --login.
func TestSetupProxy_KeepsProxyReadOnly(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, _ proxyMachine) {
		login, err := secure.ReadLoginFile(one.addApplication("shop"))
		require.NoError(t, err)
		login.Proxy = secure.LocalProxy{Port: 7379, Password: framework.ProxyPassword}
		newReadOnlyPassword := func() (password string) {
			require.NoError(t, one.callMonitor(http.MethodDelete, wire.PathUsers+"/shop", nil))
			user := wire.NewUser{Name: "shop", Permission: protocol.PermRead, Map: "shop"}
			password, user.PasswordHash = access.NewPassword("shop")
			require.NoError(t, one.callMonitor(http.MethodPost, wire.PathUsers, user))
			return password
		}
		set := func(url string) error {
			conn, err := redigo.DialURL(url, redigo.DialContextFunc(one.Dial))
			require.NoError(t, err)
			defer conn.Close()
			_, err = conn.Do("SET", "k", "v")
			return err
		}

		login.Password = newReadOnlyPassword()
		require.Error(t, set(one.mustInstall(proxysetup.Options{Login: login})))

		newReadOnlyPassword() // This machine is forgotten.
		_, _, err = one.install(t.Context(), proxysetup.Options{})
		require.ErrorContains(t, err, "would give it write access")
	})
}
