package libraries

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testsize"
)

// Workers die only at the start of a handler, and no message times out while its worker lives. Every message must
// therefore complete exactly once, at any speed.
func TestMessenger_HandlesEveryMessage(t *testing.T) {
	testsize.FullOnly(t)
	requireMessenger(t)

	f := newFixture(t)
	proxies := map[string]cluster.Proxy{"a": f.proxy, "b": f.startProxy(t, "second", nil)} // by worker
	m := newMessenger(t, f)
	producers := []*workload{{name: m.name, clients: 1, step: m.enqueue}}

	workers := map[string]*exec.Cmd{}
	for name, proxy := range proxies {
		workers[name] = m.work(t, "work", name, proxy)
	}

	for name, proxy := range proxies {
		t.Logf("killing worker %s and the primary, and restarting both", name)
		underLoad(t, producers, func() {
			m.killInHandler(t, name, workers[name])
			killed := f.failOver(t, "default", f.Kill)
			require.NoError(t, f.Start(killed))
			workers[name] = m.work(t, "work", name, proxy)
		})
		m.drain(t)
	}

	t.Log("replacing both workers with one of another name")
	underLoad(t, producers, func() {
		for name, worker := range workers {
			m.killInHandler(t, name, worker)
		}
		m.work(t, "rescue", "c", f.proxy)
	})
	m.drain(t)

	for id, runs := range m.completions(t) {
		require.Equal(t, 1, runs, "runs of message %s", id)
	}
}

func requireMessenger(t *testing.T) {
	if !succeeds(t, "php", "-r", "require 'Symfony/Component/Messenger/Bridge/Redis/autoload.php'; new Redis();") {
		requireInstalled(t, nil)
	}
}

// messenger runs testdata/messenger with the guide's configuration.
type messenger struct {
	*jobQueue
	exports string
}

// newMessenger starts the producer.
func newMessenger(t *testing.T, f *fixture) messenger {
	m := messenger{&jobQueue{name: "messenger", dir: t.TempDir()}, f.guideBlocks(t, "MESSENGER_TRANSPORT_DSN")}
	require.NoError(t, os.CopyFS(m.dir, os.DirFS("testdata/messenger")))
	require.NoError(t, os.WriteFile(filepath.Join(m.dir, "completed"), nil, 0o600))

	m.startProducer(t, m.command(t, "produce", "", f.proxy))
	return m
}

func (m messenger) command(t *testing.T, role, name string, proxy cluster.Proxy) *exec.Cmd {
	cmd := groupCommand(t, m.dir, []string{"sh", "-ec", m.exports + "exec php app.php " + role})
	cmd.Env = append(os.Environ(), "REDIS_URL="+proxyURL(t, proxy, "redis"), "WORKER_NAME="+name)
	return cmd
}

func (m messenger) work(t *testing.T, role, name string, proxy cluster.Proxy) *exec.Cmd {
	worker := m.command(t, role, name, proxy)
	worker.Stdout = worker.Stderr
	startGroup(t, worker)
	return worker
}

// killInHandler kills a worker once it has received another message. It thus fails the test if the worker has exited.
func (m messenger) killInHandler(t *testing.T, name string, worker *exec.Cmd) {
	request := filepath.Join(m.dir, "hang-"+name)
	require.NoError(t, os.WriteFile(request, nil, 0o600))
	await(t, "worker "+name+" receives a message", func(context.Context) bool {
		_, err := os.Stat(request)
		return errors.Is(err, os.ErrNotExist)
	})

	require.NoError(t, worker.Process.Kill())
}
