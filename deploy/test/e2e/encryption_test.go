package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/understudy"
)

// encrypted enables encryption with a cluster secret.
func encrypted(_ *fixture, o *cluster.Options) { o.Secure = true }

// unencrypted disables encryption, even if UNDERSTUDY_SECRET is set.
func unencrypted(_ *fixture, o *cluster.Options) { o.Secure = false }

// requireNoFailedRequests stops the load, requires that no request failed, and checks consistency.
func (f *fixture) requireNoFailedRequests() {
	f.t.Helper()
	f.stopLoad()
	counts := f.ledger.Counts()
	require.Zero(f.t, counts.Rejected, "rejected requests")
	require.Zero(f.t, counts.Unknown, "requests with unknown outcome")
	f.checkConsistency()
	f.t.Logf("%d writes, longest pause %s", counts.Acknowledged, counts.LongestGap)
}

func TestEncryption_FailoverFailsNoRequest(t *testing.T) {
	f := startCluster(t, encrypted)
	f.useManyWriters()
	f.startLoad()
	for range 3 {
		f.replacePrimary(func(p string) { f.kill(p) }, func(p string) { f.start(p) })
		f.awaitInSync("app1", "app2")
	}
	f.requireNoFailedRequests()
}

// addUser creates a user and returns its password.
func (f *fixture) addUser(name, perm string) (password string) {
	f.t.Helper()
	o := f.client("user", "add", name, "--can", perm)
	require.Zero(f.t, o.code, o.stderr)
	return strings.TrimSpace(o.stdout)
}

// curl verifies each process against the output of "understudy cluster ca", which grants no membership.
func TestCurl_VerifiesServerCertificates(t *testing.T) {
	f := startCluster(t, encrypted)
	o := f.client("cluster", "ca")
	require.Zero(t, o.code, o.stderr)
	ca := f.tempFile("ca.pem", o.stdout)
	password := f.addUser("ann", "read")
	logins := map[string][]string{"401": {"--user", "ann:wrong"}, "200": {"--user", "ann:" + password}, "200 ": {"--oauth2-bearer", password}}
	for _, p := range f.Processes() {
		https := strings.Replace(p.URL, "http://", "https://", 1)
		for path, status := range map[string]string{"/livez": "200", "/v1/state": "401", "/internal/rpc": "401"} {
			o := f.run("curl", "--silent", "--show-error", "--cacert", ca, "--write-out", "%{http_code}", "--output", os.DevNull, https+path)
			require.Zero(t, o.code, o.stderr)
			require.Equal(t, status, o.stdout, path)
		}
		for status, login := range logins {
			o := f.run("curl",
				append(login, "--silent", "--show-error", "--cacert", ca, "--write-out", "%{http_code}", "--output",
					os.DevNull, https+"/v1/state")...)
			require.Equal(t, strings.TrimSpace(status), o.stdout, o.stderr)
		}
		require.NotZero(t, f.run("curl", "--silent", https+"/livez").code, "without the certificate curl refuses the connection")
		o := f.run("curl", "--silent", p.URL+"/livez")
		require.Contains(t, o.stdout, "use https://")
	}
}

func TestSecretRotation_FailsNoRequest(t *testing.T) {
	f := startCluster(t, encrypted)
	f.useManyWriters()
	f.startLoad()
	old, err := os.ReadFile(f.SecretFile())
	require.NoError(t, err)
	next := secure.GenerateSecret() + "\n"
	library := f.startCounters(f.SecretFile())
	watch, events := f.background(nil, "watch", "marker"), f.background(nil, "cluster", "events", "--follow").await("app1")
	require.Zero(t, f.client("put", "marker", "before").code)
	watch.await("before")
	programs := f.startLongRunningCommands()
	for _, text := range []string{string(old) + next, next} {
		require.NoError(t, os.WriteFile(f.SecretFile(), []byte(text), 0o600))
		f.awaitSecretCount(strings.Count(text, "\n"))
		f.awaitWrites(500)
	}
	time.Sleep(2 * time.Second) // until connections using the old key have closed
	f.awaitWrites(500)
	library.stop()
	f.requireNoFailedRequests()
	programs()
	require.Zero(t, f.client("put", "marker", "after").code)
	watch.await("after")
	require.Zero(t, f.client("map", "create", "with-the-new-line").code)
	events.await("with-the-new-line")
}

// awaitSecretCount waits until every process has loaded n secrets.
func (f *fixture) awaitSecretCount(n int) {
	f.t.Helper()
	f.await(fmt.Sprintf("all processes have %d secrets", n), func() bool {
		status, err := f.Status(f.t.Context())
		for _, m := range status.Monitors {
			if m.Encryption == nil || len(m.Encryption.SecretIDs) != n {
				return false
			}
		}
		for _, m := range status.Nodes {
			if m.Encryption == nil || len(m.Encryption.SecretIDs) != n {
				return false
			}
		}
		return err == nil
	})
}

// Encryption is enabled in three steps: all processes accept both kinds of connection, the clients switch, and all
// processes stop accepting plaintext.
func TestEncryption_EnabledWithoutDowntime(t *testing.T) {
	f := startCluster(t, threeMonitors, unencrypted)
	plain := f.startCounters("")
	secret := f.tempFile("secret", secure.GenerateSecret())
	restart := func(flags ...string) {
		for _, p := range f.Processes() {
			require.NoError(t, f.AddFlags(p.Name, flags...))
			require.NoError(t, f.Terminate(p.Name))
			f.start(p.Name)
			f.awaitHealthy()
		}
	}
	restart("-secret-file", secret, "-insecure")
	o := f.client("status", "-o", "wide")
	require.Contains(t, o.stdout, "unencrypted connections in the last ten minutes: 127.0.0.1 at ", o.stderr)
	encrypted := f.startCounters(secret)
	plain.stop()
	f.UseSecret(secret)
	restart("-insecure=false")
	encrypted.stop()
	o = f.client("status", "-o", "wide")
	require.Zero(t, o.code, o.stderr)
	require.NotContains(t, o.stdout, "unencrypted connections")
}

// awaitHealthy waits until all nodes are in sync and all monitors are reachable.
func (f *fixture) awaitHealthy() {
	f.t.Helper()
	ctx, cancel := context.WithTimeout(f.t.Context(), requestTimeout)
	defer cancel()
	require.NoError(f.t, f.WaitHealthy(ctx))
}

// counters increments keys through the client library. No request may fail.
type counters struct {
	t      *testing.T
	lib    *understudy.Client
	cancel context.CancelFunc
	wg     sync.WaitGroup
	mu     sync.Mutex // guards the fields below
	done   int        // values written and read back
	errs   []error
}

func (f *fixture) startCounters(secretFile string) *counters {
	f.t.Helper()
	return f.startCountersAs(understudy.Options{SecretFile: secretFile})
}

func (f *fixture) startCountersAs(o understudy.Options) *counters {
	f.t.Helper()
	for _, m := range f.MonitorURLs() {
		o.Monitors = append(o.Monitors, strings.TrimPrefix(m, "http://"))
	}
	o.RequestTimeout = awaitTimeout // the integration tests check latency
	lib, err := understudy.Open(o)
	require.NoError(f.t, err)
	ctx, cancel := context.WithCancel(f.t.Context())
	c := &counters{t: f.t, lib: lib, cancel: cancel}
	for i := range 8 {
		c.wg.Go(func() { c.count(ctx, fmt.Sprintf("counters/%p/%d", c, i)) })
	}
	f.t.Cleanup(func() { cancel(); c.wg.Wait(); lib.Close() })
	return c
}

func (c *counters) count(ctx context.Context, key string) {
	condition := understudy.IfAbsent()
	for n := 0; ctx.Err() == nil; n++ {
		at, err := c.lib.Put(context.WithoutCancel(ctx), key, []byte(fmt.Sprint(n)), condition)
		if err == nil {
			var e understudy.Entry
			if e, err = c.lib.Get(context.WithoutCancel(ctx), key); err == nil && e.Revision != at {
				err = errors.New("another value was read than written")
			}
		}
		if !c.record(err, key, n) {
			return
		}
		condition = understudy.IfRevision(at)
		time.Sleep(5 * time.Millisecond)
	}
}

// record counts a success, or records err and returns false.
func (c *counters) record(err error, key string, n int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil {
		c.errs = append(c.errs, fmt.Errorf("%s, value %d: %w", key, n, err))
		return false
	}
	c.done++
	return true
}

// awaitCounterOps waits until n more values have been written and read back.
func (f *fixture) awaitCounterOps(c *counters, n int) {
	f.t.Helper()
	count := func() int {
		c.mu.Lock()
		defer c.mu.Unlock()
		require.Empty(f.t, c.errs)
		return c.done
	}
	n += count()
	f.await("more values are written and read", func() bool { return count() >= n })
}

// stop stops the counters and fails the test if any request failed.
func (c *counters) stop() {
	c.t.Helper()
	c.cancel()
	c.wg.Wait()
	require.Empty(c.t, slices.Clone(c.errs))
}
