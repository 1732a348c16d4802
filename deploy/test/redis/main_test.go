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
	m.Run()
}

// requireProgram skips the test outside the full suite, or if name is not installed. In CI, the latter fails it.
func requireProgram(t *testing.T, name string) {
	t.Helper()
	testsize.FullOnly(t)
	build.DependOnSources(t)

	if _, err := exec.LookPath(name); err != nil {
		missing := name + " is not installed (conda-forge: package redis-server)"
		require.Empty(t, os.Getenv("CI"), missing)
		t.Skip(missing)
	}
}

var buildOnce = sync.OnceValues(func() (cluster.Binaries, error) { return cluster.Build(context.Background()) })

// startCluster starts a monitor and a node, and waits until they serve.
func startCluster(t *testing.T, secure bool) *cluster.Cluster {
	t.Helper()
	return startNodes(t, 1, secure)
}

// startPair starts a cluster with two replicas, which the read cache needs. It has the map shop, because FLUSHALL would reject
// the map default.
func startPair(t *testing.T) *cluster.Cluster {
	t.Helper()
	c := startNodes(t, 2, false)
	require.NoError(t, c.CreateMap(patientContext(t), "shop"))
	return c
}

func startNodes(t *testing.T, nodes int, secure bool) *cluster.Cluster {
	t.Helper()
	binaries, err := buildOnce()
	require.NoError(t, err)

	c, err := cluster.Start(t.Context(), cluster.Options{Binaries: binaries, Nodes: nodes, Monitors: 1, Dir: t.TempDir(), Secure: secure})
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

func patientContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	t.Cleanup(cancel)
	return ctx
}
