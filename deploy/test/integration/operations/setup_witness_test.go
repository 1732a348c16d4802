package operations

import (
	"context"
	"crypto/x509"
	"errors"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/setup"
	"understudy.example/deploy/test/integration/framework"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// These tests use init and join to set up two machines and a witness bucket.

const (
	setupStoreHost       = "example.com" // Matches httptest's certificate.
	setupBucketURL       = "https://" + setupStoreHost + "/" + fakebucket.Bucket + "/shop"
	setupKeyFile         = "etc/understudy/bucket-key"
	monitorUnit          = "understudy-monitor.service"
	witnessActiveMessage = "the tiebreaker is active and lists m1 and m2: the cluster tolerates the loss of either machine\n"
)

// setupStore is the object store at setupBucketURL.
type setupStore struct {
	*fakebucket.Store
	roots *x509.CertPool
}

// withBucketSetupEnv runs scenario with an object store and two empty machines. o holds the options for init.
func withBucketSetupEnv(t *testing.T, scenario func(t *testing.T, s *setupEnv, one, two *setupMachine, o setup.Options)) {
	t.Helper()
	testsize.FullOnly(t)
	t.Parallel()
	withSetupEnv(t, func(t *testing.T, s *setupEnv) {
		s.store = &setupStore{Store: fakebucket.New(), roots: x509.NewCertPool()}
		ln, err := s.net.Host(setupStoreHost).Listen(t.Context(), setupStoreHost+":443")
		require.NoError(t, err)
		server := &httptest.Server{Listener: ln, Config: &http.Server{
			Handler: s.store, ReadHeaderTimeout: time.Minute, ErrorLog: log.New(io.Discard, "", 0),
		}}
		server.StartTLS()
		s.store.roots.AddCert(server.Certificate())
		t.Cleanup(func() {
			s.store.Close()
			_ = server.Config.Close() // Errors from its connections are irrelevant.
			time.Sleep(time.Second)   // net/http lingers after a request whose body was truncated
		})
		one, two := s.add("one", "10.0.0.1"), s.add("two", "10.0.0.2")
		one.write("key", fakebucket.Key)
		scenario(t, s, one, two, setup.Options{BucketURL: setupBucketURL, BucketKeyFile: filepath.Join(one.root, "key")})
	})
}

// testBucket simulates "understudy-monitor -test-bucket".
func (s *setupMachine) testBucket(ctx context.Context, url, keyFile string) (string, error) {
	o := monitor.DefaultOptions()
	o.Log, o.Network.Dial = s.env.logs.Logger(), s.Dial
	o.Bucket = monitor.Bucket{TestURL: url, KeyFile: keyFile, RootCAs: s.env.store.roots}
	if err := monitor.Run(ctx, o); err != nil {
		return "understudy-monitor: " + err.Error(), errors.New("exit status 1")
	}
	return "", nil
}

// pairWith sets up a cluster on s and two, writes one key, and returns the token printed by init.
func (s *setupMachine) pairWith(two *setupMachine, o setup.Options) setup.Token {
	token := s.env.parseToken(s.mustInit(o, setup.Token{}))
	require.Contains(s.env.t, two.mustJoin(setup.Options{}, token), witnessActiveMessage)
	require.NoError(s.env.t, s.call(http.MethodPut, "/v1/kv/k", []byte("1"), nil))
	return token
}

// requireServesAlone immediately powers off other and asserts that s keeps serving.
func (s *setupMachine) requireServesAlone(other *setupMachine) {
	s.env.t.Helper()
	other.powerOff()
	var value int
	require.NoError(s.env.t, s.call(http.MethodPut, "/v1/kv/other", []byte("2"), nil))
	require.NoError(s.env.t, s.call(http.MethodGet, "/v1/kv/k", nil, &value))
	require.Equal(s.env.t, 1, value)
}

func (s *setupMachine) controlMonitor(verb string) {
	_, err := s.Run(s.env.t.Context(), "systemctl", verb, monitorUnit)
	require.NoError(s.env.t, err)
}

func (s *setupMachine) emptyMonitor() {
	s.controlMonitor("stop")
	require.NoError(s.env.t, os.RemoveAll(filepath.Join(s.root, "var/lib/understudy/monitor")))
}

func TestSetupWitness_IsIdempotent(t *testing.T) {
	withBucketSetupEnv(t, func(t *testing.T, s *setupEnv, one, two *setupMachine, o setup.Options) {
		token, none := one.pairWith(two, o), setup.Options{}
		require.Equal(t, setup.Bucket{URL: setupBucketURL, Key: fakebucket.Key}, token.Bucket)
		require.Equal(t, []string{"10.0.0.1:8081", "10.0.0.2:8081"}, two.token().Monitors)
		require.Equal(t, one.token(), two.token())
		require.Equal(t, token.Bucket, two.token().Bucket)
		for _, m := range []*setupMachine{one, two} {
			info, err := os.Stat(filepath.Join(m.root, setupKeyFile))
			require.NoError(t, err)
			require.Equal(t, os.FileMode(0o600), info.Mode())
			require.Contains(t, m.snapshot(), "understudy-backup.timer")
			require.NoFileExists(t, filepath.Join(m.root, "run/understudy-setup.key"))
		}

		changed := fakebucket.Key + "another-region\n"
		two.write(setupKeyFile, changed)
		starts := two.starts
		require.Contains(t, two.mustJoin(none, token), witnessActiveMessage)
		require.Equal(t, starts, two.starts, "no unit should be restarted")
		require.Equal(t, changed, two.read(setupKeyFile), "an old token must not restore an old access key")
		require.Contains(t, one.mustInit(o, setup.Token{}), witnessActiveMessage)
		require.Contains(t, one.read("etc/understudy/monitor.env"), "PEERS=m2=10.0.0.2:8081,m1=10.0.0.1:8081\n")
		o.BucketURL += "2"
		one.requireRejected(one.init, o, setup.Token{}, "is already the tiebreaker")
		require.NoError(t, one.callMonitor(http.MethodDelete, wire.PathMonitors+"/vote", nil))
		require.Contains(t, two.mustInit(o, setup.Token{}), witnessActiveMessage)
		token = one.token()
		require.Equal(t, o.BucketURL, token.Bucket.URL)

		third := s.add("third", "10.0.0.3")
		third.requireRejected(third.init, none, token, "understudy join replaces a lost machine")
		// A machine that returns within a minute keeps its monitor's membership.
		s.net.Freeze(two.ip)
		time.Sleep(4 * time.Second)
		time.AfterFunc(10*time.Second, func() { s.net.Unfreeze(two.ip) })
		require.Contains(t, third.mustJoin(none, token), "until monitor m2 has been unresponsive for a minute")
		require.NotContains(t, third.snapshot(), monitorUnit)
		require.NotContains(t, third.snapshot(), setupKeyFile)
		require.Len(t, one.token().Monitors, 2)
	})
}

func TestSetupWitness_RollsBackOnFailure(t *testing.T) {
	withBucketSetupEnv(t, func(t *testing.T, s *setupEnv, one, two *setupMachine, o setup.Options) {
		wrong, none := o, setup.Options{}
		wrong.BucketURL = strings.Replace(o.BucketURL, fakebucket.Bucket, "other", 1)
		one.requireRejected(one.init, wrong, setup.Token{}, "cannot use bucket")
		s.store.SetFaults(fakebucket.Faults{IgnoreConditions: true})
		one.requireRejected(one.init, o, setup.Token{}, "bucket test failed")
		s.store.SetFaults(fakebucket.Faults{})
		require.Zero(t, one.starts)
		one.commandHook = failOnce("start understudy-node.service")
		one.requireRejected(one.init, o, setup.Token{}, "understudy-node.service failed to start")
		token := s.parseToken(one.mustInit(o, setup.Token{}))
		require.Equal(t, token, one.token())

		bad := token
		bad.Bucket.Key = "WRONG\nkey\n"
		two.requireRejected(two.join, none, bad, "cannot use bucket")
		ln, err := two.Listen(t.Context(), "10.0.0.2:8081")
		require.NoError(t, err)
		two.requireRejected(two.join, none, token, "also requires a port: 10.0.0.2:8081 is in use")
		require.NoError(t, ln.Close())
		require.Zero(t, two.starts)
		two.commandHook = failOnce("start " + monitorUnit)
		two.requireRejected(two.join, none, token, monitorUnit+" failed to start")

		// This failure surfaces only after the second monitor has become a voter.
		one.write(setupKeyFile, bad.Bucket.Key)
		two.requireRejected(two.join, none, token, "add the bucket: monitor m1 cannot use the bucket")
		require.Len(t, one.status().Monitors, 1)
		require.NoError(t, one.callMonitor(http.MethodPatch, wire.PathConfig, map[string]int{"retries": 4}))

		// If the removal fails too, the monitor remains and the next run resumes the setup.
		two.commandHook = func(command string) error {
			if command == "enable understudy-backup.timer" {
				time.AfterFunc(3*time.Second, func() { s.net.CutBoth(one.ip, two.ip) })
			}
			return nil
		}
		one.write(setupKeyFile, fakebucket.Key)
		s.net.CutBoth(one.ip, setupStoreHost)
		_, err = two.join(none, token)
		require.ErrorContains(t, err, "Monitor m2 and the node remain set up")
		require.True(t, two.processes[monitorUnit].Running() && two.enabled[monitorUnit])
		s.net.HealAll()
		time.Sleep(5 * time.Second)
		require.Contains(t, two.mustJoin(none, token), witnessActiveMessage)
	})
}

// A concurrent admin request adds the monitor just before join stops it.
func TestSetupWitness_KeepsMonitorAddedConcurrently(t *testing.T) {
	withBucketSetupEnv(t, func(t *testing.T, s *setupEnv, one, two *setupMachine, o setup.Options) {
		token := s.parseToken(one.mustInit(o, setup.Token{}))
		one.write(setupKeyFile, "WRONG\nkey\n")
		two.commandHook = func(command string) error {
			if command == "stop "+monitorUnit {
				request := wire.MonitorRequest{Name: "m2", Address: "10.0.0.2:8081"}
				require.NoError(t, one.callMonitor(http.MethodPost, wire.PathMonitors, request))
			}
			return nil
		}
		_, err := two.join(setup.Options{}, token)
		require.ErrorContains(t, err, "Monitor m2 and the node remain set up")
		time.Sleep(5 * time.Second)
		one.write(setupKeyFile, fakebucket.Key)
		require.Contains(t, two.mustJoin(setup.Options{}, token), witnessActiveMessage)
	})
}

func TestSetupWitness_ResumesAfterKill(t *testing.T) {
	withBucketSetupEnv(t, func(t *testing.T, s *setupEnv, one, two *setupMachine, o setup.Options) {
		token := s.parseToken(one.retryWithKills(func() string { return one.mustInit(o, setup.Token{}) }))
		require.Contains(t, two.retryWithKills(func() string { return two.mustJoin(setup.Options{}, token) }), witnessActiveMessage)
	})
}

// addWebhook follows docs/monitoring.md on one machine.
func (s *setupMachine) addWebhook() {
	const settings = "etc/understudy/monitor.env"
	s.write(settings, s.read(settings)+"UNDERSTUDY_WEBHOOK=http://hook/\n")
	s.controlMonitor("restart")
	time.Sleep(framework.SettleDelay)
}

func TestSetupWitness_ReplacesEitherMachine(t *testing.T) {
	for name, tt := range map[string]struct {
		loseFirst bool
		name, ip  string
	}{
		"the first, old name, old address":  {true, "one", "10.0.0.1"},
		"the second, new name, new address": {false, "next", "10.0.0.4"},
	} {
		t.Run(name, func(t *testing.T) {
			withBucketSetupEnv(t, func(t *testing.T, s *setupEnv, left, lost *setupMachine, o setup.Options) {
				left.pairWith(lost, o)
				if tt.loseFirst {
					left, lost = lost, left
				}
				left.addWebhook()
				start := time.Now()
				left.requireServesAlone(lost)
				time.Sleep(3 * time.Second)
				next, replace := s.add(tt.name, tt.ip), setup.Options{Replace: tt.name == lost.name}
				token := left.token()
				keyless := token
				keyless.Bucket = setup.Bucket{}
				next.requireRejected(next.join, replace, keyless, "the token lacks the bucket's access key")
				out := next.mustJoin(replace, token)
				require.GreaterOrEqual(t, time.Since(start), time.Minute)
				if !replace.Replace {
					require.NoError(t, left.callMonitor(http.MethodDelete, "/v1/nodes/"+lost.name, nil))
					out = next.mustJoin(replace, token)
				}
				require.Contains(t, out, witnessActiveMessage)
				require.Regexp(t, `warning: monitor .* has no hook for alerts.* Copy the hook's lines`, out)
				next.requireServesAlone(left)
			})
		})
	}
}

// init configured the first machine before the second's address was known. The machine keeps its configuration but
// loses its data.
func TestSetupWitness_FirstMachineReturnsEmpty(t *testing.T) {
	withBucketSetupEnv(t, func(t *testing.T, s *setupEnv, one, two *setupMachine, o setup.Options) {
		one.pairWith(two, o)
		two.requireServesAlone(one)
		replacement := s.add(one.name, one.ip)
		for _, name := range []string{"monitor.env", "node.env", "secret", "bucket-key", "bucket-url"} {
			replacement.write("etc/understudy/"+name, one.read("etc/understudy/"+name))
		}
		s.net.CutBoth(replacement.ip, two.ip)
		replacement.controlMonitor("start")
		_, err := replacement.Run(t.Context(), "systemctl", "start", "understudy-node.service")
		require.NoError(t, err)
		time.Sleep(5 * time.Second)
		require.Error(t, replacement.call(http.MethodPut, "/v1/kv/k", []byte("2"), nil), "a second primary accepted a write")

		s.net.HealAll()
		require.Eventually(t, func() bool {
			bucket, _ := two.status().Witness()
			return len(bucket.InSync) == 2
		}, time.Minute, time.Second)
		var value int
		require.NoError(t, two.call(http.MethodGet, "/v1/kv/other", nil, &value))
		require.Equal(t, 2, value)
	})
}

func TestSetupWitness_RecoversFromRegistryLoss(t *testing.T) {
	withBucketSetupEnv(t, func(t *testing.T, s *setupEnv, one, two *setupMachine, o setup.Options) {
		none := setup.Options{}
		token := one.pairWith(two, o)
		_, err := two.init(none, token)
		require.ErrorContains(t, err, "the registry is not lost")

		s.store.SetFaults(fakebucket.Faults{Unavailable: true})
		one.powerOff()
		time.Sleep(10 * time.Second)
		token, next := two.token(), s.add("next", "10.0.0.4")
		next.requireRejected(next.join, none, token, "see /usr/share/understudy/docs/disaster-recovery.md#clusters-with-a-bucket")
		_, err = two.init(none, token)
		require.ErrorContains(t, err, "make sure that the other machine stays off")

		two.emptyMonitor()
		_, err = two.init(none, two.token())
		require.ErrorContains(t, err, "understudy cluster recover --force")
		require.Contains(t, two.read("etc/understudy/monitor.env"), "PEERS=m2=10.0.0.2:8081,unknown=")
		require.NoError(t, two.callMonitor(http.MethodPost, wire.PathRebuild, wire.RebuildRequest{Force: true, Reason: "lost"}))
		s.store.SetFaults(fakebucket.Faults{})
		time.Sleep(2 * time.Second)
		require.Contains(t, next.mustJoin(none, two.token()), witnessActiveMessage)
		next.requireServesAlone(two)
	})
}

func TestSetupWitness_ReportsEarlierClusterAfterPurge(t *testing.T) {
	withBucketSetupEnv(t, func(t *testing.T, _ *setupEnv, one, two *setupMachine, o setup.Options) {
		one.pairWith(two, o)
		one.purge()
		one.requireRejected(one.init, o, setup.Token{}, "To start afresh")
	})
}
