package framework

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/proxy"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/secure"
)

// PairRoundTrip is the round-trip time between machines. Nothing else takes time, so durations count round trips.
const PairRoundTrip = time.Millisecond

// ProxiedPair is a cluster with two replicas and a proxy on the machine of each node.
type ProxiedPair struct {
	*Cluster
	Primary, Standby string // when the scenario starts
	login            secure.Credentials
	StrictReads      bool
	Proxies          map[string]LocalProxy // by node
}

// PairOptions describes a [ProxiedPair].
type PairOptions struct {
	Options     // two nodes by default
	StrictReads bool
	// Map, if set, is created for the proxies, whose login has no other grant. The roles are then those in this map.
	Map string
}

// WithProxiedPair is like [WithCluster], with a proxy on each replica's machine.
func WithProxiedPair(t *testing.T, o PairOptions, scenario func(t *testing.T, p *ProxiedPair)) {
	t.Helper()
	o.Nodes = max(o.Nodes, 2)
	o.Replicas = 2
	o.unskewed = true

	WithCluster(t, o.Options, func(t *testing.T, c *Cluster) {
		p := &ProxiedPair{Cluster: c, StrictReads: o.StrictReads, Proxies: map[string]LocalProxy{}}
		p.Primary, p.Standby = c.MapStatus().Primary, c.Standbys()[0]
		if o.Map != "" {
			c.Admin.CreateMap(o.Map)
			c.WaitMaps("all replicas", FullyReplicated)
			if c.AllMaps()[o.Map].Primary != p.Primary {
				p.Primary, p.Standby = p.Standby, p.Primary
			}
		}
		if o.Secret || os.Getenv(SecretVariable) != "" {
			p.login.LoginFile = c.Admin.LoginFile("shop", o.Map)
		}

		p.HealLinks()
		for _, node := range c.Nodes.Names() {
			p.Proxies[node] = p.StartProxyNear(node, ProxyHostOf(node), cmp.Or(o.Map, protocol.DefaultMapName))
		}
		time.Sleep(time.Second)
		scenario(t, p)
	})
}

// ProxyHostOf returns the host of the proxy on a node's machine.
func ProxyHostOf(node string) string { return "proxy-" + node }

// StartProxyNear starts a proxy that considers node local, and writes the key "present" through it.
func (p *ProxiedPair) StartProxyNear(node, host, home string) LocalProxy {
	started := p.Clients.StartProxyAs(host, p.login, home, p.Clients.Near(node), func(o *proxy.Options) {
		o.StrictReads = p.StrictReads
	})
	require.Equal(p.T, "OK", started.Redis().Do("SET", "present", "1", "EX", "9999"))
	return started
}

// RedisAt connects a client on the machine of node.
func (p *ProxiedPair) RedisAt(node string) RedisClient { return p.Proxies[node].Redis() }

func (p *ProxiedPair) hostsWithProxies() []string {
	hosts := p.Network.Hosts()
	for _, node := range p.Nodes.Names() {
		hosts = append(hosts, ProxyHostOf(node))
	}
	return hosts
}

// HealLinks ends all partitions and restores PairRoundTrip.
func (p *ProxiedPair) HealLinks() {
	p.Net.HealAll()
	hosts := p.hostsWithProxies()
	for _, a := range hosts {
		for _, b := range hosts {
			if a != b && a != ProxyHostOf(b) && b != ProxyHostOf(a) {
				p.Net.SetLink(a, b, memnet.Link{Delay: PairRoundTrip / 2})
			}
		}
	}
}

// PartitionMachineFrom partitions a node and its proxy from hosts.
func (p *ProxiedPair) PartitionMachineFrom(node string, hosts ...string) {
	for _, host := range hosts {
		if host != node && host != ProxyHostOf(node) {
			p.Net.CutBoth(node, host)
			p.Net.CutBoth(ProxyHostOf(node), host)
		}
	}
}

// IsolateMachine leaves a node and its proxy connected only to each other.
func (p *ProxiedPair) IsolateMachine(node string) {
	p.PartitionMachineFrom(node, p.hostsWithProxies()...)
}

// LeasedReads returns the number of reads that a node's process has served under a read lease.
func (p *ProxiedPair) LeasedReads(node string) (total float64) {
	for line := range strings.Lines(p.ScrapeMetrics(node)) {
		if strings.HasPrefix(line, `understudy_read_lease_reads_total`) && strings.Contains(line, `path="local"`) {
			count, err := strconv.ParseFloat(strings.Fields(line)[1], 64)
			require.NoError(p.T, err)
			total += count
		}
	}
	return total
}

// AcquireReadLease returns when the node on the client's machine holds a fresh read lease.
func (p *ProxiedPair) AcquireReadLease(c RedisClient) {
	p.T.Helper()
	for range 4 {
		c.Do("GET", "present")
		time.Sleep(PairRoundTrip)
	}

	start := time.Now()
	require.Equal(p.T, "1", c.Do("GET", "present"))
	require.Equal(p.T, p.StrictReads, time.Since(start) > 0, "only a strict read crosses the link")
}

// checkedCounter is a counter that clients read and increment. Its values order the operations, so linearizability can be
// checked without a search, even with the many reads that are needed to hit a window of milliseconds.
type checkedCounter struct {
	read, increment []string

	highest int          // of all replies so far
	issued  map[int]bool // the replies to increments
}

// LeasedLoad uses a counter in a string and one in a hash, which take different paths through the proxy.
type LeasedLoad struct {
	cancel  context.CancelFunc
	clients sync.WaitGroup

	mu           sync.Mutex // guards the counters and the fields below
	Violations   []string
	Failures     []string
	LongestPause time.Duration
}

// StartLeasedLoad starts readers and writers on every machine. Each machine reads about once per interval.
func (p *ProxiedPair) StartLeasedLoad(interval time.Duration) *LeasedLoad {
	ctx, cancel := context.WithCancel(p.T.Context())
	l := &LeasedLoad{cancel: cancel}
	p.T.Cleanup(l.Stop)

	startClient := func(c RedisClient, counter *checkedCounter, command []string, maxGap time.Duration) {
		l.clients.Go(func() {
			for ctx.Err() == nil {
				l.execute(c, counter, command)
				time.Sleep(1 + rand.N(maxGap))
			}
		})
	}
	for _, counter := range []*checkedCounter{
		{read: []string{"GET", "count"}, increment: []string{"INCR", "count"}},
		{read: []string{"HGET", "counts", "n"}, increment: []string{"HINCRBY", "counts", "n", "1"}},
	} {
		counter.issued = map[int]bool{}
		for node := range p.Proxies {
			startClient(p.RedisAt(node), counter, counter.read, 4*interval)
			startClient(p.RedisAt(node), counter, counter.increment, 20*interval)
		}
	}
	return l
}

func (l *LeasedLoad) execute(c RedisClient, counter *checkedCounter, command []string) {
	l.mu.Lock()
	floor := counter.highest
	l.mu.Unlock()

	start := time.Now()
	reply := c.Do(command...)

	l.mu.Lock()
	defer l.mu.Unlock()
	l.LongestPause = max(l.LongestPause, time.Since(start))
	if IsRedisError(reply) {
		l.Failures = append(l.Failures, reply)
		return
	}

	n, _ := strconv.Atoi(reply) // A missing key counts as 0.
	valid := n >= floor
	if slices.Equal(command, counter.increment) {
		valid = n > floor && !counter.issued[n]
		counter.issued[n] = true
	}
	if !valid {
		l.Violations = append(l.Violations, fmt.Sprintf("%s on %s: %v returned %d after %d",
			start.Format(time.StampMicro), c.Conn.LocalAddr(), command, n, floor))
	}
	counter.highest = max(counter.highest, n)
}

// Stop waits for the commands in flight. The results can then be read without the mutex.
func (l *LeasedLoad) Stop() {
	l.cancel()
	l.clients.Wait()
}

// PauseMachine simulates a virtual machine that is paused with its clock stopped, which violates the assumption of read
// leases. It calls during once the partner serves alone. The network returns shortly after the machine has resumed.
func (p *ProxiedPair) PauseMachine(node string, during func()) {
	p.AcquireReadLease(p.RedisAt(node))
	p.Clock(node).SetDrift(-1)
	p.IsolateMachine(node)
	time.Sleep(time.Second)
	during()

	p.Clock(node).SetDrift(0)
	time.AfterFunc(5*time.Millisecond, p.Net.HealAll)
}

// PauseOfMaps crashes a node while count maps are being read, and returns the longest pause.
func (p *ProxiedPair) PauseOfMaps(count int) time.Duration {
	p.Admin.CreateMaps(count + 1)
	clients := make([]RedisClient, count)
	for i := range clients {
		clients[i] = p.StartProxyNear(p.Primary, fmt.Sprint("web", i), fmt.Sprint("m", i)).Redis()
	}

	pauses := make([]time.Duration, count)
	var readers sync.WaitGroup
	for i, c := range clients {
		readers.Go(func() {
			for range 30 {
				start := time.Now()
				require.Equal(p.T, "1", c.Do("GET", "present"))
				pauses[i] = max(pauses[i], time.Since(start))
				time.Sleep(2 * time.Millisecond)
			}
		})
	}

	time.Sleep(30 * time.Millisecond)
	p.Nodes.Crash(p.Primary)
	readers.Wait()
	return slices.Max(pauses)
}

// RequireLinearizableDuring injects fault while both replicas serve leased reads, and then heals it. The clock rates of
// the replicas are 10 % apart.
func (p *ProxiedPair) RequireLinearizableDuring(fault func(*ProxiedPair)) {
	drift := []float64{-0.05, 0.05}[rand.IntN(2)]
	p.Clock(p.Primary).SetDrift(drift)
	p.Clock(p.Standby).SetDrift(-drift)

	load := p.StartLeasedLoad(2 * time.Millisecond)
	time.Sleep(100*time.Millisecond + rand.N(50*time.Millisecond))
	require.Positive(p.T, p.LeasedReads(p.Primary))
	require.Positive(p.T, p.LeasedReads(p.Standby))
	require.Positive(p.T, p.Proxies[p.Primary].CacheHits())
	require.Positive(p.T, p.Proxies[p.Standby].CacheHits())

	fault(p)
	time.Sleep(800 * time.Millisecond)

	p.HealLinks()
	p.Revive(p.Primary)
	p.Revive(p.Standby)
	time.Sleep(500 * time.Millisecond)

	load.Stop()
	require.Empty(p.T, load.Violations, "drift of the primary: %v", drift)
	require.Empty(p.T, load.Failures)
}

// RequestSwitchover hands the default map to its standby.
func (p *ProxiedPair) RequestSwitchover() { p.Admin.MustSend(http.MethodPost, "/v1/switchover", "") }

// RequestFailover replaces the primary without waiting for a timeout, while its read lease is still valid.
func (p *ProxiedPair) RequestFailover() { p.Admin.MustSend(http.MethodPost, "/v1/failover", "") }

// EvictStandby does the same for the standby.
func (p *ProxiedPair) EvictStandby() {
	p.Admin.SetMaintenance(p.Standby, true)
	time.Sleep(200 * time.Millisecond)
	p.Admin.SetMaintenance(p.Standby, false)
}
