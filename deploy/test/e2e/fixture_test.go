package e2e

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/forward"
	"understudy.example/deploy/test/internal/ledger"
	"understudy.example/deploy/test/internal/netns"
	"understudy.example/deploy/test/internal/observer"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
)

// requestTimeout bounds each request. It is generous because the host may be busy; the integration tests check latency.
const requestTimeout = 20 * time.Second

// testExpiry is the default heartbeat expiry in these tests. It prevents spurious failovers on a busy host without
// delaying the detection of a killed process. It cannot be much longer, because a monitor waits out a grace period of
// one expiry after startup and after each pause by .ci/paused.
const testExpiry = "1s"

// shortExpiry restores the production heartbeat expiry, for tests in which a node becomes unresponsive.
func shortExpiry(_ *fixture, o *cluster.Options) {
	o.MonitorFlags = append(o.MonitorFlags, "-heartbeat-expiry", "300ms")
}

// secretVariable, if nonempty, enables encryption for the clusters in this package.
const secretVariable = "UNDERSTUDY_SECRET"

// fixture is a cluster of real processes, along with one test's load and consistency checkers.
type fixture struct {
	t *testing.T
	*cluster.Cluster
	http         *http.Client // authenticates with the secret, if any
	ledger       *ledger.Ledger
	observer     *observer.Observer
	stopObserver func()
	forwarders   map[string]*forward.Forwarder // by "from>to"
	net          *netns.Network                // nil if all processes run on the local host
	hosts        map[string]*netns.Host        // hosts of net, by process
	paused       func() bool                   // see watchForPauses
	cancelLoad   func()                        // nil if no load is running
}

// startCluster calls [newFixture] and marks the test as parallel, since it mostly waits. It skips the test at the short
// size.
func startCluster(t *testing.T, change ...func(*fixture, *cluster.Options)) *fixture {
	t.Helper()
	testsize.FullOnly(t)
	return startShortCluster(t, change...)
}

// startSerialCluster is like [startCluster], for tests that must not run in parallel.
func startSerialCluster(t *testing.T, change ...func(*fixture, *cluster.Options)) *fixture {
	t.Helper()
	testsize.FullOnly(t)
	return newFixture(t, change...)
}

// startShortCluster is like [startCluster], for the few tests that also run in the short suite. They must not require
// namespaces, root, or any tool other than Go.
func startShortCluster(t *testing.T, change ...func(*fixture, *cluster.Options)) *fixture {
	t.Helper()
	t.Parallel()
	return newFixture(t, change...)
}

// newFixture starts a two-node cluster and waits until both nodes are in sync, with app1 as the primary. The change
// functions adjust the options before startup.
func newFixture(t *testing.T, change ...func(*fixture, *cluster.Options)) *fixture {
	t.Helper()
	build.DependOnSources(t)
	f := &fixture{t: t, forwarders: map[string]*forward.Forwarder{}, paused: watchForPauses(t)}
	dir, err := os.MkdirTemp("", "understudy-e2e-") //nolint:usetesting // it is kept after a failure
	require.NoError(t, err)
	opts := cluster.Options{
		Binaries: binaries, Nodes: 2, Monitors: 1, Dir: dir, Log: zerolog.Nop(), Secure: os.Getenv(secretVariable) != "",
		MonitorFlags: []string{"-log-format", "json", "-log-level", "debug", "-heartbeat-expiry", testExpiry},
		NodeFlags:    []string{"-log-format", "json"},
	}
	t.Cleanup(func() { keepAfterFailure(t, dir) })
	for _, c := range change {
		c(f, &opts)
	}
	for i := 2; i <= opts.Nodes; i++ { // the first node to send a heartbeat becomes the primary
		opts.Deferred = append(opts.Deferred, fmt.Sprint("app", i))
	}
	f.Cluster, err = cluster.Start(t.Context(), opts)
	require.NoError(t, err)
	t.Cleanup(f.Close)
	f.http = &http.Client{Transport: &http.Transport{DialContext: f.Dial}}
	t.Cleanup(f.http.CloseIdleConnections)
	f.observer = observer.New(f.Dial)
	f.ledger = ledger.New(ledger.Options{Target: f.MonitorURL(), Writers: 4, Prefix: "load/", Interval: 2 * time.Millisecond, Padding: 50, Dial: f.Dial})
	f.await("app1 has joined", func() bool {
		status, err := f.Status(t.Context())
		return err == nil && len(status.Nodes) > 0
	})
	f.start(opts.Deferred...)
	f.awaitConverged()
	f.startObserver()
	return f
}

func keepAfterFailure(t *testing.T, dir string) {
	if t.Failed() {
		t.Logf("data and logs are in %s", dir)
		return
	}
	require.NoError(t, os.RemoveAll(dir))
}

// withFlags appends flags to the monitors' and nodes' command lines.
func withFlags(monitor, nodes []string) func(*fixture, *cluster.Options) {
	return func(_ *fixture, o *cluster.Options) {
		o.MonitorFlags = append(o.MonitorFlags, monitor...)
		o.NodeFlags = append(o.NodeFlags, nodes...)
	}
}

func (f *fixture) startObserver() {
	ctx, cancel := context.WithCancel(f.t.Context())
	var wg sync.WaitGroup
	var nodes []string
	for _, n := range f.Nodes() {
		nodes = append(nodes, f.URL(n))
	}
	wg.Go(func() { f.observer.Watch(ctx, 20*time.Millisecond, f.MonitorURL(), nodes) })
	f.stopObserver = func() {
		cancel()
		wg.Wait()
	}
	f.t.Cleanup(f.stopObserver)
}

// startLoad runs four writers through the monitor until stopLoad is called. It waits until all nodes are in sync,
// because one may drop out on a busy host.
func (f *fixture) startLoad() {
	f.t.Helper()
	f.startWriters()
	f.awaitInSync(f.Nodes()...)
}

// startWriters is like [fixture.startLoad], but does not wait for all nodes, because spares are never in sync.
func (f *fixture) startWriters() {
	f.t.Helper()
	require.Nil(f.t, f.cancelLoad)
	ctx, cancel := context.WithCancel(f.t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { f.ledger.Run(ctx) })
	f.cancelLoad = func() {
		cancel()
		wg.Wait()
		f.cancelLoad = nil
	}
	f.t.Cleanup(func() { // in case the test fails
		if f.cancelLoad != nil {
			f.cancelLoad()
		}
	})
	f.awaitWrites(20)
}

// awaitWrites waits until n more writes have been acknowledged.
func (f *fixture) awaitWrites(n int) {
	f.t.Helper()
	n += f.ledger.Counts().Acknowledged
	f.await("more writes are acknowledged", func() bool { return f.ledger.Counts().Acknowledged >= n })
}

func (f *fixture) stopLoad() {
	f.t.Helper()
	require.NotNil(f.t, f.cancelLoad)
	f.cancelLoad()
}

// checkConsistency waits until the cluster is fully replicated and idle, and then runs all consistency checks.
func (f *fixture) checkConsistency() {
	f.t.Helper()
	f.awaitConverged()
	items, err := f.ConsistentItems(f.t.Context())
	require.NoError(f.t, err)
	f.ledger.Check(items)
	require.Empty(f.t, f.ledger.Violations())
	require.Empty(f.t, f.observer.Violations())
}

func (f *fixture) kill(names ...string) {
	f.t.Helper()
	for _, n := range names {
		require.NoError(f.t, f.Kill(n))
	}
}

func (f *fixture) start(names ...string) {
	f.t.Helper()
	for _, n := range names {
		require.NoError(f.t, f.Start(n))
	}
}

// freeze suspends a process and waits until all its threads have stopped, which can take a while on a busy host.
func (f *fixture) freeze(name string) {
	f.t.Helper()
	require.NoError(f.t, f.Suspend(name))
	f.await(name+" stops", func() bool { return !f.isRunning(name) })
}

// isRunning reports whether any thread of the process is not stopped. It returns false on systems without /proc.
func (f *fixture) isRunning(name string) bool {
	f.t.Helper()
	var pid int
	for _, p := range f.Processes() {
		if p.Name == name {
			pid = p.PID
		}
	}
	threads, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", pid))
	require.NoError(f.t, err)
	for _, file := range threads {
		stat, err := os.ReadFile(file)
		_, state, found := strings.Cut(string(stat), ") ")
		if err == nil && found && !strings.HasPrefix(state, "T") {
			return true
		}
	}
	return false
}

func (f *fixture) unfreeze(name string) {
	f.t.Helper()
	require.NoError(f.t, f.Resume(name))
}

// wipe deletes the data directory of a process that has exited.
func (f *fixture) wipe(name string) {
	f.t.Helper()
	require.NoError(f.t, os.RemoveAll(f.DataDir(name)))
}

// copyDir replaces the directory to with a copy of from.
func (f *fixture) copyDir(from, to string) {
	f.t.Helper()
	require.NoError(f.t, os.RemoveAll(to))
	require.NoError(f.t, os.CopyFS(to, os.DirFS(from)))
}

// call sends one request without following redirects. The status is 0 if there was no response.
func (f *fixture) call(timeout time.Duration, method, url, body string) (status int, response string) {
	f.t.Helper()
	ctx, cancel := context.WithTimeout(f.t.Context(), timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	require.NoError(f.t, err)
	transport := &http.Transport{DialContext: f.Dial}
	if strings.HasPrefix(req.URL.Path, "/internal/") {
		req.Host = access.MemberHost
		transport.DialContext = f.DialAs(access.Peer{Role: access.RoleMonitor, Name: "m1"})
	}
	defer transport.CloseIdleConnections()
	res, err := transport.RoundTrip(req)
	if err != nil {
		return 0, err.Error()
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	if err != nil {
		return 0, err.Error()
	}
	return res.StatusCode, string(text)
}

// put writes a key at the given URL and returns the status code.
func (f *fixture) put(timeout time.Duration, addr, key, value string) int {
	f.t.Helper()
	status, _ := f.call(timeout, http.MethodPut, addr+"/v1/kv/"+key, value)
	return status
}

// hasKey reports whether the node's local replica contains key.
func (f *fixture) hasKey(node, key string) bool {
	f.t.Helper()
	return len(f.missingKeys(node, key)) == 0
}

// missingKeys returns the keys that the node's local replica does not contain.
func (f *fixture) missingKeys(node string, keys ...string) (missing []string) {
	f.t.Helper()
	items, err := f.Items(f.t.Context(), node)
	require.NoError(f.t, err)
	present := map[string]bool{}
	for _, it := range items {
		present[it.Key] = true
	}
	for _, k := range keys {
		if !present[k] {
			missing = append(missing, k)
		}
	}
	return missing
}

func (f *fixture) tempFile(name, text string) string {
	f.t.Helper()
	path := filepath.Join(f.t.TempDir(), name)
	require.NoError(f.t, os.WriteFile(path, []byte(text), 0o600))
	return path
}
