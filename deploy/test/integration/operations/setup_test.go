package operations

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/setup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

func TestSetup_IsIdempotent(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one, two, token := s.threeMachines()
		small.requireHealthy()
		require.Equal(t, "# the name\nUNDERSTUDY_NAME=two\nUNDERSTUDY_PRIORITY=50\nUNDERSTUDY_LISTEN=10.0.0.2:8080\n"+
			"UNDERSTUDY_MONITORS=10.0.0.3:8080\nUNDERSTUDY_SECRET_FILE=/etc/understudy/secret\n",
			two.read("etc/understudy/node.env"))
		require.Contains(t, small.snapshot(), "understudy-backup.timer")

		token.Nodes = []string{"10.0.0.1:8080", "10.0.0.2:8080"}
		require.Equal(t, token, s.parseToken(small.mustInit(setup.Options{}, setup.Token{})))
		require.Equal(t, "one may use 16.0 GiB of memory, and accepts up to 5.3 GiB of data. "+
			"To change that, run: understudy join --memory SIZE\none is in sync with map default\n", one.mustJoin(setup.Options{}, token))
		require.Equal(t, []int{2, 1}, []int{small.starts, one.starts}, "no unit should be restarted")
		require.Equal(t, token, small.token())
		small.powerOff()
		require.Equal(t, token, two.token())
	})
}

func TestSetup_KeepsClusterPort(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one := s.add("small", "10.0.0.3"), s.add("one", "10.0.0.1")
		token := s.parseToken(small.mustInit(setup.Options{Listen: ":7400"}, setup.Token{}))
		one.mustJoin(setup.Options{}, token)
		require.Equal(t, []string{"10.0.0.1:7400"}, one.token().Nodes)

		small.powerOff()
		next := s.add("next", "10.0.0.5")
		require.Contains(t, next.mustInit(setup.Options{}, one.token()), "the monitor is running at 10.0.0.5:7400")
	})
}

func TestSetup_ChangesMemory(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one, two, token := s.threeMachines()
		limited := setup.Options{Memory: 1 << 30}
		small.requireRejected(small.init, limited, setup.Token{}, "--memory applies to a node")

		// Only the first of these restarts the node.
		for _, o := range []setup.Options{limited, limited, {}} {
			require.Contains(t, two.mustJoin(o, token), "two may use 1.0 GiB of memory, and accepts up to 280.0 MiB of data")
			require.Equal(t, 2, two.starts)
		}

		// The other node is told how to match, unless the operator has chosen its size.
		require.Contains(t, one.mustJoin(setup.Options{}, token), "To match it, run: understudy join --memory 1GiB\n")
		for _, o := range []setup.Options{{Memory: 4 << 30}, {}} {
			require.NotContains(t, one.mustJoin(o, token), "To match it")
		}
	})
}

// The store fills, and the owner runs the command that the status prints.
func TestSetup_CuresFullMemory(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for code, megabytes := range map[diagnose.Code]int{diagnose.MemoryNearLimit: 47, diagnose.MemoryFull: 54} {
		t.Run(string(code), func(t *testing.T) {
			t.Parallel()
			withSetupEnv(t, func(t *testing.T, s *setupEnv) {
				small, one, two, _ := s.threeMachines()
				giveMemory := func(bytes int64) {
					for _, m := range []*setupMachine{two, one} {
						m.mustJoin(setup.Options{Memory: bytes}, m.token())
					}
					time.Sleep(3 * time.Second)
				}
				giveMemory(256 << 20)

				for i := range megabytes {
					err := one.call(http.MethodPut, fmt.Sprint("/v1/kv/page-", i), make([]byte, 1e6), nil)
					require.True(t, err == nil || problem.CodeOf(err) == problem.OutOfMemory, err)
				}
				time.Sleep(3 * time.Second)

				causes := diagnose.Check(small.status(), time.Now()).RootCauses()
				require.Len(t, causes, 1)
				require.Equal(t, code, causes[0].Code)
				require.Regexp(t, "more than 256.0 MiB .*: understudy join --memory SIZE$", causes[0].String())

				giveMemory(512 << 20)
				require.Empty(t, diagnose.Check(small.status(), time.Now()))
				require.NoError(t, one.call(http.MethodPut, "/v1/kv/another", make([]byte, 1e6), nil))
			})
		})
	}
}

func TestSetup_RollsBackOnFailure(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, m, none := s.add("small", "10.0.0.3"), s.add("one", "10.0.0.1"), setup.Options{}
		small.requireRejected(small.init, setup.Options{Listen: "10.0.0.9"}, setup.Token{}, "not an address of this machine: specify one of [10.0.0.3]")
		small.commandHook = failOnce("start understudy-backup.timer")
		small.requireRejected(small.init, none, setup.Token{}, "failed to start. Last log lines:\nthe end of the log")
		small.mustInit(setup.Options{Listen: ":9000"}, setup.Token{})
		token := s.parseToken(small.mustInit(setup.Options{Listen: ":8080"}, setup.Token{}))

		wrong := token
		wrong.Secret = []string{secure.GenerateSecret()}
		m.requireRejected(m.join, none, wrong, "the token does not match the monitor at 10.0.0.3:8080")
		s.net.Filter(small.ip, true)
		m.requireRejected(m.join, none, token, "cannot reach the monitor at 10.0.0.3:8080")
		s.net.Filter(small.ip, false)
		s.net.Filter(m.ip, true)
		m.requireRejected(m.join, none, token, "cannot reach this machine at 10.0.0.1:8080: open TCP port 8080")
		s.net.Filter(m.ip, false)
		ln, err := m.Listen(t.Context(), "10.0.0.1:8080")
		require.NoError(t, err)
		m.requireRejected(m.join, none, token, "in use by another process")
		require.NoError(t, ln.Close())
		m.requireRejected(m.join, setup.Options{Async: true}, token, "first join a node without --async")
		m.commandHook = failOnce("start understudy-node.service")
		m.requireRejected(m.join, none, token, "failed to start")
		require.Empty(t, small.status().Nodes)

		m.mustJoin(none, token)
		_, err = m.join(none, wrong)
		require.ErrorContains(t, err, "the token is for a different cluster")
		duplicate := s.add("one", "10.0.0.2")
		duplicate.requireRejected(duplicate.join, setup.Options{Replace: true}, token, "in use by the node at 10.0.0.1:8080, which is running")
		duplicate.requireRejected(duplicate.init, none, token, "the cluster's monitor is not lost")
		duplicate.name = "two"
		s.net.Filter(m.ip, true)
		duplicate.requireRejected(duplicate.join, none, token, "cannot reach the node one at 10.0.0.1:8080")
		s.net.Filter(m.ip, false)

		// Only the other node cannot reach the new one. This surfaces after registration, which must be rolled back.
		duplicate.commandHook = func(command string) error {
			if command == "enable understudy-node.service" {
				s.net.Filter(duplicate.ip, true)
			}
			return nil
		}
		duplicate.requireRejected(duplicate.join, none, token, "one at 10.0.0.1:8080 cannot reach two at 10.0.0.2:8080")
		require.Len(t, small.status().Nodes, 1)
		duplicate.commandHook = nil
		s.net.Filter(duplicate.ip, false)
		duplicate.mustJoin(none, token)
	})
}

// failOnce returns a hook that fails the given systemctl command once.
func failOnce(command string) func(string) error {
	return func(cmdline string) error {
		if cmdline != command {
			return nil
		}
		command = ""
		return errors.New("injected failure")
	}
}

// retryWithKills runs command repeatedly, killing it before each successive subprocess, until it completes. A panic
// simulates the kill, so nothing is rolled back.
func (s *setupMachine) retryWithKills(command func() string) string {
	for steps, out := 0, ""; ; steps++ {
		remaining := steps
		s.commandHook = func(string) error {
			remaining--
			if remaining < 0 {
				panic("killed")
			}
			return nil
		}
		func() {
			defer func() { _ = recover() }()
			out = command()
		}()
		if remaining >= 0 {
			return out
		}
	}
}

func TestSetup_ResumesAfterKill(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one := s.add("small", "10.0.0.3"), s.add("one", "10.0.0.1")
		token := s.parseToken(small.retryWithKills(func() string { return small.mustInit(setup.Options{}, setup.Token{}) }))
		require.Contains(t, one.retryWithKills(func() string { return one.mustJoin(setup.Options{}, token) }), "one is in sync")
	})
}

func TestJoin_ReplacesNode(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one, two, token := s.threeMachines()
		one.powerOff()
		lost := time.Now()
		time.Sleep(2 * time.Second)
		next := s.add("one", "10.0.0.4")
		next.requireRejected(next.join, setup.Options{}, token, "add --replace")
		require.Contains(t, next.mustJoin(setup.Options{Replace: true}, token), "one is in sync")
		require.GreaterOrEqual(t, time.Since(lost), time.Minute)
		next.mustJoin(setup.Options{Replace: true}, token)
		small.requireHealthy()

		next.powerOff()
		time.Sleep(2 * time.Second)
		two.powerOff()
		time.Sleep(2 * time.Second)
		last := s.add("two", "10.0.0.2")
		last.requireRejected(last.join, setup.Options{Replace: true}, token, "last in-sync replica of map default")
		out := last.mustJoin(setup.Options{Replace: true, ConfirmStopped: true}, token)
		require.Contains(t, out, "two is registered, but cannot sync")
		require.Contains(t, out, "understudy backup restore BACKUP --force")
		require.False(t, small.status().Maps[0].Serving, "join must not force a lossy failover")
	})
}

func TestInit_ReplacesMonitor(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for name, tt := range map[string]struct {
		ip        string
		nodeToken bool // use a node's token instead of init's
		rebuilds  bool // init rebuilds the registry, rather than the first join
	}{
		"old address, old token": {"10.0.0.3", false, true},
		"new address, new token": {"10.0.0.4", true, true},
		"new address, old token": {"10.0.0.4", false, false},
	} {
		t.Run(name, func(t *testing.T) {
			withSetupEnv(t, func(t *testing.T, s *setupEnv) {
				small, one, two, token := s.threeMachines()
				require.NoError(t, small.call(http.MethodPatch, wire.PathConfig, map[string]int{"min_replicas": 2}, nil))
				time.Sleep(time.Second)
				small.powerOff()
				if tt.nodeToken {
					token = two.token()
				}
				next := s.add("next", tt.ip)
				out := next.mustInit(setup.Options{}, token)
				require.Contains(t, out, "alerts are not restored")
				require.Equal(t, tt.rebuilds, strings.Contains(out, "no acknowledged writes were lost"))
				if tt.nodeToken {
					require.Regexp(t, `(?s)understudy config set min-replicas=2\n.*in this order: two, one\n`, out)
				}
				next.mustInit(setup.Options{}, token)
				out += two.mustJoin(setup.Options{}, s.parseToken(out)) + "\n"
				one.mustJoin(setup.Options{}, next.token())
				require.Contains(t, out, "min-replicas=1")
				require.Contains(t, one.read("etc/understudy/node.env"), "MONITORS="+tt.ip+":8080\n")
				next.requireHealthy()
			})
		})
	}
}

func TestInit_RebuildRequiresAllNodes(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one, two, _ := s.threeMachines()
		token, next := two.token(), s.add("next", "10.0.0.4")
		s.net.CutBoth(small.ip, next.ip)
		next.requireRejected(next.init, setup.Options{}, token, "the cluster's monitor is not lost: it responded through 10.0.0.1:8080")
		small.powerOff()
		one.powerOff()
		out, err := next.init(setup.Options{}, token)
		require.Equal(t, problem.WouldLoseData, problem.CodeOf(err))
		require.ErrorContains(t, err, "one is known to two but has sent no heartbeat")
		time.Sleep(2 * time.Second)
		empty := s.add("empty", "10.0.0.5")
		empty.requireRejected(empty.join, setup.Options{}, s.parseToken(out), "run this command there first")
		require.Zero(t, next.status().Maps[0].Epoch)
	})
}

func TestJoin_WithThreeMonitors(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		secret := secure.GenerateSecret()
		for i := 1; i <= 3; i++ {
			m := s.add(fmt.Sprint("host", i), fmt.Sprint("10.0.0.", i))
			m.write("etc/understudy/secret", secret)
			m.write("etc/understudy/monitor.env", fmt.Sprintf("UNDERSTUDY_NAME=m%d\nUNDERSTUDY_LISTEN=%s:8080\n"+
				"UNDERSTUDY_SECRET_FILE=/etc/understudy/secret\nUNDERSTUDY_PEERS=m1=10.0.0.1:8080,m2=10.0.0.2:8080,m3=10.0.0.3:8080\n", i, m.ip))
			_, err := m.Run(t.Context(), "systemctl", "start", "understudy-monitor.service")
			require.NoError(t, err)
		}
		time.Sleep(3 * time.Second)
		token := s.servers[0].token()
		require.Len(t, token.Monitors, 3)
		s.servers[1].mustJoin(setup.Options{}, token)
		require.Contains(t, s.servers[1].read("etc/understudy/node.env"), "LISTEN=10.0.0.2:8081\n")
		s.servers[0].powerOff()
		time.Sleep(5 * time.Second)
		require.Contains(t, s.add("far", "10.8.0.1").mustJoin(setup.Options{Async: true}, token), "far is an asynchronous standby")
	})
}

func TestSetup_WithoutSystemd(t *testing.T) {
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one := s.add("small", "10.0.0.3"), s.add("one", "10.0.0.1")
		for _, m := range s.servers {
			require.NoError(t, os.RemoveAll(filepath.Join(m.root, "run/systemd")))
			m.commandHook = func(string) error { panic("there is no systemctl") }
		}
		out := small.mustInit(setup.Options{}, setup.Token{})
		require.Contains(t, out, "exec understudy-monitor --data /var/lib/understudy/monitor")
		small.processes["monitor"] = framework.StartProcess(small.daemon("monitor"))
		require.Contains(t, one.mustJoin(setup.Options{}, s.parseToken(out)), ". /etc/understudy/node.env; exec understudy-node")
	})
}

// purge stops the daemons and deletes their settings, as apt purge does.
func (s *setupMachine) purge() {
	s.controlNode("stop")
	s.controlMonitor("stop")
	s.write("etc/understudy/node.env", "")
	s.write("etc/understudy/monitor.env", "")
}

func TestInit_ReportsRevivalAfterPurge(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, _, _, _ := s.threeMachines()
		small.purge()

		out := small.mustInit(setup.Options{}, setup.Token{})
		require.Contains(t, out, "The earlier cluster was revived")
		require.Contains(t, out, "To start afresh")
		require.NotContains(t, out, "new address")
		small.requireHealthy()

		require.NotContains(t, small.mustInit(setup.Options{}, setup.Token{}), "earlier cluster")
	})
}

func TestSetup_RevivesMonitorWithFormerFlags(t *testing.T) {
	t.Parallel()
	framework.SkipInShortSuite(t)

	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		options := setup.Options{Name: "small", Listen: ":7400"}
		m := s.add("small", "10.0.0.3")
		m.mustInit(options, setup.Token{})
		m.purge()
		m.mustInit(options, setup.Token{})
	})
}
