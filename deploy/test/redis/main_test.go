package redis

import (
	"context"
	"os"
	"os/exec"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testenv"
	"understudy.example/pkg/testkit/testsize"
)

const (
	seedVariable     = "UNDERSTUDY_SEED"
	programsVariable = "UNDERSTUDY_PROGRAMS"
	// patience bounds each wait, only so that a hang fails with a useful message.
	patience = 3 * time.Minute
)

func TestMain(m *testing.M) {
	testenv.Reset(seedVariable, programsVariable)
	_ = os.Unsetenv("REDISCLI_AUTH")

	var err error
	if testNodeDir, err = os.MkdirTemp("", "node"); err != nil {
		panic(err)
	}
	defer os.RemoveAll(testNodeDir)
	m.Run()
}

// requireProgram skips the test outside the full suite, or if name is not installed. In CI, the latter fails it.
func requireProgram(t *testing.T, name string) {
	t.Helper()
	testsize.FullOnly(t)
	build.DependOnSources(t)

	if _, err := exec.LookPath(name); err != nil {
		missing := name + " is not installed: see .ci/install"
		require.Empty(t, os.Getenv("CI"), missing)
		t.Skip(missing)
	}
}

var buildOnce = sync.OnceValues(func() (cluster.Binaries, error) { return cluster.Build(context.Background()) })

// startCluster starts a monitor and a node, and waits until they serve.
func startCluster(t *testing.T, secure bool) *cluster.Cluster {
	t.Helper()
	return startWith(t, func(o *cluster.Options) { o.Nodes, o.Secure = 1, secure })
}

// startPair starts a cluster with two replicas, which the read cache needs. It has the map shop, because FLUSHALL would reject
// the map default.
func startPair(t *testing.T) *cluster.Cluster {
	t.Helper()
	return inPrimary.startPair(t)
}

// startWith starts a monitor and two nodes, unless configure changes that, and waits until they serve.
func startWith(t testing.TB, configure func(*cluster.Options)) *cluster.Cluster {
	t.Helper()
	binaries, err := buildOnce()
	require.NoError(t, err)

	o := cluster.Options{Binaries: binaries, Nodes: 2, Monitors: 1, Dir: t.TempDir()}
	configure(&o)
	c, err := cluster.Start(context.WithoutCancel(t.Context()), o) // Cleanups still read metrics.
	require.NoError(t, err)
	t.Cleanup(c.Close)
	require.NoError(t, c.WaitReady(patientContext(t)))
	return c
}

func startProxy(t *testing.T, c *cluster.Cluster, flags ...string) cluster.Proxy {
	t.Helper()
	proxy, err := c.StartProxy(patientContext(t), cluster.ProxyOptions{Name: "proxy", Flags: flags})
	require.NoError(t, err)
	return proxy
}

// startNamedProxy starts one of several proxies, and returns its address. In a secure cluster, each has its own login.
func startNamedProxy(t testing.TB, c *cluster.Cluster, name string, flags ...string) string {
	t.Helper()
	proxy, err := c.StartProxy(patientContext(t), cluster.ProxyOptions{Name: name, Flags: flags})
	require.NoError(t, err)
	return proxy.Address
}

func patientContext(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	t.Cleanup(cancel)
	return ctx
}
