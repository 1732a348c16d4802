package libraries

import (
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testsize"
)

// The applications and job queues run with their production settings, through injected faults.
func TestDev_ServesFrameworks(t *testing.T) {
	testsize.FullOnly(t)
	f := &fixture{proxy: startDev(t)}
	urls, workloads := f.startApplications(t)
	queues, producers := startQueues(t, f.proxy)

	underLoad(t, slices.Concat(workloads, producers), func() {
		f.injectFault(t, "failover")
		f.injectFault(t, "lose-answer")
	})

	for _, q := range queues {
		q.drain(t)
	}
	for _, w := range workloads {
		t.Run(w.name, w.finish)
	}
	if url, ok := urls["django"]; ok {
		require.NoError(t, expect(nil, url+"/check_cache", "cleared"))
	}
}

// startDev runs understudy dev until the test ends.
func startDev(t *testing.T) cluster.Proxy {
	build.DependOnSources(t)
	binaries, err := cluster.Build(t.Context())
	require.NoError(t, err)
	free, err := cluster.FreeAddresses(t.Context(), 1)
	require.NoError(t, err)

	dir := t.TempDir()
	dev := cluster.Proxy{Address: free[0], PasswordFile: filepath.Join(dir, "password")}
	require.NoError(t, os.WriteFile(dev.PasswordFile, []byte("any-password"), 0o600))

	startGroup(t, groupCommand(t, dir, []string{binaries.Client, "dev", "--listen", dev.Address}))
	awaitListening(t, dev.Address)
	return dev
}

func (f *fixture) injectFault(t *testing.T, name string) {
	request, err := http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+f.proxy.Address+"/v1/faults/"+name, nil)
	require.NoError(t, err)
	response, err := (&http.Client{Timeout: patience}).Do(request)
	require.NoError(t, err)
	defer response.Body.Close()
	require.Equal(t, http.StatusNoContent, response.StatusCode)
}
