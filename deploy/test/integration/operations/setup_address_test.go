package operations

import (
	"fmt"
	"net/http"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/host"
	"understudy.example/client/operations/setup"
	"understudy.example/pkg/testkit/testsize"
)

// withDiskAt returns a new machine at ip with a copy of s's files and no running processes.
func (s *setupMachine) withDiskAt(ip string) *setupMachine {
	next := s.env.add(s.name, ip)
	require.NoError(s.env.t, os.RemoveAll(next.root))
	require.NoError(s.env.t, os.CopyFS(next.root, os.DirFS(s.root)))
	require.NoError(s.env.t, os.Chmod(next.root+"/etc/understudy/secret", 0o600))
	return next
}

func TestJoin_MovesStandby(t *testing.T) {
	testsize.FullOnly(t)
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, _, two, token := s.threeMachines()
		clone := two.withDiskAt("10.0.0.62")
		clone.requireRejected(clone.join, setup.Options{}, token, "this machine is a clone")

		two.powerOff()
		lost := time.Now()
		two = two.withDiskAt("10.0.0.52")
		two.lifetime = host.Leased
		out := two.mustJoin(setup.Options{}, two.token())
		require.Contains(t, out, "warning: 10.0.0.52 was assigned dynamically")
		require.Contains(t, out, "waiting: the monitor admits two at 10.0.0.52:8080")
		require.GreaterOrEqual(t, time.Since(lost), time.Minute, "join must not confirm the move itself")
		small.requireHealthy()

		two.powerOff()
		lost = time.Now()
		two.withDiskAt("10.0.0.53").mustJoin(setup.Options{ConfirmStopped: true}, token)
		require.Less(t, time.Since(lost), time.Minute)
		small.requireHealthy()
	})
}

// The old addresses are either unresponsive or reused by machines that refuse connections.
func TestJoin_RenumbersOnlyWithConfirmation(t *testing.T) {
	testsize.FullOnly(t)
	for name, isReused := range map[string]bool{"unresponsive": false, "reused": true} {
		t.Run(name, func(t *testing.T) {
			withSetupEnv(t, func(t *testing.T, s *setupEnv) {
				small, one, two, _ := s.threeMachines()
				for _, m := range []*setupMachine{small, one, two} {
					m.powerOff()
					if isReused {
						s.net.Host(m.ip)
					}
				}
				small, one, two = small.withDiskAt("10.0.1.3"), one.withDiskAt("10.0.1.1"), two.withDiskAt("10.0.1.2")
				token := s.parseToken(small.mustInit(setup.Options{Listen: small.ip}, setup.Token{}))
				_, err := two.join(setup.Options{}, token)
				require.ErrorContains(t, err, "run understudy join --confirm-stopped")
				require.Contains(t, small.status().Maps[0].Failover.Reason.NextStep, "understudy join")
				out, err := two.join(setup.Options{}, token)
				require.Contains(t, fmt.Sprint(out, err), "understudy join --confirm-stopped", "a retry must not count as confirmation")

				confirmed := setup.Options{ConfirmStopped: true}
				require.Contains(t, two.mustJoin(confirmed, token), "If other nodes have moved too")
				require.Contains(t, one.mustJoin(confirmed, token), "one is in sync")
				two.mustJoin(setup.Options{}, token)
				small.requireHealthy()
			})
		})
	}
}

func TestJoin_MovesMachineWithWitness(t *testing.T) {
	testsize.FullOnly(t)
	withBucketSetupEnv(t, func(t *testing.T, s *setupEnv, one, two *setupMachine, o setup.Options) {
		token := one.pairWith(two, o)
		two.powerOff()
		time.Sleep(10 * time.Second)
		two = two.withDiskAt("10.0.0.52")
		two.requireRejected(two.join, setup.Options{}, token, "no longer has the address of its monitor")
		two.emptyMonitor()
		require.Contains(t, two.mustJoin(setup.Options{}, two.token()), witnessActiveMessage)
		two.requireServesAlone(one)
	})
}

func TestJoin_FailsImmediatelyIfRemoved(t *testing.T) {
	testsize.FullOnly(t)
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, _, _, token := s.threeMachines()
		spare := s.add("spare", "10.0.0.4")
		spare.mustJoin(setup.Options{}, token)
		require.NoError(t, small.callMonitor(http.MethodDelete, "/v1/nodes/spare", nil))
		for range 2 { // By the second attempt, the node is unregistered.
			start := time.Now()
			_, err := spare.join(setup.Options{}, token)
			require.ErrorContains(t, err, "run understudy leave")
			require.Less(t, time.Since(start), 3*time.Second)
			spare.controlNode("stop")
			time.Sleep(10 * time.Second)
		}
	})
}

func TestJoin_ReportsMTUIfHandshakeStalls(t *testing.T) {
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one := s.add("small", "10.0.0.3"), s.add("one", "10.0.0.1")
		token := s.parseToken(small.mustInit(setup.Options{}, setup.Token{}))
		ln, err := small.Listen(t.Context(), "10.0.0.3:9000")
		require.NoError(t, err)
		defer ln.Close()
		token.Monitors = []string{"10.0.0.3:9000"}
		one.requireRejected(one.join, setup.Options{}, token, "MTU")
		small.powerOff()
		one.requireRejected(one.join, setup.Options{}, token, "cannot reach the monitor")
	})
}

func TestInit_AdvertiseMovesMonitor(t *testing.T) {
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small := s.add("small", "10.0.0.3")
		small.mustInit(setup.Options{}, setup.Token{})
		out := small.mustInit(setup.Options{Advertise: "db.example"}, setup.Token{})
		require.Equal(t, []string{"db.example:8080"}, s.parseToken(out).Monitors)
		require.Contains(t, small.read("etc/understudy/monitor.env"), "MOVED_FROM=10.0.0.3:8080\n")
		small.mustInit(setup.Options{}, setup.Token{})
		require.Equal(t, []string{"db.example:8080"}, small.token().Monitors)

		s.net.Alias("db.example:8080", "10.0.0.3:8080")
		small.requireRejected(small.init, setup.Options{Advertise: small.ip}, setup.Token{}, "still running at db.example:8080")
		small.controlMonitor("stop")
		small.mustInit(setup.Options{Advertise: small.ip}, setup.Token{})
		require.Equal(t, []string{"10.0.0.3:8080"}, small.token().Monitors)
	})
}

func TestJoin_ChecksNewAdvertise(t *testing.T) {
	testsize.FullOnly(t)
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, _, two, token := s.threeMachines()
		two.requireRejected(two.join, setup.Options{Advertise: "10.0.0.99"}, token, "does not respond at 10.0.0.99:8080")
		s.net.Alias("two.example:8080", "10.0.0.2:8080")
		two.mustJoin(setup.Options{Advertise: "two.example"}, token)
		two.mustJoin(setup.Options{Advertise: two.ip}, token)
		small.requireHealthy()
	})
}

func TestJoin_RejectsCloneOfPartitionedNode(t *testing.T) {
	testsize.FullOnly(t)
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		small, one, two, token := s.threeMachines()
		s.net.CutBoth(two.ip, small.ip)
		s.net.CutBoth(two.ip, one.ip)
		time.Sleep(5 * time.Second)
		clone := two.withDiskAt("10.0.0.62")
		clone.requireRejected(clone.join, setup.Options{}, token, "this machine is a clone")
	})
}
