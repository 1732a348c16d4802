package operations

import (
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/proxysetup"
	"understudy.example/client/operations/setup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

func TestSetupProxy_InstallsConcurrently(t *testing.T) {
	withBucketSetupEnv(t, func(t *testing.T, _ *setupEnv, first, second *setupMachine, o setup.Options) {
		first.pairWith(second, o)
		machines := []proxyMachine{newProxyMachine(first), newProxyMachine(second)}

		var urls, outputs [2]string
		var errs [2]error
		var wg sync.WaitGroup
		for i, m := range machines {
			wg.Go(func() { urls[i], outputs[i], errs[i] = m.install(t.Context(), proxysetup.Options{}) })
		}
		wg.Wait()

		for i, m := range machines {
			require.NoError(t, errs[i])
			require.Contains(t, outputs[i], "each machine's URL has its own password")
			require.Regexp(t, "^(created the empty map shop|found map shop, keys: 0)\n", outputs[i])
			require.NotRegexp(t, "user|login|limit", outputs[i])
			m.requireVisit(urls[i], i+1)
		}
		require.NotEqual(t, urls[0], urls[1])

		// The survivor of a power loss can still rerun the installer.
		first.powerOff()
		machines[1].requireVisit(urls[1], 3)
		require.Equal(t, urls[1], machines[1].mustInstall(proxysetup.Options{}))
	})
}

func TestSetupProxy_AddsSuppliedPassword(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, small, one, _ proxyMachine) {
		supplied := proxysetup.Options{Password: `the/old@"Redis"#password`}
		shared := small.mustInstall(supplied)
		own := one.mustInstall(proxysetup.Options{})
		starts := one.starts

		require.Equal(t, shared, one.mustInstall(supplied))
		one.requireVisit(shared, 1)
		one.requireVisit(own, 2)

		before := one.snapshot()
		require.Equal(t, shared, one.mustInstall(supplied))
		require.Equal(t, shared, one.mustInstall(proxysetup.Options{}))
		require.Equal(t, before, one.snapshot())
		require.Equal(t, starts, one.starts)
	})
}

// A first installation is killed before each of its commands in turn, and so is a rerun.
func TestSetupProxy_ResumesAfterKill(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, _ proxyMachine) {
		killBefore := func(step int) (finished bool) {
			return one.killBefore(step, func() { _, _, _ = one.install(t.Context(), proxysetup.Options{}) })
		}

		for step := 1; !killBefore(step); step++ {
			url := one.mustInstall(proxysetup.Options{})
			killBefore(step)
			one.requireVisit(url, step)

			for _, unit := range []string{shopUnit, shopSocket} {
				require.NoError(t, one.processes[unit].Stop())
			}
			for _, dir := range []string{"etc/systemd", "etc/understudy-proxy", "var/lib/understudy-proxy"} {
				require.NoError(t, os.RemoveAll(filepath.Join(one.root, dir)))
			}
		}
	})
}

func TestSetupProxy_ChangesNothingDuringOutage(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, small, one, two proxyMachine) {
		controlNodes := func(verb string) {
			for _, m := range []proxyMachine{two, one} {
				_, err := m.Run(t.Context(), "systemctl", verb, "understudy-node.service")
				require.NoError(t, err)
			}
		}

		controlNodes("stop")
		one.requireInstallFails("nothing was changed")
		require.Len(t, small.status().Maps, 1)
		controlNodes("start")
		url := one.mustInstall(proxysetup.Options{})

		controlNodes("stop")
		one.requireInstallFails("nothing was changed")
		controlNodes("start")
		one.requireVisit(url, 1)

		time.Sleep(5 * time.Second) // The standby catches up.
		small.controlMonitor("stop")
		one.requireInstallFails("nothing was changed")
		two.requireInstallFails("nothing was changed")
		one.requireVisit(url, 2)
	})
}

func TestSetupProxy_FollowsSecretRotation(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, small, one, two proxyMachine) {
		const file = "etc/understudy/secret"
		distribute := func(secret string) {
			for _, m := range []proxyMachine{small, one, two} {
				m.write(file, secret)
			}
			time.Sleep(10 * time.Second)
		}
		timely := one.mustInstall(proxysetup.Options{})
		late := two.mustInstall(proxysetup.Options{})
		starts := one.starts

		secret := secure.GenerateSecret() + "\n"
		distribute(one.read(file) + secret)
		require.Equal(t, timely, one.mustInstall(proxysetup.Options{}))
		distribute(secret)
		one.requireVisit(timely, 1)
		require.Equal(t, starts, one.starts)

		require.Equal(t, late, two.mustInstall(proxysetup.Options{}))
		two.requireVisit(late, 2)
	})
}

func TestSetupProxy_RevokesReplacedMachine(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, small, _, two proxyMachine) {
		two.requireVisit(two.mustInstall(proxysetup.Options{}), 1)
		require.NoError(t, two.processes["understudy-node.service"].Stop())
		require.NoError(t, two.processes[shopUnit].Stop())

		replacement := newProxyMachine(two.env.add("two", "10.0.0.4"))
		time.Sleep(5 * time.Second)
		replacement.mustJoin(setup.Options{Replace: true, ConfirmStopped: true}, small.token())
		url := replacement.mustInstall(proxysetup.Options{})

		two.requireInstallFails("no longer the cluster's node two")
		replacement.requireVisit(url, 2)
	})
}

func TestSetupProxy_RecreatesOnlyItsOwnUser(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, _ proxyMachine) {
		const path = wire.PathUsers + "/shop.one"
		url := one.mustInstall(proxysetup.Options{})
		rerun := func(wantVisits int) {
			require.Equal(t, url, one.mustInstall(proxysetup.Options{}))
			one.requireVisit(url, wantVisits)
		}

		// A restored backup may lack the user, have another password for it, or lack the map.
		require.NoError(t, one.callMonitor(http.MethodDelete, path, nil))
		rerun(1)
		require.NoError(t, one.callMonitor(http.MethodPost, path+wire.PathPassword, wire.Login{}))
		require.NoError(t, one.callMonitor(http.MethodDelete, path+wire.PathPassword, nil))
		rerun(2)
		require.NoError(t, one.callMonitor(http.MethodDelete, wire.PathMaps+"/shop?yes=shop", nil))
		rerun(1)

		require.NoError(t, one.callMonitor(http.MethodPut, path+wire.PathGrants+"/default", wire.GrantRequest{Permission: protocol.PermRead}))
		rerun(2)
		require.NoError(t, os.Remove(filepath.Join(one.root, shopLogin)))
		one.requireInstallFails("other grants")
		one.requireVisit(url, 3)
	})
}

// The proxy was installed with a login file, which another host shares.
func TestSetupProxy_KeepsProxyWithLoginFile(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, two proxyMachine) {
		login, err := secure.ReadLoginFile(one.addApplication("shop"))
		require.NoError(t, err)
		login.Proxy = secure.LocalProxy{Port: 7379, Password: framework.ProxyPassword}
		url := one.mustInstall(proxysetup.Options{Login: login})
		two.mustInstall(proxysetup.Options{Login: login})
		starts := one.starts

		require.Equal(t, url, one.mustInstall(proxysetup.Options{}))
		require.Equal(t, starts, one.starts)
		require.Contains(t, one.read(shopLogin), "port=7379")
		one.requireVisit(url, 1)
		two.requireVisit(url, 2)

		require.NoError(t, one.callMonitor(http.MethodDelete, wire.PathUsers+"/shop", nil))
		require.Equal(t, url, one.mustInstall(proxysetup.Options{}))
		one.requireVisit(url, 3)
	})
}

// The other machine's proxy may use the map default, with a login file of that user.
func TestSetupProxy_AsksForMapOfExistingUser(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, _ proxyMachine) {
		one.addApplication("shop")
		require.NoError(t, one.callMonitor(http.MethodDelete, wire.PathMaps+"/shop?yes=shop", nil))

		one.requireInstallFails("name that map with --map")
		one.requireVisit(one.mustInstall(proxysetup.Options{Flags: map[string]string{"map": "shop"}}), 1)
	})
}

// The installer revokes the running proxy's deleted login, and then cannot save the URL.
func TestSetupProxy_KeepsNewLoginInRollback(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, _, one, _ proxyMachine) {
		url := one.mustInstall(proxysetup.Options{})
		saved := filepath.Join(one.root, filepath.Dir(shopLogin), "redis.env")
		require.NoError(t, os.Remove(filepath.Join(one.root, shopLogin)))
		require.NoError(t, os.Remove(saved))
		require.NoError(t, os.Mkdir(saved, 0o700))

		_, _, err := one.install(t.Context(), proxysetup.Options{})
		require.ErrorContains(t, err, "redis.env")
		require.FileExists(t, filepath.Join(one.root, shopLogin))
		one.requireVisit(url, 1)
	})
}
