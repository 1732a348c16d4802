package integration

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/skew"
	"understudy.example/pkg/transport/dialer"
	"understudy.example/pkg/transport/secure"
)

const (
	monitorName    = "m1"
	monitorAddress = "m1:8080"
	clientHost     = "client" // source of the test's requests
	// segmentBytes is small so that journals are trimmed during a test.
	segmentBytes = 256 << 10
)

// cluster is a set of monitors and nodes running in a synctest bubble.
type cluster struct {
	t      *testing.T
	net    *memnet.Net
	seed   uint64    // for faults and loads
	skew   skew.Seed // for link delays and the phases of processes
	logs   *logBuffer
	dir    string // parent of the monitors' data directories
	secret string // contents of the secret file, if the cluster uses one
	opts   clusterOptions

	monitors     map[string]*process
	loadTarget   string        // address through which loads send requests
	loadInterval time.Duration // interval between a load writer's requests
	nodes        map[string]*node
	// extraNodes holds the processes running on cloned data directories, by host.
	extraNodes map[string]*extraNode
	http       *client
	ledger     *ledger
	clocks     map[string]*machineClock // see [cluster.clock]

	logDisks map[string]*logDisk // for each monitor's current process
	stalls   monitorStalls
	bucket   *bucketStore // nil without a bucket
}

type clusterOptions struct {
	nodes       int
	replicas    int  // replication factor; 0 means all nodes
	monitors    int  // 0 means 1
	copyOnWrite bool // simulate a copy-on-write file system such as btrfs
	settings    func(*protocol.Settings)
	monitor     func(o *monitor.Options)
	node        func(name string, o *appnode.Options)
	network     func(name string, n daemon.Network) daemon.Network
	secret      bool // enable TLS
	witness     bool // see twoMachines
	unskewed    bool // links have only their configured delay
}

// process is one incarnation of a daemon.
type process struct {
	cancel context.CancelFunc
	done   chan struct{}
	err    error // set before done is closed
}

// node is a machine's disk and its current process, if any.
type node struct {
	*process
	mem  *memdisk.Disk
	disk *memdisk.Faulty
}

// withCluster starts a cluster, waits until it is in sync, and runs scenario.
func withCluster(t *testing.T, o clusterOptions, scenario func(t *testing.T, c *cluster)) {
	t.Helper()
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, dir, o)
		for _, name := range c.monitorNames() {
			c.startMonitor(name)
		}
		for _, name := range c.nodeNames() {
			c.start(name)
		}
		c.waitReplicas()
		c.eventually("all nodes are registered", func() bool { return len(c.mapStatus().Spares) == o.nodes-c.replicationFactor() })
		if o.witness {
			c.waitWitnessHealthy()
		}
		scenario(t, c)
	})
}

func twoNodes() clusterOptions   { return clusterOptions{nodes: 2} }
func threeNodes() clusterOptions { return clusterOptions{nodes: 3} }

func newCluster(t *testing.T, dir string, o clusterOptions) *cluster {
	c := &cluster{
		t: t, seed: 1, dir: dir, secret: secure.GenerateSecret(), opts: o, logs: &logBuffer{},
		nodes: map[string]*node{}, extraNodes: map[string]*extraNode{}, ledger: newLedger(t),
		monitors: map[string]*process{}, loadTarget: monitorAddress, loadInterval: 10 * time.Millisecond,
	}
	c.skew = skew.New(t)
	c.net = c.skew.Network()
	if o.unskewed {
		c.net.Skew(nil)
	}
	c.logDisks = map[string]*logDisk{}
	c.clocks = map[string]*machineClock{}
	c.http = newClient(c.clientDial(clientHost))
	for _, name := range c.monitorNames() {
		c.http.monitors = append(c.http.monitors, monitorAt(name))
	}
	for i := range o.nodes {
		c.nodes[fmt.Sprintf("app%d", i+1)] = newNode(c.newDisk())
	}
	// Cleanups run in reverse order, so the logs are printed after any failure, including one during shutdown.
	t.Cleanup(func() { c.logs.printIfFailed(t) })
	if o.witness {
		c.addBucketStore()
	}
	t.Cleanup(c.stop)
	return c
}

// stop shuts the cluster down as an operator would, monitors first.
func (c *cluster) stop() {
	c.net.HealAll()
	for _, host := range c.hosts() {
		c.net.Unfreeze(host)
	}
	for _, name := range c.monitorNames() {
		c.stopMonitor(name)
	}
	for host := range c.extraNodes {
		c.removeExtraNode(host)
	}
	for _, name := range c.nodeNames() {
		c.stopNode(name)
	}
	c.http.close()
	c.net.Close()
}

func (c *cluster) nodeNames() []string {
	var names []string
	for name := range c.nodes {
		names = append(names, name)
	}
	slices.Sort(names)
	return names
}

// replicationFactor returns the configured number of replicas.
func (c *cluster) replicationFactor() int { return cmp.Or(c.opts.replicas, len(c.nodes)) }

func (c *cluster) network(name, host string) daemon.Network {
	h := c.net.Host(host)
	d := dialer.New(h.Lookup, h.Dial)
	n := daemon.Network{Listen: h.Listen, Dial: withoutClosingAlerts(d.Dial), Preresolve: d.Prefetch, IsMemberHost: d.IsPrefetched}
	if c.opts.network != nil {
		return c.opts.network(name, n)
	}
	return n
}

func startProcess(fn func(ctx context.Context) error) *process {
	ctx, cancel := context.WithCancel(context.Background())
	p := &process{cancel: cancel, done: make(chan struct{})}
	go func() {
		defer close(p.done)
		p.err = fn(ctx)
	}()
	return p
}

func (p *process) running() bool {
	if p == nil {
		return false
	}
	select {
	case <-p.done:
		return false
	default:
		return true
	}
}

// stop cancels the process and waits for it to exit.
func (p *process) stop() error {
	p.cancel()
	<-p.done
	return p.err
}

func (c *cluster) startFirstMonitor() { c.startMonitor(monitorName) }

// crashFirstMonitor kills the monitor without a graceful shutdown.
func (c *cluster) crashFirstMonitor() { c.crashMonitor(monitorName) }

func address(name string) string { return name + ":8081" }

func (c *cluster) start(name string) { c.startOn(c.nodes[name], name, c.http.host(name)) }

// startOn starts a node process with the given name on host.
func (c *cluster) startOn(n *node, name, host string) {
	o := appnode.DefaultOptions()
	o.Name, o.Listen, o.Encryption = name, address(host), c.encryption(name)
	o.Advertise = c.http.aliases[o.Listen]
	o.Data, o.Files = "/data", n.disk
	o.Monitors = c.monitorAddresses()
	o.SegmentBytes, o.SnapshotBytes = segmentBytes, 4*segmentBytes
	o.Network, o.Log = c.network(name, host), c.logs.logger()
	o.WallClock, o.Uptime = c.clock(host).wall, c.clock(host).uptime
	if c.opts.node != nil {
		c.opts.node(name, &o)
	}
	c.logs.logAction(name + " starts on " + host)
	n.process = startProcess(func(ctx context.Context) error {
		time.Sleep(c.skew.Offset("start of " + name))
		return appnode.Run(ctx, o)
	})
}

// stopNode shuts a node down gracefully, like SIGTERM.
func (c *cluster) stopNode(name string) {
	if n := c.nodes[name]; n.running() {
		require.NoError(c.t, n.stop(), name)
	}
	c.net.Crash(c.http.host(name))
}

// crash kills a node like SIGKILL: it immediately loses access to the network and its disk.
func (c *cluster) crash(name string) {
	c.logs.logAction(name + " crashes")
	c.net.Crash(c.http.host(name))
	c.nodes[name].kill()
}

// powerOff kills a node without closing its connections, so its peers can only time out.
func (c *cluster) powerOff(name string) {
	c.logs.logAction(name + " loses power")
	c.net.PowerOff(c.http.host(name))
	c.nodes[name].kill()
}

// kill terminates the process. Its disk retains everything written.
func (n *node) kill() {
	n.mem = n.mem.Kill()
	_ = n.stop() // the exit error of a crash is irrelevant
	n.disk = memdisk.NewFaulty(n.mem)
}

// wipe gives a stopped node an empty disk.
func (c *cluster) wipe(name string) {
	c.nodes[name] = newNode(c.newDisk())
}

func (c *cluster) newDisk() *memdisk.Disk {
	m := memdisk.New()
	if c.opts.copyOnWrite {
		m.CopyOnWrite()
	}
	return m
}

// freeze suspends a process's sockets, like SIGSTOP.
func (c *cluster) freeze(name string) {
	c.logs.logAction(name + " freezes")
	c.net.Freeze(c.http.host(name))
}

func (c *cluster) unfreeze(name string) {
	c.logs.logAction(name + " resumes")
	c.net.Unfreeze(c.http.host(name))
}

// setLink configures both directions between two hosts.
func (c *cluster) setLink(a, b string, l memnet.Link) {
	c.net.SetLink(a, b, l)
	c.net.SetLink(b, a, l)
}
