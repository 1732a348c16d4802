package integration

import (
	"context"
	"fmt"
	"math/rand/v2"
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

// pairRoundTrip is the round-trip time between machines. Nothing else takes time, so durations count round trips.
const pairRoundTrip = time.Millisecond

// proxiedPair is a cluster with two replicas and a proxy on the machine of each node.
type proxiedPair struct {
	*cluster
	primary, standby string // when the scenario starts
	login            secure.Credentials
	strictReads      bool
	proxies          map[string]localProxy // by node
}

type pairOptions struct {
	clusterOptions // two nodes by default
	strictReads    bool
}

func withProxiedPair(t *testing.T, o pairOptions, scenario func(t *testing.T, p *proxiedPair)) {
	t.Helper()
	o.nodes = max(o.nodes, 2)
	o.replicas = 2
	o.unskewed = true

	withCluster(t, o.clusterOptions, func(t *testing.T, c *cluster) {
		p := &proxiedPair{cluster: c, strictReads: o.strictReads, proxies: map[string]localProxy{}}
		p.primary, p.standby = c.mapStatus().Primary, c.standbys()[0]
		if o.secret || os.Getenv(secretVariable) != "" {
			p.login.LoginFile = c.loginFile("shop", "")
		}

		p.healLinks()
		for _, node := range c.nodeNames() {
			p.proxies[node] = p.startProxyNear(node, proxyHostOf(node), protocol.DefaultMapName)
		}
		time.Sleep(time.Second)
		scenario(t, p)
	})
}

// forEachReplica runs scenario twice: here is first the primary and then the standby, and there is its partner.
func forEachReplica(t *testing.T, o pairOptions, scenario func(t *testing.T, p *proxiedPair, here, there string)) {
	t.Run("primary", func(t *testing.T) {
		withProxiedPair(t, o, func(t *testing.T, p *proxiedPair) { scenario(t, p, p.primary, p.standby) })
	})
	t.Run("standby", func(t *testing.T) {
		withProxiedPair(t, o, func(t *testing.T, p *proxiedPair) { scenario(t, p, p.standby, p.primary) })
	})
}

func proxyHostOf(node string) string { return "proxy-" + node }

// startProxyNear starts a proxy that considers node local, and writes the key "present" through it.
func (p *proxiedPair) startProxyNear(node, host, home string) localProxy {
	local := p.http.advertised(address(node))
	started := p.startProxyAs(host, p.login, home, func(o *proxy.Options) {
		o.IsLocal = func(address string) bool { return address == local }
		o.StrictReads = p.strictReads
	})
	require.Equal(p.t, "OK", started.redis().do("SET", "present", "1", "EX", "9999"))
	return started
}

// redisAt connects a client on the machine of node.
func (p *proxiedPair) redisAt(node string) redisClient { return p.proxies[node].redis() }

func (p *proxiedPair) hostsWithProxies() []string {
	hosts := p.hosts()
	for _, node := range p.nodeNames() {
		hosts = append(hosts, proxyHostOf(node))
	}
	return hosts
}

// healLinks ends all partitions and restores [pairRoundTrip].
func (p *proxiedPair) healLinks() {
	p.net.HealAll()
	hosts := p.hostsWithProxies()
	for _, a := range hosts {
		for _, b := range hosts {
			if a != b && a != proxyHostOf(b) && b != proxyHostOf(a) {
				p.net.SetLink(a, b, memnet.Link{Delay: pairRoundTrip / 2})
			}
		}
	}
}

// partitionMachineFrom partitions a node and its proxy from hosts.
func (p *proxiedPair) partitionMachineFrom(node string, hosts ...string) {
	for _, host := range hosts {
		if host != node && host != proxyHostOf(node) {
			p.net.CutBoth(node, host)
			p.net.CutBoth(proxyHostOf(node), host)
		}
	}
}

// isolateMachine leaves a node and its proxy connected only to each other.
func (p *proxiedPair) isolateMachine(node string) {
	p.partitionMachineFrom(node, p.hostsWithProxies()...)
}

// leasedReads returns the number of reads that a node's process has served under a read lease.
func (p *proxiedPair) leasedReads(node string) (total float64) {
	for line := range strings.Lines(scrapeMetrics(p.cluster, node)) {
		if strings.HasPrefix(line, `understudy_read_lease_reads_total`) && strings.Contains(line, `path="local"`) {
			count, err := strconv.ParseFloat(strings.Fields(line)[1], 64)
			require.NoError(p.t, err)
			total += count
		}
	}
	return total
}

// acquireReadLease returns when the node on the client's machine holds a fresh read lease.
func (p *proxiedPair) acquireReadLease(c redisClient) {
	p.t.Helper()
	for range 4 {
		c.do("GET", "present")
		time.Sleep(pairRoundTrip)
	}

	start := time.Now()
	require.Equal(p.t, "1", c.do("GET", "present"))
	require.Equal(p.t, p.strictReads, time.Since(start) > 0, "only a strict read crosses the link")
}

// checkedCounter is a counter that clients read and increment. Its values order the operations, so linearizability can be
// checked without a search, even with the many reads that are needed to hit a window of milliseconds.
type checkedCounter struct {
	read, increment []string

	highest int          // of all replies so far
	issued  map[int]bool // the replies to increments
}

// leasedLoad uses a counter in a string and one in a hash, which take different paths through the proxy.
type leasedLoad struct {
	cancel  context.CancelFunc
	clients sync.WaitGroup

	mu           sync.Mutex // guards the counters and the fields below
	violations   []string
	failures     []string
	longestPause time.Duration
}

// startLeasedLoad starts readers and writers on every machine. Each machine reads about once per interval.
func (p *proxiedPair) startLeasedLoad(interval time.Duration) *leasedLoad {
	ctx, cancel := context.WithCancel(p.t.Context())
	l := &leasedLoad{cancel: cancel}
	p.t.Cleanup(l.stop)

	startClient := func(c redisClient, counter *checkedCounter, command []string, maxGap time.Duration) {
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
		for node := range p.proxies {
			startClient(p.redisAt(node), counter, counter.read, 4*interval)
			startClient(p.redisAt(node), counter, counter.increment, 20*interval)
		}
	}
	return l
}

func (l *leasedLoad) execute(c redisClient, counter *checkedCounter, command []string) {
	l.mu.Lock()
	floor := counter.highest
	l.mu.Unlock()

	start := time.Now()
	reply := c.do(command...)

	l.mu.Lock()
	defer l.mu.Unlock()
	l.longestPause = max(l.longestPause, time.Since(start))
	if isRedisError(reply) {
		l.failures = append(l.failures, reply)
		return
	}

	n, _ := strconv.Atoi(reply) // A missing key counts as 0.
	valid := n >= floor
	if slices.Equal(command, counter.increment) {
		valid = n > floor && !counter.issued[n]
		counter.issued[n] = true
	}
	if !valid {
		l.violations = append(l.violations, fmt.Sprintf("%s on %s: %v returned %d after %d",
			start.Format(time.StampMicro), c.conn.LocalAddr(), command, n, floor))
	}
	counter.highest = max(counter.highest, n)
}

// stop waits for the commands in flight. The results can then be read without the mutex.
func (l *leasedLoad) stop() {
	l.cancel()
	l.clients.Wait()
}
