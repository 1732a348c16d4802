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
	"understudy.example/pkg/transport/dialer"
	"understudy.example/pkg/transport/secure"
)

const (
	monitorName    = "m1"
	monitorAddress = "m1:8080"
	clientHost     = "client" // where the tests' own requests come from
	// segmentBytes is small, so that journals are trimmed within a test.
	segmentBytes = 256 << 10
)

// cluster is a monitor and its nodes in a bubble.
type cluster struct {
	t      *testing.T
	net    *memnet.Net
	seed   uint64
	logs   *logBuffer
	dir    string // of the monitor
	secret string // a line of the secret file, if the cluster has one
	opts   clusterOptions

	monitors map[string]*process
	via      string        // the address of the monitor that loads go through
	pace     time.Duration // between two requests of a writer of a load
	nodes    map[string]*node
	// extraNodes are processes on copies of nodes' directories, by their hosts.
	extraNodes map[string]*extraNode
	http       *client
	ledger     *ledger

	logDisks map[string]*logDisk // of the monitors' present processes
	stalls   monitorStalls
	lan      *lan         // nil without a virtual address
	bucket   *bucketStore // nil without a bucket
}

type clusterOptions struct {
	nodes       int
	replicas    int  // wanted; 0: one on every node
	monitors    int  // 0: one
	copyOnWrite bool // disks copy on write, as btrfs does
	settings    func(*protocol.Settings)
	monitor     func(o *monitor.Options)
	node        func(name string, o *appnode.Options)
	network     func(name string, n daemon.Network) daemon.Network
	secret      bool // connections are encrypted
	bucket      bool // see twoMachines
}

// process is one life of a daemon.
type process struct {
	cancel context.CancelFunc
	ended  chan struct{}
	err    error // set before ended is closed
}

// node is a machine with a disk, and the process on it, if one runs.
type node struct {
	*process
	mem  *memdisk.Disk
	disk *memdisk.Faulty
}

// withCluster runs a scenario on a cluster that was started and is in sync.
func withCluster(t *testing.T, o clusterOptions, scenario func(t *testing.T, c *cluster)) {
	t.Helper()
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, dir, o)
		for _, name := range c.monitorNames() {
			c.startMonitorOf(name)
		}
		for _, name := range c.names() {
			c.start(name)
		}
		c.waitReplicas()
		c.eventually("all nodes are known", func() bool { return len(c.mapStatus().Spares) == o.nodes-c.replicationFactor() })
		if o.bucket {
			c.waitWitnessHealthy()
		}
		scenario(t, c)
	})
}

func twoNodes() clusterOptions   { return clusterOptions{nodes: 2} }
func threeNodes() clusterOptions { return clusterOptions{nodes: 3} }

func newCluster(t *testing.T, dir string, o clusterOptions) *cluster {
	c := &cluster{
		t: t, seed: 1, dir: dir, secret: secure.NewLine(), opts: o, logs: &logBuffer{},
		nodes: map[string]*node{}, extraNodes: map[string]*extraNode{}, ledger: newLedger(t), monitors: map[string]*process{}, via: monitorAddress, pace: 10 * time.Millisecond,
	}
	c.net = memnet.New(c.seed)
	c.logDisks = map[string]*logDisk{}
	c.http = newClient(c.clientDial(clientHost))
	for _, name := range c.monitorNames() {
		c.http.monitors = append(c.http.monitors, monitorAt(name))
	}
	for i := range o.nodes {
		c.nodes[fmt.Sprintf("app%d", i+1)] = newNode(c.newDisk())
	}
	// Last in, first out: the logs are printed after a failure, however it ended.
	t.Cleanup(func() { c.logs.printIfFailed(t) })
	if o.bucket {
		c.addBucketStore()
	}
	t.Cleanup(c.stop)
	return c
}

// stop ends everything, as a person would: the monitor first.
func (c *cluster) stop() {
	c.net.HealAll()
	for _, host := range c.hosts() {
		c.net.Unfreeze(host)
	}
	for _, name := range c.monitorNames() {
		c.stopMonitorOf(name)
	}
	for host := range c.extraNodes {
		c.removeExtraNode(host)
	}
	for _, name := range c.names() {
		c.stopNode(name)
	}
	c.http.close()
	c.net.Close()
}

func (c *cluster) names() []string {
	var names []string
	for name := range c.nodes {
		names = append(names, name)
	}
	slices.Sort(names)
	return names
}

// replicationFactor returns how many copies are wanted.
func (c *cluster) replicationFactor() int { return cmp.Or(c.opts.replicas, len(c.nodes)) }

func (c *cluster) network(name, host string) daemon.Network {
	h := c.net.Host(host)
	d := dialer.New(h.Lookup, h.Dial)
	n := daemon.Network{Listen: h.Listen, Dial: withoutClosingAlerts(d.Dial), Learn: d.Learn, Known: d.Known}
	if c.opts.network != nil {
		return c.opts.network(name, n)
	}
	return n
}

func startProcess(fn func(ctx context.Context) error) *process {
	ctx, cancel := context.WithCancel(context.Background())
	p := &process{cancel: cancel, ended: make(chan struct{})}
	go func() {
		defer close(p.ended)
		p.err = fn(ctx)
	}()
	return p
}

func (p *process) running() bool {
	if p == nil {
		return false
	}
	select {
	case <-p.ended:
		return false
	default:
		return true
	}
}

// stop asks the process to end, and waits for it.
func (p *process) stop() error {
	p.cancel()
	<-p.ended
	return p.err
}

func (c *cluster) startMonitor() { c.startMonitorOf(monitorName) }

// crashMonitor ends the monitor without a word.
func (c *cluster) crashMonitor() { c.crashMonitorOf(monitorName) }

func address(name string) string { return name + ":8081" }

func (c *cluster) start(name string) { c.startOn(c.nodes[name], name, c.http.host(name)) }

// startOn starts a process of that name on a machine of its own.
func (c *cluster) startOn(n *node, name, host string) {
	o := appnode.DefaultOptions()
	o.Name, o.Listen, o.Encryption = name, address(host), c.encryption(name)
	o.Advertise = c.http.aliases[o.Listen]
	o.Data, o.Files = "/data", n.disk
	o.Monitors = c.monitorAddresses()
	o.SegmentBytes, o.SnapshotBytes = segmentBytes, 4*segmentBytes
	o.Network, o.Log = c.network(name, host), c.logs.logger()
	if c.opts.node != nil {
		c.opts.node(name, &o)
	}
	c.logs.note(name + " starts on " + host)
	n.process = startProcess(func(ctx context.Context) error { return appnode.Run(ctx, o) })
}

// stopNode has a node end by itself, as SIGTERM does.
func (c *cluster) stopNode(name string) {
	if n := c.nodes[name]; n.running() {
		require.NoError(c.t, n.stop(), name)
	}
	c.net.Crash(c.http.host(name))
}

// crash ends a node's process as kill -9 does: from this moment on it reaches
// neither the network nor its disk.
func (c *cluster) crash(name string) {
	c.logs.note(name + " crashes")
	c.net.Crash(c.http.host(name))
	c.nodes[name].kill()
}

// powerOff ends a node without a word on the network: its peers hear silence.
func (c *cluster) powerOff(name string) {
	c.logs.note(name + " loses its power")
	c.net.PowerOff(c.http.host(name))
	c.nodes[name].kill()
}

// kill ends the process. Its disk keeps what was written.
func (n *node) kill() {
	n.mem = n.mem.Kill()
	_ = n.stop() // how a crash ends does not matter
	n.disk = memdisk.NewFaulty(n.mem)
}

// wipe gives a node an empty disk. The node must not run.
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

// freeze stops a node's sockets, as SIGSTOP would.
func (c *cluster) freeze(name string) {
	c.logs.note(name + " freezes")
	c.net.Freeze(c.http.host(name))
}

func (c *cluster) unfreeze(name string) {
	c.logs.note(name + " goes on")
	c.net.Unfreeze(c.http.host(name))
}

// link sets both directions between two hosts.
func (c *cluster) link(a, b string, l memnet.Link) {
	c.net.SetLink(a, b, l)
	c.net.SetLink(b, a, l)
}
