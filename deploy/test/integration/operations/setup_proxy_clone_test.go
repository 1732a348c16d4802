package operations

import (
	"io"
	"net/http"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/setup"
)

func (m proxyMachine) leave() error {
	return setup.Leave(m.env.t.Context(), m, setup.Options{Force: true}, io.Discard)
}

// leave is killed before each of its commands in turn, on clones of a node's and of a monitor's machine.
func TestLeave_RetiresProxiesOfClone(t *testing.T) {
	withProxyMachines(t, func(t *testing.T, small, one, _ proxyMachine) {
		for i, original := range []proxyMachine{one, small} {
			url := original.mustInstall(setup.ProxyOptions{})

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
		url := two.mustInstall(setup.ProxyOptions{})
		require.NoError(t, two.leave())
		two.requireVisit(url, 1)

		// This machine has only changed its address.
		two.mustJoin(setup.Options{}, small.token())
		one.mustInstall(setup.ProxyOptions{})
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
