package operations

import (
	"io"
	"net/http"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/proxysetup"
	"understudy.example/client/operations/setup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// The owner of a staging clone responds to the proxy's rejection by removing it and installing it again.
func TestSetupProxy_OnCloneKeepsUserOfOriginal(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, _ proxyMachine) {
		url := one.mustInstall(proxysetup.Options{})
		one.requireVisit(url, 1)

		clone := one.cloneAt("10.0.0.61")
		clone.mustRemove()
		_, _, err := clone.install(t.Context(), proxysetup.Options{})
		require.ErrorContains(t, err, "On a clone, run understudy leave")

		time.Sleep(10 * time.Second)
		one.requireVisit(url, 2)
	})
}

// readdressed is a running machine that has lost the address on which its node listens.
type readdressed struct{ proxyMachine }

func (readdressed) Networks() ([]netip.Prefix, error) {
	return []netip.Prefix{netip.MustParsePrefix("10.0.0.61/24")}, nil
}

// The node keeps sending heartbeats after DHCP has changed the machine's address.
func TestLeave_KeepsProxiesAfterAddressChange(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, _, two proxyMachine) {
		two.mustInstall(proxysetup.Options{})

		var out strings.Builder
		err := setup.Leave(t.Context(), readdressed{two}, setup.Options{Force: true}, &out)
		require.NotEmpty(t, two.read(shopLogin), "%v\n%s", err, &out)
	})
}

func (m proxyMachine) sharedLogin() *secure.LoginFile {
	login, err := secure.ReadLoginFile(m.addApplication("shop"))
	require.NoError(m.env.t, err)
	login.Proxy = secure.LocalProxy{Port: 7379, Password: framework.ProxyPassword}
	return login
}

// The unchanged login file is installed again between steps 2 and 3, as configuration management does.
func TestRotateProxy_SurvivesOldLoginFile(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, _ proxyMachine) {
		login := one.sharedLogin()
		one.mustInstall(proxysetup.Options{Login: login})
		url := one.mustRotate("")

		require.Equal(t, url, one.mustInstall(proxysetup.Options{Login: login}))
		require.NoError(t, one.finishRotation())
		one.requireVisit(url, 1)
	})
}

// The same happens with a name, if the original command line had --local-password-file.
func TestRotateProxy_SurvivesOriginalCommand(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, _ proxyMachine) {
		original := proxysetup.Options{Password: framework.ProxyPassword}
		one.mustInstall(original)
		url := one.mustRotate("the-new-shared-password")

		require.Equal(t, url, one.mustInstall(original))
		require.NoError(t, one.finishRotation())
		one.requireVisit(url, 1)
	})
}

// redis cli dials the address in this URL, which only containers may be able to resolve.
func TestProxyURL_HasLocalAddress(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, _ proxyMachine) {
		one.mustInstall(proxysetup.Options{Flags: map[string]string{"expose-as": "host.docker.internal:7379"}})
		url, err := proxysetup.URL(one, "shop")
		require.NoError(t, err)
		require.Contains(t, url, one.proxyAddress())
	})
}

// The proxy's map is not named after it, and only the deleted files recorded that.
func TestRemoveProxy_NamesMap(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, small, one, _ proxyMachine) {
		login := one.sharedLogin()
		login.Map = "default"
		require.NoError(t, small.callMonitor(http.MethodDelete, wire.PathUsers+"/shop", nil))
		var user wire.UserResponse
		request := wire.UserRequest{Name: "shop", Permission: protocol.PermWrite, Map: login.Map}
		require.NoError(t, small.call(http.MethodPost, wire.PathUsers, request, &user))
		login.Password = user.Password
		one.requireVisit(one.mustInstall(proxysetup.Options{Login: login}), 1)

		var out strings.Builder
		require.NoError(t, proxysetup.Remove(t.Context(), one, "shop", &out))
		require.Contains(t, out.String(), "--map default")
	})
}

// The documented cron job reads the proxy's redis.env, and stops pinging once that is deleted.
func TestRemoveProxy_WarnsOfDeadManSwitch(t *testing.T) {
	for checked, wantsWarning := range map[string]bool{"shop": true, "shop2": false} {
		t.Run(checked, func(t *testing.T) {
			withProxyMachines(t, func(t *testing.T, _, one, _ proxyMachine) {
				one.mustInstall(proxysetup.Options{})
				one.write("etc/cron.d/understudy", "* * * * * root (. /etc/understudy-proxy/"+checked+"/redis.env && understudy health)\n")

				var out strings.Builder
				require.NoError(t, proxysetup.Remove(t.Context(), one, "shop", &out))
				require.Equal(t, wantsWarning, strings.Contains(out.String(), "dead man's switch"), out.String())
			})
		})
	}
}

// systemctl shows the name of the units.
func TestRemoveProxy_AcceptsNameOfUnits(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, small, one, _ proxyMachine) {
		one.mustInstall(proxysetup.Options{}) // It serves the readiness check of the other.
		o := proxysetup.Options{
			Name: "shop.example.com", Listen: []string{"127.0.0.1:7400"}, CheckFlags: func(_, _ []string) error { return nil },
		}
		one.write("var/lib/understudy-proxy/"+string(proxyunit.InstanceFor(o.Name))+"/local-password", framework.ProxyPassword)
		_, err := proxysetup.Install(t.Context(), one, o, io.Discard)
		require.NoError(t, err)

		require.ErrorContains(t, proxysetup.Remove(t.Context(), one, "typo", io.Discard), o.Name)

		var out strings.Builder
		require.NoError(t, proxysetup.Remove(t.Context(), one, string(proxyunit.InstanceFor(o.Name)), &out))
		require.False(t, small.hasUser("shop.example.com.one"), "%v\n%s", err, &out)
	})
}
