package libraries

import (
	"context"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testenv"
	"understudy.example/pkg/testkit/testsize"
)

// patience bounds every wait. Only a hang should reach it.
const patience = 2 * time.Minute

func TestMain(m *testing.M) {
	testenv.Reset(jobsVariable, outageVariable)
	m.Run()
}

// All applications share one proxy and one encrypted cluster. Sessions and counters last through all faults.
func TestLibraries_SurviveFailovers(t *testing.T) {
	testsize.FullOnly(t)
	f := newFixture(t)
	urls, workloads := f.startApplications(t)

	t.Log("killing the primary")
	underLoad(t, workloads, func() {
		killed := f.failOver(t, "default", f.Kill)
		require.NoError(t, f.Start(killed))
	})

	t.Log("freezing the primary")
	var frozen string
	underLoad(t, workloads, func() { frozen = f.failOver(t, "default", f.Suspend) })
	underLoad(t, workloads, func() { require.NoError(t, f.Resume(frozen)) })

	// The libraries must reconnect and reload their scripts. There is no load, because commands in flight would fail.
	t.Log("restarting the proxy")
	require.NoError(t, f.Kill(proxyName))
	require.NoError(t, f.Start(proxyName))
	awaitListening(t, f.proxy.Address)
	underLoad(t, workloads, func() {})

	for _, w := range workloads {
		t.Run(w.name, w.finish)
	}
	if url, ok := urls["django"]; ok {
		t.Run("django/cache", func(t *testing.T) {
			require.NoError(t, expect(nil, url+"/check_cache", "kept"))
		})
	}
}

const proxyName = "shop"

type fixture struct {
	*cluster.Cluster
	proxy cluster.Proxy
}

func newFixture(t *testing.T, proxyFlags ...string) *fixture {
	f := startCluster(t)
	f.proxy = f.startProxy(t, proxyName, proxyFlags)
	return f
}

// startCluster returns a fixture without a proxy.
func startCluster(t *testing.T, nodeFlags ...string) *fixture {
	build.DependOnSources(t)
	binaries, err := cluster.Build(t.Context())
	require.NoError(t, err)

	c, err := cluster.Start(t.Context(), cluster.Options{
		Binaries: binaries, Nodes: 2, Monitors: 1, Secure: true, Dir: t.TempDir(), NodeFlags: nodeFlags,
	})
	require.NoError(t, err)
	t.Cleanup(c.Close)

	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	require.NoError(t, c.WaitReady(ctx))
	return &fixture{Cluster: c}
}

func (f *fixture) startProxy(t *testing.T, name string, flags []string) cluster.Proxy {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()

	proxy, err := f.StartProxy(ctx, cluster.ProxyOptions{Name: name, Flags: flags})
	require.NoError(t, err)
	return proxy
}

// startApplications starts the installed applications, and returns their URLs by name and their workloads.
func (f *fixture) startApplications(t *testing.T) (map[string]string, []*workload) {
	urls := map[string]string{}
	var workloads []*workload
	for _, app := range applications {
		dir := f.configure(t, app)
		command := app.prepare(t, dir)
		if command == nil {
			missing := app.name + " or its Redis library is not installed: see CONTRIBUTING.md"
			require.Empty(t, os.Getenv("CI"), missing)
			t.Run(app.name, func(t *testing.T) { t.Skip(missing) })
			continue
		}

		url := f.serve(t, dir, command)
		urls[app.name] = url
		if app.sessions {
			workloads = append(workloads, newSession(t, app.name, url, "ada"), newSession(t, app.name, url, "bob"))
		}
		for _, path := range app.counters {
			workloads = append(workloads, newCounter(app.name, url, path, 3))
		}
		if app.throttle != "" {
			workloads = append(workloads, newCounter(app.name, url, app.throttle, 1))
		}
	}
	return urls, workloads
}

// failOver applies fault to a map's primary as soon as a failover is possible, and waits until another node serves. It
// returns the former primary.
func (f *fixture) failOver(t *testing.T, mapName string, fault func(node string) error) (primary string) {
	await(t, "a failover is possible", func(ctx context.Context) (possible bool) {
		primary, possible = f.servingPrimary(ctx, mapName)
		return possible
	})

	require.NoError(t, fault(primary))
	await(t, "the standby is promoted", func(ctx context.Context) bool {
		current, _ := f.servingPrimary(ctx, mapName)
		return current != "" && current != primary
	})
	return primary
}

// servingPrimary returns a map's primary, or "" unless it is known to serve.
func (f *fixture) servingPrimary(ctx context.Context, mapName string) (primary string, canFailOver bool) {
	status, err := f.Status(ctx)
	if err != nil {
		return "", false
	}

	for _, m := range status.Maps {
		if m.Name == mapName && m.Serving {
			return m.Primary, m.Failover.Possible
		}
	}
	return "", false
}

// await polls until done reports true. It stops the test early if a workload has failed.
func await(t *testing.T, what string, done func(context.Context) bool) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()

	for !done(ctx) {
		if t.Failed() {
			t.FailNow()
		}
		require.NoError(t, ctx.Err(), "waiting until %s", what)
		time.Sleep(20 * time.Millisecond)
	}
}
