package e2e

import (
	"os/exec"
	"strconv"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/netns"
)

// withNamespaces runs every process in its own network namespace. It skips the test if namespaces are unavailable.
func withNamespaces(f *fixture, o *cluster.Options) {
	f.t.Helper()
	if errNoNetwork != nil {
		f.t.Skipf("virtual network unavailable: %v", errNoNetwork)
	}
	network, err := netns.New()
	require.NoError(f.t, err)
	f.t.Cleanup(func() { require.NoError(f.t, network.Close()) })
	f.net, f.hosts = network, map[string]*netns.Host{}
	names := []string{"m1"}
	for i := range o.Nodes {
		names = append(names, "app"+strconv.Itoa(i+1))
	}
	for _, n := range names {
		f.hosts[n], err = network.Add(n)
		require.NoError(f.t, err)
	}
	o.Hosts = hostMap(f.hosts)
	if !o.Secure { // reachable only from this network
		o.MonitorFlags = append(o.MonitorFlags, "-insecure")
		o.NodeFlags = append(o.NodeFlags, "-insecure")
	}
}

// hostMap maps process names to their hosts.
type hostMap map[string]*netns.Host

func (m hostMap) Address(process string) string { return m[process].Address() + ":8080" }

func (m hostMap) Start(process string, cmd *exec.Cmd) error { return m[process].Start(cmd) }

// withPartitionableLinks makes the links between processes partitionable, using namespaces if available and forwarders
// otherwise.
func withPartitionableLinks(f *fixture, o *cluster.Options) {
	if errNoNetwork != nil {
		withForwarders(f, o)
		return
	}
	withNamespaces(f, o)
}

func threeNodes(_ *fixture, o *cluster.Options) { o.Nodes = 3 }
