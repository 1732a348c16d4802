package operations

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	redigo "github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/proxysetup"
	"understudy.example/client/operations/setup"
)

func (m proxyMachine) leave() error {
	return setup.Leave(m.env.t.Context(), m, setup.Options{Force: true}, io.Discard)
}

// leave is killed before each of its commands in turn, on clones of a node's and of a monitor's machine.
func TestLeave_RetiresProxiesOfClone(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, small, one, _ proxyMachine) {
		for i, original := range []proxyMachine{one, small} {
			url := original.mustInstall(proxysetup.Options{})

			for step := 1; ; step++ {
				clone := original.cloneAt("10.0.0.61")
				finished := clone.killBefore(step, func() { _ = clone.leave() })
				require.NoError(t, clone.leave())

				require.NotContains(t, clone.snapshot(), shopUnit)
				require.NotContains(t, clone.snapshot(), shopSocket)
				require.Empty(t, clone.read(shopLogin))
				archived, _ := filepath.Glob(filepath.Join(clone.root, shopLogin+".left-*"))
				require.Len(t, archived, 1)
				if finished {
					clone.mustRemove()
					break
				}
			}
			original.requireVisit(url, i+1)
		}
	})
}

func TestLeave_KeepsProxiesOfOtherMachines(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, small, one, two proxyMachine) {
		url := two.mustInstall(proxysetup.Options{})
		require.NoError(t, two.leave())
		two.requireVisit(url, 1)

		// This machine has only changed its address.
		two.mustJoin(setup.Options{}, small.token())
		one.mustInstall(proxysetup.Options{})
		one.powerOff()
		time.Sleep(10 * time.Second)
		moved := one.cloneAt("10.0.0.61")
		require.Error(t, moved.leave())
		require.NoError(t, small.callMonitor(http.MethodDelete, "/v1/nodes/one", nil))
		require.NoError(t, moved.leave())
		require.Contains(t, moved.snapshot(), shopUnit)
		require.NotEmpty(t, moved.read(shopLogin))
	})
}

// bootProxy starts the proxy of a clone, which must reject its clients.
func (m proxyMachine) bootProxy() {
	for _, unit := range []string{shopSocket, shopUnit} {
		_, err := m.Run(m.env.t.Context(), "systemctl", "start", unit)
		require.NoError(m.env.t, err)
	}

	conn, err := redigo.Dial("tcp", m.proxyAddress(), redigo.DialContextFunc(m.Dial),
		redigo.DialPassword(strings.TrimSpace(m.read(shopPassword))))
	require.NoError(m.env.t, err)
	defer conn.Close()
	_, err = conn.Do("GET", "visits")
	require.ErrorContains(m.env.t, err, "works only on the machine of two")
}

// A lost machine is replaced with a snapshot of the other, whose cluster files were moved away.
func TestInstallProxy_ReplacesLoginOfAnotherNode(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, small, one, two proxyMachine) {
		one.mustInstall(proxysetup.Options{})
		url := two.mustInstall(proxysetup.Options{})
		one.powerOff()

		replacement := two.cloneAt("10.0.0.61")
		require.NoError(t, os.RemoveAll(replacement.root+"/etc/understudy"))
		require.NoError(t, os.RemoveAll(replacement.root+"/var/lib/understudy"))
		replacement.bootProxy()
		replacement.mustJoin(setup.Options{Name: "one", Replace: true}, small.token())

		require.Equal(t, url, replacement.mustInstall(proxysetup.Options{}))
		require.Contains(t, replacement.read(shopLogin), "shop.one")
		replacement.requireVisit(url, 1)
		two.requireVisit(url, 2)
	})
}

// A server is moved by copying it, and the copy boots while the original still runs.
func TestJoin_RestartsOnlyRejectingProxy(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, small, _, two proxyMachine) {
		url := two.mustInstall(proxysetup.Options{})
		early := two.cloneAt("10.0.0.61")
		early.bootProxy()
		two.powerOff()
		require.NoError(t, os.RemoveAll(early.root+"/var/lib/understudy"))
		require.NoError(t, os.CopyFS(early.root+"/var/lib/understudy", os.DirFS(two.root+"/var/lib/understudy")))

		join := func() string {
			var out strings.Builder
			require.NoError(t, setup.Join(t.Context(), early, setup.Options{ConfirmStopped: true}, small.token(), &out))
			return out.String()
		}
		require.Contains(t, join(), "restarted "+shopUnit)
		early.requireVisit(url, 1)
		require.NotContains(t, join(), "restarted")
	})
}

// The node has moved to another server, while the application has stayed and its proxy keeps serving.
func TestLeave_AsksBeforeStoppingProxyWithClients(t *testing.T) {
	for _, isConfirmed := range []bool{false, true} {
		t.Run(fmt.Sprint("confirmed=", isConfirmed), func(t *testing.T) {
			withProxyMachines(t, func(t *testing.T, small, _, two proxyMachine) {
				url := two.mustInstall(proxysetup.Options{})
				two.controlNode("stop")
				two.withDiskAt("10.0.0.61").mustJoin(setup.Options{ConfirmStopped: true}, small.token())
				two.requireVisit(url, 1)

				before := two.snapshot()
				require.ErrorContains(t, two.leave(), "proxy shop has clients")
				require.Equal(t, before, two.snapshot())

				o := setup.Options{MayStopProxy: func(name string) (bool, error) {
					require.Equal(t, "shop", name)
					return isConfirmed, nil
				}}
				require.NoError(t, setup.Leave(t.Context(), two, o, io.Discard))
				if isConfirmed {
					require.NotContains(t, two.snapshot(), shopUnit)
				} else {
					two.requireVisit(url, 2)
				}
			})
		})
	}
}

// The application that stays on the machine is stopped or idle, so nothing shows that its proxy is still needed.
func TestLeave_KeepsIdleProxyIfTold(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, small, _, two proxyMachine) {
		url := two.mustInstall(proxysetup.Options{})
		two.controlNode("stop")
		two.withDiskAt("10.0.0.61").mustJoin(setup.Options{ConfirmStopped: true}, small.token())

		require.NoError(t, setup.Leave(t.Context(), two, setup.Options{KeepProxies: true}, io.Discard))
		require.Contains(t, two.snapshot(), shopUnit)
		two.requireVisit(url, 1)
	})
}
