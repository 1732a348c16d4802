package operations

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/setup"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// leave has the same signature as init and join, so that it can be passed to [setupMachine.requireRejected].
func (s *setupMachine) leave(o setup.Options, _ setup.Token) (string, error) {
	ctx, cancel := context.WithTimeout(s.env.t.Context(), setup.DefaultTimeout)
	defer cancel()
	var out strings.Builder
	err := setup.Leave(ctx, s, o, &out)
	s.env.t.Logf("%s# leave: %v\n%s", s.name, err, &out)
	return out.String(), err
}

// mustLeave asserts that leave succeeds, leaves no unit behind, and archives the secret at the path it prints.
func (s *setupMachine) mustLeave(o setup.Options) string {
	t := s.env.t
	t.Helper()
	out, err := s.leave(o, setup.Token{})
	require.NoError(t, err)
	for name := range s.snapshot() {
		require.Regexp(t, `left-|\.conf$`, name)
	}
	_, rest, _ := strings.Cut(out, "/etc/understudy/secret is now ")
	archived, _, _ := strings.Cut(rest, "\n")
	require.NotEmpty(t, s.read(archived))
	return out
}

func TestLeave_PrimaryLeavesAndRejoins(t *testing.T) {
	testsize.FullOnly(t)
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one, two, token := s.threeMachines()
		none, force := setup.Options{}, setup.Options{Force: true}
		small.requireRejected(small.leave, force, token, "the cluster's only monitor")
		one.requireRejected(one.leave, none, token, "add --force")
		require.Equal(t, "one", small.status().Maps[0].Primary)
		require.NoError(t, small.callMonitor(http.MethodPost, "/v1/maps", map[string]string{"name": "blog"}))
		uuid := regexp.MustCompile(`"uuid": "\w+"`).FindString(one.read("var/lib/understudy/node/identity.json"))
		require.NotEmpty(t, uuid)

		out := one.mustLeave(force)
		require.Contains(t, out, "two is now the primary of map default")
		require.Contains(t, out, "two is now the primary of map blog")
		require.NotContains(t, out, "one is now the primary")
		_, rest, _ := strings.Cut(out, "data is now in ")
		require.Contains(t, one.read(strings.Fields(rest)[0]+"/identity.json"), uuid)
		two.requireRejected(two.leave, force, token, "the only in-sync replica")
		one.mustJoin(none, token)
		one.requireHealthy()

		// A node that was already removed remotely does not need --force.
		require.NoError(t, small.callMonitor(http.MethodDelete, "/v1/nodes/one?force=true", nil))
		one.mustLeave(none)
		out, err := one.leave(none, token)
		require.NoError(t, err)
		require.Contains(t, out, "does not belong to a cluster")
		one.mustInit(none, setup.Token{})
		one.mustLeave(none) // No node depends on this monitor.

		small.powerOff()
		two.requireRejected(two.leave, force, token, "Nothing was changed")
	})
}

func TestLeave_NeedsNoForceIfStandbyRemains(t *testing.T) {
	testsize.FullOnly(t)
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, _, two, token := s.threeMachines()
		require.NoError(t, small.callMonitor(http.MethodPatch, "/v1/config", map[string]int{"replication_factor": 2}))
		none, third := setup.Options{}, s.add("third", "10.0.0.4")
		for _, o := range []setup.Options{{Async: true}, {Async: true}, none} {
			third.mustJoin(o, token)
			third.mustLeave(none)
		}
		third.mustJoin(none, token)
		two.mustLeave(none)
		require.Equal(t, []string{"one", "third"}, small.status().Maps[0].InSync)
	})
}

func TestLeave_CloneKeepsOriginal(t *testing.T) {
	testsize.FullOnly(t)
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one, two, token := s.threeMachines()
		force := setup.Options{Force: true}
		one.withDiskAt("10.0.0.61").mustLeave(force)
		edited := two.withDiskAt("10.0.0.62")
		edited.write("etc/understudy/node.env", strings.ReplaceAll(two.read("etc/understudy/node.env"), two.ip, edited.ip))
		edited.mustLeave(force)
		small.withDiskAt("10.0.0.63").mustLeave(force)
		small.requireHealthy()

		// While the original is down, a clone is indistinguishable from a moved machine.
		two.powerOff()
		time.Sleep(5 * time.Second)
		moved := two.withDiskAt("10.0.0.64")
		moved.requireRejected(moved.leave, force, token, "understudy node remove two")
		require.NoError(t, small.callMonitor(http.MethodDelete, "/v1/nodes/two", nil))
		moved.mustLeave(force)
	})
}

func TestLeave_CloneKeepsOriginalMonitor(t *testing.T) {
	testsize.FullOnly(t)
	withBucketSetupEnv(t, func(t *testing.T, _ *setupEnv, one, two *setupMachine, o setup.Options) {
		one.pairWith(two, o)
		two.withDiskAt("10.0.0.62").mustLeave(setup.Options{Force: true})
		require.Len(t, one.status().MonitorProcesses(), 2)
		two.requireServesAlone(one)
	})
}

func TestLeave_WithoutSecret(t *testing.T) {
	testsize.FullOnly(t)
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one, two := s.add("small", "10.0.0.3"), s.add("one", "10.0.0.1"), s.add("two", "10.0.0.2")
		small.write("etc/understudy/monitor.env", "UNDERSTUDY_LISTEN=10.0.0.3:8080\n")
		small.controlMonitor("start")
		for _, m := range []*setupMachine{one, two} {
			m.write("etc/understudy/node.env",
				fmt.Sprintf("UNDERSTUDY_NAME=%s\nUNDERSTUDY_LISTEN=%s:8080\nUNDERSTUDY_MONITORS=10.0.0.3:8080\n", m.name, m.ip))
			m.controlNode("start")
			time.Sleep(3 * time.Second)
		}
		out, err := one.leave(setup.Options{Force: true}, setup.Token{})
		require.NoError(t, err)
		require.Contains(t, out, "two is now the primary")
	})
}

func TestLeave_ResumesAfterInterruption(t *testing.T) {
	testsize.FullOnly(t)
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, _, two, token := s.threeMachines()
		// A directory at the destination makes renaming node.env fail, after the data and the secret have been moved.
		var obstacle string
		two.commandHook = func(string) error {
			if name := two.read("etc/understudy/leaving"); name != "" {
				obstacle = "etc/understudy/node.env." + name
				two.write(obstacle+"/x", "")
			}
			return nil
		}
		_, err := two.leave(setup.Options{Force: true}, token)
		require.ErrorContains(t, err, "rename")
		two.commandHook = nil
		two.requireRejected(two.join, setup.Options{}, token, "rerun understudy leave")
		require.NoError(t, os.RemoveAll(filepath.Join(two.root, obstacle)))
		small.powerOff()
		require.Contains(t, two.mustLeave(setup.Options{}), "the node's data is now in")
	})
}

// leave waits two seconds for a leader, and changes nothing if none appears.
func TestLeave_WaitsForLeader(t *testing.T) {
	testsize.FullOnly(t)
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, _, two, token := s.threeMachines()
		force := setup.Options{Force: true}
		small.controlMonitor("stop")

		start := time.Now()
		two.requireRejected(two.leave, force, token, "leaving requires a monitor leader")
		require.InDelta(t, 2.1, time.Since(start).Seconds(), 0.1)

		var restart sync.WaitGroup
		defer restart.Wait()
		restart.Go(func() {
			time.Sleep(time.Second)
			small.controlMonitor("start")
		})
		two.mustLeave(force)
	})
}

func TestLeave_RemovesLeader(t *testing.T) {
	testsize.FullOnly(t)
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one, _, token := s.threeMachines()
		var added []*setupMachine
		for _, i := range []int{4, 5} {
			name, ip := fmt.Sprint("m", i), fmt.Sprint("10.0.0.", i)
			m := s.add(name, ip)
			m.write("etc/understudy/secret", small.read("etc/understudy/secret"))
			m.write("etc/understudy/monitor.env", fmt.Sprintf("UNDERSTUDY_NAME=%s\nUNDERSTUDY_LISTEN=%s:8080\n"+
				"UNDERSTUDY_PEERS=m1=10.0.0.3:8080,%[1]s=%[2]s:8080\nUNDERSTUDY_SECRET_FILE=/etc/understudy/secret\n", name, ip))
			m.controlMonitor("start")
			time.Sleep(time.Second)
			require.NoError(t, small.callMonitor(http.MethodPost, wire.PathMonitors, wire.MonitorRequest{Name: name, Address: ip + ":8080"}))
			added = append(added, m)
		}
		added[1].controlMonitor("stop")
		time.Sleep(3 * time.Second)
		small.requireRejected(small.leave, setup.Options{}, token, "no quorum without m1")
		added[1].controlMonitor("start")
		time.Sleep(3 * time.Second)

		require.Contains(t, small.mustLeave(setup.Options{}), "removed monitor m1")
		require.Len(t, added[0].status().Monitors, 2)
		time.Sleep(time.Second)
		one.requireHealthy()

		// This monitor was removed remotely, and its configuration lists only m1.
		require.NoError(t, added[0].callMonitor(http.MethodDelete, wire.PathMonitors+"/m5", nil))
		time.Sleep(3 * time.Second)
		added[1].mustLeave(setup.Options{})
	})
}

func TestLeave_WithWitness(t *testing.T) {
	withBucketSetupEnv(t, func(t *testing.T, _ *setupEnv, one, two *setupMachine, o setup.Options) {
		token, force := one.pairWith(two, o), setup.Options{Force: true}
		one.requireRejected(one.leave, setup.Options{}, token, "add --force")
		one.commandHook = func(command string) error {
			if command == "stop "+monitorUnit {
				_ = one.processes[monitorUnit].Stop()
				return errors.New("interrupted")
			}
			return nil
		}
		_, err := one.leave(force, token)
		require.ErrorContains(t, err, "interrupted")
		one.commandHook = nil
		one.mustLeave(force)
		require.Len(t, two.status().MonitorProcesses(), 1)
		two.requireRejected(two.leave, force, token, "the cluster's only monitor")

		require.Contains(t, one.mustJoin(setup.Options{}, two.token()), witnessActiveMessage)
		two.mustLeave(force)
		require.Contains(t, two.mustJoin(setup.Options{}, one.token()), witnessActiveMessage)
		two.requireServesAlone(one)
	})
}

func TestRemoveNode_ConcurrentRemovalsKeepOneStandby(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 3, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		standbys, codes := c.Standbys(), make([]problem.Code, 2)
		var wg sync.WaitGroup
		for i, name := range standbys {
			wg.Go(func() { codes[i] = c.Admin.RemoveNode(name).Code() })
		}
		wg.Wait()
		require.ElementsMatch(t, []problem.Code{"", problem.WouldLoseData}, codes)
		for _, name := range standbys {
			require.Empty(t, c.Admin.RemoveNode(name+"?force=true").Code())
		}
	})
}

// A systemd drop-in can give the node a data directory that leave does not know about.
func TestLeave_RejectsUnknownDataDirectory(t *testing.T) {
	testsize.FullOnly(t)
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		_, one, _, token := s.threeMachines()
		dir := filepath.Join(one.Root(), "var/lib/understudy/node")
		require.NoError(t, os.Rename(dir, dir+"-elsewhere"))
		one.requireRejected(one.leave, setup.Options{Force: true}, token, "its data is not in")
	})
}
