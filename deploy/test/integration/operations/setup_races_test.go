package operations

import (
	"net/http"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/setup"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// These tests change the cluster while init or join is running.

func (s *setupMachine) controlNode(verb string) {
	_, err := s.Run(s.env.t.Context(), "systemctl", verb, "understudy-node.service")
	require.NoError(s.env.t, err)
}

// onEnable arranges for do to be called when a command has passed its checks and is about to start unit.
func (s *setupMachine) onEnable(unit string, do func()) {
	s.commandHook = func(command string) error {
		if command == "enable "+unit {
			do()
		}
		return nil
	}
}

// The rebuild is rejected because the nodes have restarted. That objection disappears once the old monitor responds to
// them.
func TestInit_AbortsRebuildIfMonitorReturns(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one, two, _ := s.threeMachines()
		token, next := two.token(), s.add("next", "10.0.0.4")
		s.net.Freeze(small.ip)
		one.controlNode("stop")
		two.controlNode("restart")
		one.controlNode("start")
		time.Sleep(time.Second)
		next.onEnable("understudy-backup.timer", func() {
			time.AfterFunc(8*time.Second, func() { s.net.Unfreeze(small.ip) })
		})
		next.requireRejected(next.init, setup.Options{}, token, "the cluster's monitor is not lost")
		require.Equal(t, []string{"10.0.0.3:8080"}, one.token().Monitors)
	})
}

func TestJoin_ReplacingInSyncNodeRequiresConfirmation(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one, _, token := s.threeMachines()
		require.NoError(t, small.call(http.MethodPatch, wire.PathConfig, map[string]bool{"paused": true}, nil))
		one.powerOff()
		time.Sleep(2 * time.Second)
		next := s.add("one", "10.0.0.4")
		next.requireRejected(next.join, setup.Options{Replace: true}, token, "add --confirm-stopped")
		require.Zero(t, next.starts)
		require.Contains(t, next.mustJoin(setup.Options{Replace: true, ConfirmStopped: true}, token), "understudy config set paused=false")
	})
}

func TestJoin_AbortsIfReplacedNodeReturns(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one := s.add("small", "10.0.0.3"), s.add("one", "10.0.0.1")
		token := s.parseToken(small.mustInit(setup.Options{}, setup.Token{}))
		one.mustJoin(setup.Options{}, token)
		s.net.Freeze(one.ip)
		time.Sleep(2 * time.Second)
		next := s.add("one", "10.0.0.4")
		next.onEnable("understudy-node.service", func() {
			s.net.Unfreeze(one.ip)
			time.Sleep(2 * time.Second)
		})
		next.requireRejected(next.join, setup.Options{Replace: true, ConfirmStopped: true}, token, "10.0.0.1:8080")
		require.True(t, small.status().Maps[0].Serving)
	})
}

func TestInit_MovesMonitorOnlyIfOriginalIsOff(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, _, _, _ := s.threeMachines()
		clone := s.add("clone", "10.0.0.4")
		require.NoError(t, os.RemoveAll(clone.root))
		require.NoError(t, os.CopyFS(clone.root, os.DirFS(small.root)))
		require.NoError(t, os.Chmod(clone.root+"/etc/understudy/secret", 0o600))
		clone.requireRejected(clone.init, setup.Options{Listen: clone.ip}, setup.Token{}, "may be a clone")
		small.powerOff()
		clone.mustInit(setup.Options{Listen: clone.ip}, setup.Token{})
		time.Sleep(5 * time.Second)
		clone.requireHealthy()
	})
}

// init fails after the monitor has persisted its new address. The monitor must still start at the old one.
func TestInit_UndoesRecordedMove(t *testing.T) {
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		m := s.add("small", "10.0.0.3")
		m.mustInit(setup.Options{}, setup.Token{})
		m.enabled["understudy-backup.timer"] = false
		fail := failOnce("enable understudy-backup.timer")
		m.commandHook = func(command string) error {
			time.Sleep(2 * time.Second)
			return fail(command)
		}
		_, err := m.init(setup.Options{Listen: ":9000"}, setup.Token{})
		require.ErrorContains(t, err, "injected failure")
		time.Sleep(2 * time.Second)
		require.Equal(t, "10.0.0.3:8080", m.status().Monitors[0].Address)
	})
}
