package e2e

import (
	"os/exec"
	"strconv"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/netns"
)

// withNamespaces gives every process a network namespace of its own. Where the system
// has none the test is skipped, with the reason.
func withNamespaces(f *fixture, o *cluster.Options) {
	f.t.Helper()
	if errNoNetwork != nil {
		f.t.Skipf("there can be no network for this test: %v", errNoNetwork)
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
	o.Hosts = rack(f.hosts)
	if !o.Secure { // only the hosts of this network reach them
		o.MonitorFlags = append(o.MonitorFlags, "-insecure")
		o.NodeFlags = append(o.NodeFlags, "-insecure")
	}
}

// rack is the machines of a cluster, by the name of what runs on them.
type rack map[string]*netns.Host

func (r rack) Address(process string) string { return r[process].Address() + ":8080" }

func (r rack) Start(process string, cmd *exec.Cmd) error { return r[process].Start(cmd) }

// withPartitionableLinks makes the links between processes such that they can be cut: with
// namespaces, and with forwarders where there can be none.
func withPartitionableLinks(f *fixture, o *cluster.Options) {
	if errNoNetwork != nil {
		withForwarders(f, o)
		return
	}
	withNamespaces(f, o)
}

// threeNodes gives the cluster a third node.
func threeNodes(_ *fixture, o *cluster.Options) { o.Nodes = 3 }
