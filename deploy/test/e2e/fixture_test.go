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

// requestTimeout bounds the wait for an answer. It is long, for the machine may be busy. Package bubble
// tests what must come quickly.
const requestTimeout = 20 * time.Second

// testExpiry is the heartbeat expiry of a test. It keeps a busy machine from causing a failover, and a
// kill is noticed as fast as ever. It cannot be much longer: after its start and after each pause of
// .ci/paused, a monitor decides nothing for one expiry.
const testExpiry = "1s"

// shortExpiry is for tests in which a node falls silent. They have the expiry that users have.
func shortExpiry(_ *fixture, o *cluster.Options) {
	o.MonitorFlags = append(o.MonitorFlags, "-heartbeat-expiry", "300ms")
}

// secretVariable, set to anything, has every cluster of this package use encryption.
const secretVariable = "UNDERSTUDY_SECRET"

// fixture is a cluster of real processes, with the load and the checks of one test.
type fixture struct {
	t *testing.T
	*cluster.Cluster
	http       *http.Client // with the secret, if there is one
	ledger     *ledger.Ledger
	observer   *observer.Observer
	forwarders map[string]*forward.Forwarder // by "from>to"
	net        *netns.Network                // nil: all are on this machine
	hosts      map[string]*netns.Host        // of net, by process
	paused     func() bool                   // see watchForPauses
	cancelLoad func()                        // ends the load; nil: there is none
}

// startCluster calls [newFixture] for a test that runs in parallel with others, because most of its time is spent
// waiting. The test is skipped in the short size.
func startCluster(t *testing.T, change ...func(*fixture, *cluster.Options)) *fixture {
	t.Helper()
	testsize.FullOnly(t)
	return startShortCluster(t, change...)
}

// startSerialCluster is [startCluster] for a test that must not run beside others.
func startSerialCluster(t *testing.T, change ...func(*fixture, *cluster.Options)) *fixture {
	t.Helper()
	testsize.FullOnly(t)
	return newFixture(t, change...)
}

// startShortCluster is [startCluster] for the few tests that the short size has, too. They must need
// no namespace, no root, and no program but Go.
func startShortCluster(t *testing.T, change ...func(*fixture, *cluster.Options)) *fixture {
	t.Helper()
	t.Parallel()
	return newFixture(t, change...)
}

// newFixture starts a cluster of two nodes and waits until both are in sync, with
// app1 as primary. A change of the options comes before the start.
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
	for i := 2; i <= opts.Nodes; i++ { // the first node that the monitors hear becomes the primary
		opts.Later = append(opts.Later, fmt.Sprint("app", i))
	}
	f.Cluster, err = cluster.Start(t.Context(), opts)
	require.NoError(t, err)
	t.Cleanup(f.Close)
	f.http = &http.Client{Transport: &http.Transport{DialContext: f.Dial}}
	t.Cleanup(f.http.CloseIdleConnections)
	f.observer = observer.New(f.Dial)
	f.ledger = ledger.New(ledger.Options{Target: f.MonitorURL(), Writers: 4, Prefix: "load/", Pause: 2 * time.Millisecond, Padding: 50, Dial: f.Dial})
	f.await("app1 has joined", func() bool {
		view, err := f.View(t.Context())
		return err == nil && len(view.Nodes) > 0
	})
	f.start(opts.Later...)
	f.awaitQuiet()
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

// withFlags adds to the command lines.
func withFlags(monitor, nodes []string) func(*fixture, *cluster.Options) {
	return func(_ *fixture, o *cluster.Options) {
		o.MonitorFlags = append(o.MonitorFlags, monitor...)
		o.NodeFlags = append(o.NodeFlags, nodes...)
	}
}

func (f *fixture) startObserver() {
	ctx, cancel := context.WithCancel(f.t.Context())
	var watching sync.WaitGroup
	var nodes []string
	for _, n := range f.Nodes() {
		nodes = append(nodes, f.URL(n))
	}
	watching.Go(func() { f.observer.Watch(ctx, 20*time.Millisecond, f.MonitorURL(), nodes) })
	f.t.Cleanup(func() {
		cancel()
		watching.Wait()
	})
}

// startLoad has four writers write through the monitor until rest. When it returns
// all nodes are in sync: on a busy machine one may have been left out meanwhile.
func (f *fixture) startLoad() {
	f.t.Helper()
	f.startWriters()
	f.awaitInSync(f.Nodes()...)
}

// startWriters is [fixture.write] without the wait for all nodes: spares are never in sync.
func (f *fixture) startWriters() {
	f.t.Helper()
	require.Nil(f.t, f.cancelLoad)
	ctx, cancel := context.WithCancel(f.t.Context())
	var writing sync.WaitGroup
	writing.Go(func() { f.ledger.Run(ctx) })
	f.cancelLoad = func() {
		cancel()
		writing.Wait()
		f.cancelLoad = nil
	}
	f.t.Cleanup(func() { // a test that has failed
		if f.cancelLoad != nil {
			f.cancelLoad()
		}
	})
	f.awaitWrites(20)
}

// awaitWrites waits until so many more writes have been acknowledged.
func (f *fixture) awaitWrites(n int) {
	f.t.Helper()
	n += f.ledger.Counts().Acknowledged
	f.await("more writes are acknowledged", func() bool { return f.ledger.Counts().Acknowledged >= n })
}

// stopLoad ends the load.
func (f *fixture) stopLoad() {
	f.t.Helper()
	require.NotNil(f.t, f.cancelLoad)
	f.cancelLoad()
}

// checkConsistency waits until the cluster is whole and quiet, and checks everything.
func (f *fixture) checkConsistency() {
	f.t.Helper()
	f.awaitQuiet()
	items, err := f.AgreedItems(f.t.Context())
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

// freeze stops a process, and waits until it does nothing more: on a busy
// machine its threads run on for a while after the signal.
func (f *fixture) freeze(name string) {
	f.t.Helper()
	require.NoError(f.t, f.Stop(name))
	f.await(name+" stops", func() bool { return !f.isRunning(name) })
}

// isRunning tells whether a thread of the process is not stopped. Where the system
// does not tell, none is.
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

func (f *fixture) thaw(name string) {
	f.t.Helper()
	require.NoError(f.t, f.Cont(name))
}

// wipe empties the data directory of a process that is dead.
func (f *fixture) wipe(name string) {
	f.t.Helper()
	require.NoError(f.t, os.RemoveAll(f.DataDir(name)))
}

// copyDir copies the files of a data directory.
func (f *fixture) copyDir(from, to string) {
	f.t.Helper()
	require.NoError(f.t, os.RemoveAll(to))
	require.NoError(f.t, os.CopyFS(to, os.DirFS(from)))
}

// call makes one request, without following redirects; 0: it was not answered.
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

// put writes one key at a node or the monitor.
func (f *fixture) put(timeout time.Duration, at, key, value string) int {
	f.t.Helper()
	status, _ := f.call(timeout, http.MethodPut, at+"/v1/kv/"+key, value)
	return status
}

// hasKey tells whether a node's own copy holds the key.
func (f *fixture) hasKey(node, key string) bool {
	f.t.Helper()
	return len(f.missingKeys(node, key)) == 0
}

// missingKeys returns those of the keys that a node's own copy does not hold.
func (f *fixture) missingKeys(node string, keys ...string) (missing []string) {
	f.t.Helper()
	items, err := f.Items(f.t.Context(), node)
	require.NoError(f.t, err)
	held := map[string]bool{}
	for _, it := range items {
		held[it.Key] = true
	}
	for _, k := range keys {
		if !held[k] {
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
