package e2e

import (
	"context"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/ledger"
	"understudy.example/pkg/testkit/testsize"
)

func threeMonitors(_ *fixture, o *cluster.Options) { o.Monitors = 3 }

// leader returns the name of the Raft leader and the URLs of its followers.
func (f *fixture) leader() (name string, others []string) {
	f.t.Helper()
	f.await("a monitor leads", func() bool {
		status, err := f.Status(f.t.Context())
		name = status.Leader
		return err == nil && name != ""
	})
	for _, p := range f.Processes() {
		if p.Role == cluster.RoleMonitor && p.Name != name {
			others = append(others, p.URL)
		}
	}
	require.Len(f.t, others, 2)
	return name, others
}

// multiLoad runs a separate load through each of several endpoints.
type multiLoad struct {
	fixture *fixture
	ledgers []*ledger.Ledger
	cancel  context.CancelFunc
	wg      sync.WaitGroup
}

func (f *fixture) loadThrough(urls []string, prefix string) *multiLoad {
	f.t.Helper()
	return f.startWritersVia(urls, prefix, 4)
}

func (f *fixture) startWritersVia(urls []string, prefix string, writers int) *multiLoad {
	f.t.Helper()
	ctx, cancel := context.WithCancel(f.t.Context())
	l := &multiLoad{fixture: f, cancel: cancel}
	for i, url := range urls {
		lg := ledger.New(ledger.Options{
			Target: url, Writers: writers, Prefix: prefix + string(rune('a'+i)) + "/", Interval: 5 * time.Millisecond,
			Padding: 50, Dial: f.Dial,
		})
		l.ledgers = append(l.ledgers, lg)
		l.wg.Go(func() { lg.Run(ctx) })
	}
	f.t.Cleanup(l.stop) // in case the test fails
	l.awaitWrites(20)
	return l
}

func (l *multiLoad) stop() {
	l.cancel()
	l.wg.Wait()
}

// awaitWrites waits for n more acknowledged writes through each endpoint.
func (l *multiLoad) awaitWrites(n int) {
	l.fixture.t.Helper()
	for _, lg := range l.ledgers {
		n := n + lg.Counts().Acknowledged
		l.fixture.await("writes are acknowledged", func() bool { return lg.Counts().Acknowledged >= n })
	}
}

// verify checks that no request failed and that every write was applied exactly once.
func (l *multiLoad) verify() (longest time.Duration) {
	l.fixture.t.Helper()
	l.stop()
	l.fixture.awaitConverged()
	items, err := l.fixture.ConsistentItems(l.fixture.t.Context())
	require.NoError(l.fixture.t, err)
	for _, lg := range l.ledgers {
		lg.Check(items)
		require.Empty(l.fixture.t, lg.Violations())
		counts := lg.Counts()
		require.Zero(l.fixture.t, counts.Rejected, "rejected requests")
		require.Zero(l.fixture.t, counts.Unknown, "requests with unknown outcome")
		longest = max(longest, counts.LongestGap)
	}
	return longest
}

// The leader is killed while the followers are under load.
func TestLeaderCrash_NoRequestsFail(t *testing.T) {
	f := startCluster(t, threeMonitors)
	for _, prefix := range []string{"one/", "two/"} {
		leader, others := f.leader()
		l := f.loadThrough(others, prefix)
		f.kill(leader)
		f.await("another leads", func() bool { next, _ := f.leader(); return next != leader })
		l.awaitWrites(100)
		f.start(leader)
		l.awaitWrites(20)
		t.Logf("%s killed: the longest write pause through another was %s", leader, l.verify())
	}
}

func TestLeaderCrash_TogetherWithPrimary(t *testing.T) {
	f := startCluster(t, threeMonitors)
	for _, prefix := range []string{"one/", "two/", "three/"} {
		leader, others := f.leader()
		before := f.awaitServing()
		l := f.loadThrough(others, prefix)
		f.kill(leader, before.Primary)
		if f.awaitSuccessor(before) {
			l.awaitWrites(50)
		}
		f.start(leader, before.Primary)
		f.awaitInSync("app1", "app2")
		t.Logf("%s and %s killed: the longest write pause was %s", leader, before.Primary, l.verify())
	}
}

// Election time is not checked, because the host may be busy.
func TestMonitors_ElectLeaderAfterConcurrentStart(t *testing.T) {
	testsize.FullOnly(t)
	build.DependOnSources(t)
	t.Parallel()
	for range 3 {
		started := time.Now()
		c, err := cluster.Start(t.Context(), cluster.Options{Binaries: binaries, Nodes: 1, Monitors: 3, Dir: t.TempDir(), Log: zerolog.Nop()})
		require.NoError(t, err)
		f := &fixture{t: t, Cluster: c}
		f.leader()
		t.Logf("a leader after %s", time.Since(started))
		c.Close()
	}
}

// The CLI falls back to the next monitor when the first is unresponsive.
func TestClient_SkipsFrozenMonitor(t *testing.T) {
	f := startCluster(t, threeMonitors)
	var all []string
	for _, url := range f.MonitorURLs() {
		all = append(all, strings.TrimPrefix(url, "http://"))
	}
	f.freeze("m1")
	defer f.unfreeze("m1")
	for _, args := range [][]string{{"put", "k", "v"}, {"get", "k"}, {"-get-state", "standby"}, {"status"}} {
		started := time.Now()
		o := f.run(binaries.Client, append([]string{"--monitor", strings.Join(all, ",")}, args...)...)
		require.Zero(t, o.code, o.stderr)
		t.Logf("%v took %s", args, time.Since(started))
	}
}

// The monitor loses its disk. The CLI reports the surviving data and the remedy, and rebuilds the registry, while
// clients connected directly to the nodes keep working.
func TestRebuild_RecoversLostRegistryUnderLoad(t *testing.T) {
	f := startCluster(t)
	f.ledger = ledger.New(ledger.Options{Target: f.URL("app1"), Writers: 4, Prefix: "load/", Interval: 5 * time.Millisecond, Padding: 50, Dial: f.Dial})
	f.startLoad()
	f.kill("m1")
	f.wipe("m1")
	f.start("m1")
	f.await("the status names the nodes, and what to do", func() bool {
		o := f.client("status")
		return o.code == 0 && strings.Contains(o.stdout, "app1") && strings.Contains(o.stdout, "app2") &&
			strings.Contains(o.stdout, "understudy cluster recover")
	})
	o := f.client("cluster", "recover", "--to", "app2", "--reason", "the disk is lost")
	require.Equal(t, 4, o.code)
	require.Contains(t, o.stderr, "app1 is the serving primary")
	require.Contains(t, o.stderr, "POSITION")
	o = f.client("cluster", "recover", "--to", "app9", "--reason", "the disk is lost")
	require.Equal(t, 1, o.code, "there is no such node")
	o = f.client("cluster", "recover", "--to", "app1", "--reason", "the disk is lost")
	require.Zero(t, o.code, o.stderr)
	require.Contains(t, o.stdout, "no acknowledged writes were lost")
	f.awaitInSync("app1", "app2")
	f.awaitWrites(50)
	f.stopLoad()
	require.Contains(t, f.client("cluster", "events").stdout, "the registry was rebuilt from the nodes")
	f.awaitConverged()
	items, err := f.ConsistentItems(t.Context())
	require.NoError(t, err)
	f.ledger.Check(items)
	require.Empty(t, f.ledger.Violations())
	for _, seen := range f.observer.Violations() {
		require.Regexp(t, "the registry (changed from cluster|regressed)", seen, "only the rebuild itself may be reported")
	}
	require.Greater(t, int(f.mapStatus().Epoch), 1001, "no epoch is used twice")

	f.ledger = ledger.New(ledger.Options{Target: f.MonitorURL(), Writers: 4, Prefix: "after/", Interval: 5 * time.Millisecond, Padding: 50, Dial: f.Dial})
	f.startLoad()
	f.kill("app1")
	f.awaitTakeover("app2")
	f.awaitWrites(50)
	f.start("app1")
	f.stopLoad()
	f.awaitConverged()
	items, err = f.ConsistentItems(t.Context())
	require.NoError(t, err)
	f.ledger.Check(items)
	require.Empty(t, f.ledger.Violations())
	require.True(t, slices.Contains(f.mapStatus().InSync, "app1"))
}
