package framework

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/skew"
	"understudy.example/pkg/transport/secure"
)

// Names and sizes that all clusters share. The monitor is the first one.
const (
	MonitorName    = "m1"
	MonitorAddress = "m1:8080"
	ClientHost     = "client" // source of the test's requests
	// SegmentBytes is small so that journals are trimmed during a test.
	SegmentBytes = 256 << 10
)

// Cluster is a set of monitors and nodes running in a synctest bubble.
type Cluster struct {
	// The operations are grouped by what they act on.
	Nodes    Nodes
	Monitors Monitors
	Machines Machines
	Network  Network
	Disks    Disks
	Clients  Clients
	Admin    Admin

	T      *testing.T
	Net    *memnet.Net
	Seed   uint64    // for faults and loads
	skew   skew.Seed // for link delays and the phases of processes
	Logs   *LogBuffer
	Dir    string // parent of the monitors' data directories
	Secret string // contents of the secret file, if the cluster uses one
	Opts   Options

	LoadTarget   string        // address through which loads send requests
	LoadInterval time.Duration // interval between a load writer's requests
	// ExtraNodes holds the processes running on cloned data directories, by host.
	ExtraNodes map[string]*ExtraNode
	HTTP       *HTTPClient
	Ledger     *Ledger
	clocks     map[string]*MachineClock // see [Cluster.Clock]

	LogDisks map[string]*LogDisk // for each monitor's current process
	stalls   monitorStalls
	Bucket   *bucketStore // nil without a bucket
}

// Options describes a cluster. Its functions may be nil, and otherwise modify the defaults.
type Options struct {
	Nodes       int
	Replicas    int  // replication factor; 0 means all nodes
	Monitors    int  // 0 means 1
	CopyOnWrite bool // simulate a copy-on-write file system such as btrfs
	Settings    func(*protocol.Settings)
	Monitor     func(o *monitor.Options)
	Node        func(name string, o *appnode.Options)
	Network     func(name string, n daemon.Network) daemon.Network
	Secret      bool // enable TLS
	Witness     bool // see TwoMachines
	unskewed    bool // links have only their configured delay
}

// Process is one incarnation of a daemon.
type Process struct {
	Cancel context.CancelFunc
	Done   chan struct{}
	Err    error // set before Done is closed
}

// WithCluster starts a cluster, waits until it is in sync, and runs scenario.
func WithCluster(t *testing.T, o Options, scenario func(t *testing.T, c *Cluster)) {
	t.Helper()
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		c := NewCluster(t, dir, o)
		for _, name := range c.Monitors.Names() {
			c.Monitors.Start(name)
		}
		for _, name := range c.Nodes.Names() {
			c.Nodes.Start(name)
		}
		c.WaitReplicas()
		c.Eventually("all nodes are registered", func() bool { return len(c.MapStatus().Spares) == o.Nodes-c.ReplicationFactor() })
		if o.Witness {
			c.Machines.WaitWitnessHealthy()
		}
		scenario(t, c)
	})
}

// TwoNodes returns the options for a pair with one monitor.
func TwoNodes() Options { return Options{Nodes: 2} }

// ThreeNodes returns the options for three replicas with one monitor.
func ThreeNodes() Options { return Options{Nodes: 3} }

// NewCluster returns a cluster with no running process. The caller must be in a synctest bubble.
func NewCluster(t *testing.T, dir string, o Options) *Cluster {
	c := &Cluster{
		T: t, Seed: 1, Dir: dir, Secret: secure.GenerateSecret(), Opts: o, Logs: &LogBuffer{},
		ExtraNodes: map[string]*ExtraNode{}, Ledger: newLedger(t),
		LoadTarget: MonitorAddress, LoadInterval: 10 * time.Millisecond,
	}
	c.Nodes = Nodes{c, map[string]*Node{}}
	c.Monitors = Monitors{c, map[string]*Process{}}
	c.Machines = Machines{c}
	c.Network = Network{c}
	c.Disks = Disks{c}
	c.Clients = Clients{c}
	c.Admin = Admin{c}

	c.skew = skew.New(t)
	c.Net = c.skew.Network()
	if o.unskewed {
		c.Net.Skew(nil)
	}
	c.LogDisks = map[string]*LogDisk{}
	c.clocks = map[string]*MachineClock{}
	c.HTTP = NewClient(c.ClientDial(ClientHost))
	for _, name := range c.Monitors.Names() {
		c.HTTP.Monitors = append(c.HTTP.Monitors, MonitorAt(name))
	}
	for i := range o.Nodes {
		c.Nodes.ByName[fmt.Sprintf("app%d", i+1)] = NewNode(c.Disks.NewDisk())
	}
	// Cleanups run in reverse order, so the logs are printed after any failure, including one during shutdown.
	t.Cleanup(func() { c.Logs.PrintIfFailed(t) })
	if o.Witness {
		c.Machines.AddBucketStore()
	}
	t.Cleanup(c.stop)
	return c
}

// stop shuts the cluster down as an operator would, monitors first.
func (c *Cluster) stop() {
	c.Net.HealAll()
	for _, host := range c.Network.Hosts() {
		c.Net.Unfreeze(host)
	}
	for _, name := range c.Monitors.Names() {
		c.Monitors.Stop(name)
	}
	for host := range c.ExtraNodes {
		c.Nodes.RemoveExtra(host)
	}
	for _, name := range c.Nodes.Names() {
		c.Nodes.Stop(name)
	}
	c.HTTP.Close()
	c.Net.Close()
	time.Sleep(time.Second) // net/http lingers after a request whose body was truncated
}

// ReplicationFactor returns the configured number of replicas.
func (c *Cluster) ReplicationFactor() int { return cmp.Or(c.Opts.Replicas, len(c.Nodes.ByName)) }

// StartProcess runs fn in a goroutine, until [Process.Stop] cancels its context.
func StartProcess(fn func(ctx context.Context) error) *Process {
	ctx, cancel := context.WithCancel(context.Background())
	p := &Process{Cancel: cancel, Done: make(chan struct{})}
	go func() {
		defer close(p.Done)
		p.Err = fn(ctx)
	}()
	return p
}

// Running reports whether p has started and not yet exited. p may be nil.
func (p *Process) Running() bool {
	if p == nil {
		return false
	}
	select {
	case <-p.Done:
		return false
	default:
		return true
	}
}

// Stop cancels the process and waits for it to exit.
func (p *Process) Stop() error {
	p.Cancel()
	<-p.Done
	return p.Err
}

// Freeze suspends a process's sockets, like SIGSTOP.
func (c *Cluster) Freeze(name string) {
	c.Logs.LogAction(name + " freezes")
	c.Net.Freeze(c.HTTP.Host(name))
}

// Unfreeze resumes a frozen process, like SIGCONT.
func (c *Cluster) Unfreeze(name string) {
	c.Logs.LogAction(name + " resumes")
	c.Net.Unfreeze(c.HTTP.Host(name))
}

// Revive unfreezes a node and starts it if it is not running.
func (c *Cluster) Revive(name string) {
	c.Unfreeze(name)
	if !c.Nodes.ByName[name].Running() {
		c.Nodes.Start(name)
	}
}

// StartAll starts every process, and waits until the replicas are in sync.
func (c *Cluster) StartAll() {
	c.RunStaggered(append(c.Monitors.Names(), c.Nodes.Names()...), c.Monitors.Start, c.Nodes.Start)
	c.WaitReplicas()
}

// Addresses returns the addresses of all monitors and nodes.
func (c *Cluster) Addresses() (all []string) {
	for _, name := range c.Monitors.Names() {
		all = append(all, MonitorAt(name))
	}
	for _, name := range c.Nodes.Names() {
		all = append(all, NodeAt(name))
	}
	return all
}

// Terminate shuts a node down like SIGTERM, which lets it hand over first.
func (c *Cluster) Terminate(name string) {
	c.T.Helper()
	c.Logs.LogAction(name + " is shutting down")
	c.Nodes.Stop(name)
}

// ChaosReplaceAfter is short enough that spares replace members frequently.
const ChaosReplaceAfter = protocol.Duration(1500 * time.Millisecond)

// FiveNodes returns the layout used by most fault cases: three replicas and two spares.
func FiveNodes() Options { return Options{Nodes: 5, Replicas: 3} }

// FreezeFor freezes a node for d.
func (c *Cluster) FreezeFor(name string, d time.Duration) {
	c.Freeze(name)
	time.Sleep(d)
	c.Unfreeze(name)
}

// RollingRestart restarts the nodes one at a time, as for an upgrade.
func RollingRestart(c *Cluster, primary, standby string) {
	for _, name := range []string{standby, primary} {
		c.Terminate(name)
		c.Nodes.Start(name)
		c.WaitInSync(c.Nodes.Names()...)
	}
}

// FrequentGenerations makes an idle monitor write every 10 s, which saves most of a minute per test.
func FrequentGenerations(o *monitor.Options) { o.Protocol.GenerationInterval = 10 * time.Second }

// ThreeMonitors returns the options for three nodes and three monitors.
func ThreeMonitors() Options { return Options{Nodes: 3, Monitors: 3} }

// WithExpiry returns the options for a pair with the given heartbeat expiry.
func WithExpiry(expiry time.Duration) Options {
	return Options{Nodes: 2, Settings: func(s *protocol.Settings) { s.HeartbeatExpiry = protocol.Duration(expiry) }}
}

// WithLargeSegments returns the options for a pair whose journals hold bursts of writes.
func WithLargeSegments() Options {
	return Options{Nodes: 2, Node: func(_ string, o *appnode.Options) {
		o.SegmentBytes, o.SnapshotBytes, o.HistoryBytes = 4<<20, 64<<20, 8<<20
	}}
}

// ShortReplaceDelay shortens the minute for which an unresponsive node's name stays reserved.
func ShortReplaceDelay(o *monitor.Options) { o.Protocol.ForcedFailoverDelay = 2 * time.Second }

// WithSpares runs scenario on a cluster with more nodes than replicas.
func WithSpares(t *testing.T, nodes, replicas int, scenario func(t *testing.T, c *Cluster)) {
	t.Helper()
	WithCluster(t, Options{Nodes: nodes, Replicas: replicas}, func(t *testing.T, c *Cluster) {
		c.Network.SetLANLatency()
		c.Clients.MustPut("first", "v") // initializes the proxy's starting revision
		scenario(t, c)
	})
}

// WithLogs runs scenario on a cluster that has not been started. Its processes write to logs in the production format.
func WithLogs(t *testing.T, o Options, scenario func(c *Cluster, logs *LogBuffer)) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		logs := &LogBuffer{}
		log, err := daemon.NewLogger(logs, "console", "info")
		require.NoError(t, err)
		o.Monitor = func(o *monitor.Options) { o.Log = log }
		o.Node = func(name string, o *appnode.Options) { o.Log, o.Async = log, name == AsyncName }
		t.Cleanup(func() { logs.PrintIfFailed(t) })
		scenario(NewCluster(t, dir, o), logs)

		for _, line := range logs.Matching(secretPattern) {
			require.NotRegexp(t, secretPattern, strings.ReplaceAll(line, dir, "")) // TMPDIR may resemble an ID.
		}
		require.Len(t, logs.Matching(timestampPattern), logs.Count(""))
	})
}

// RunStaggered starts or stops processes one second apart.
func (c *Cluster) RunStaggered(names []string, monitorFn, nodeFn func(name string)) {
	for _, name := range names {
		if c.Nodes.ByName[name] != nil {
			nodeFn(name)
		} else {
			monitorFn(name)
		}
		time.Sleep(time.Second)
	}
}

// CrashProcess kills the named node or monitor.
func CrashProcess(c *Cluster, name string) {
	if c.Nodes.ByName[name] == nil {
		c.Monitors.Crash(name)
	} else {
		c.Nodes.Crash(name)
	}
}

// WithSpreadReads returns o with reads spread over all replicas.
func WithSpreadReads(o Options) Options {
	before := o.Settings
	o.Settings = func(s *protocol.Settings) {
		if before != nil {
			before(s)
		}
		s.Reads = protocol.ReadsSpread
	}
	return o
}

// StopProcess gracefully stops the named node or monitor.
func StopProcess(c *Cluster, name string) {
	if c.Nodes.ByName[name] != nil {
		c.Nodes.Stop(name)
	} else {
		c.Monitors.Stop(name)
	}
}
