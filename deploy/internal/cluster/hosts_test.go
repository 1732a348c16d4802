package cluster

import (
	"os/exec"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// fakeHosts records the names of the processes that it starts.
type fakeHosts struct {
	addresses map[string]string

	mu      sync.Mutex // guards started
	started []string
}

func (f *fakeHosts) Address(process string) string { return f.addresses[process] }

func (f *fakeHosts) Start(process string, cmd *exec.Cmd) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.started = append(f.started, process)
	return cmd.Start()
}

func TestHosts_StartsProcessesOnAssignedHosts(t *testing.T) {
	free, err := FreeAddresses(t.Context(), 3)
	require.NoError(t, err)
	hosts := &fakeHosts{addresses: map[string]string{"m1": free[0], "app1": free[1], "app2": free[2]}}
	opts := testOptions(t)
	opts.Hosts = hosts
	opts.Route = func(string, string, string) (string, error) { panic("unexpected call to Route") }
	c := start(t, opts)
	requireReady(t, c)
	require.Equal(t, "http://"+free[0], c.MonitorURL())
	require.Equal(t, "http://"+free[2], c.URL("app2"))
	require.NoError(t, c.Kill("app2"))
	require.NoError(t, c.Start("app2"))
	slices.Sort(hosts.started)
	require.Equal(t, []string{"app1", "app2", "app2", "m1"}, hosts.started)
}
