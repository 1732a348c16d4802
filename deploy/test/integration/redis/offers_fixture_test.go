package redis

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/client/proxy"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// offerRoundTrip is the least round-trip time between an [offerProxy] and the cluster.
const offerRoundTrip = 2 * time.Millisecond

// offerCluster is a pair of nodes that accept offers, and a proxy that uses the read leases of each.
type offerCluster struct {
	*framework.Cluster
	proxies []*offerProxy
}

func withOfferCluster(t *testing.T, scenario func(t *testing.T, c offerCluster)) {
	t.Helper()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		time.Sleep(framework.LevelPropagationTime)

		loginFile := c.Admin.LoginFile("shop", "")
		var proxies []*offerProxy
		for _, node := range c.Nodes.Names() {
			proxies = append(proxies, startOfferProxy(c, node, loginFile))
		}
		scenario(t, offerCluster{c, proxies})
	})
}

func (c offerCluster) disableOffers(isDisabled bool) {
	c.Admin.MustSend(http.MethodPatch, wire.PathConfig, fmt.Sprintf(`{"offers_disabled":%t}`, isDisabled))
}

// journalWrite is the disk operation that follows the evaluation of a batch.
const journalWrite = "journal segment write"

// rejectNextBatch makes the primary roll back one batch, as a full copy-on-write file system does. One failed call is not enough,
// because the journal retries it.
func (c offerCluster) rejectNextBatch() {
	primary, _ := c.Roles()
	disk := c.Nodes.ByName[primary].Disk
	calls := disk.Calls(journalWrite)
	disk.FailAlways(journalWrite, syscall.ENOSPC)

	var healer sync.WaitGroup
	c.T.Cleanup(healer.Wait)
	healer.Go(func() {
		for start := time.Now(); disk.Calls(journalWrite) == calls && time.Since(start) < time.Second; {
			time.Sleep(streamTick / 4)
		}
		if disk.Calls(journalWrite) == calls {
			c.T.Error("no batch was rolled back")
		}
		disk.Heal(journalWrite)
	})
}

// verdicts returns how many offers of all proxies have had the reason.
func (c offerCluster) verdicts(reason offer.Reason) (total int) {
	sample := regexp.MustCompile(`understudy_proxy_redis_offers_total\{reason="` + reason.String() + `".*\} (\d+)`)
	for _, p := range c.proxies {
		match := sample.FindSubmatch(p.App.Send(http.MethodGet, p.Host+":7380/metrics", "").Body)
		require.NotNil(c.T, match)
		count, err := strconv.Atoi(string(match[1]))
		require.NoError(c.T, err)
		total += count
	}
	return total
}

// offerProxy is a proxy whose requests a test can delay beyond their retries.
type offerProxy struct {
	framework.LocalProxy
	login *secure.Login

	mu    sync.Mutex // guards conns
	conns []*delayedConn
}

func startOfferProxy(c *framework.Cluster, node, loginFile string) *offerProxy {
	host := framework.ProxyHostOf(node)
	p := &offerProxy{}
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := c.Net.Host(host).Dial(ctx, network, address)
		if err != nil {
			return nil, err
		}

		p.mu.Lock()
		defer p.mu.Unlock()
		p.conns = append(p.conns, &delayedConn{Conn: conn})
		return p.conns[len(p.conns)-1], nil
	}

	var err error
	p.login, err = secure.NewLogin(secure.Credentials{LoginFile: loginFile}, framework.WithoutClosingAlerts(dial), zerolog.Nop())
	require.NoError(c.T, err)

	c.Network.SetProxyDistance(host, offerRoundTrip/2)
	p.LocalProxy = c.Clients.StartProxyOn(host, loginFile, protocol.DefaultMapName, c.Clients.Near(node), func(o *proxy.Options) { o.Login = p.login })
	require.Equal(c.T, "OK", p.Redis().Do("SET", "warm-up", "1")) // The proxy learns the feature level.
	return p
}

// sequencingClient returns a client that has sent a command while it waited, so that its offers form a sequence for the next second.
func (p *offerProxy) sequencingClient() framework.RedisClient {
	client := p.Redis()
	stream(client, "INCR warm-up", "INCR warm-up")
	client.Read()
	client.Read()
	return client
}

// stream sends each command in a batch of its own, without waiting for replies.
func stream(client framework.RedisClient, commands ...string) {
	for _, command := range commands {
		client.Send(strings.Fields(command))
		time.Sleep(streamTick)
	}
}

// delayRequests holds back what the proxy sends while during runs. Its connections then break on its side only, so it retries.
// The originals arrive when deliver is called.
func (p *offerProxy) delayRequests(during func()) (deliver func()) {
	p.mu.Lock()
	conns := p.conns
	p.conns = nil
	p.mu.Unlock()

	for _, conn := range conns {
		conn.setState(connDelayed)
	}
	during()
	for _, conn := range conns {
		conn.setState(connBroken)
		_ = conn.SetReadDeadline(time.Now())
	}

	return func() {
		for _, conn := range conns {
			_ = conn.SetWriteDeadline(time.Time{})
			_, _ = conn.Conn.Write(conn.delayed) // The server may have closed it.
		}
		time.Sleep(5 * offerRoundTrip) // A node drops the requests of a closed connection.
		for _, conn := range conns {
			_ = conn.Conn.Close()
		}
	}
}

// loseResponses discards what the nodes send to the proxy while during runs, and then resets the connections.
func (p *offerProxy) loseResponses(during func()) {
	for _, node := range p.Nodes.Names() {
		p.Net.Cut(node, p.Host)
	}
	during()
	for _, node := range p.Nodes.Names() {
		p.Net.Reset(node, p.Host)
		p.Net.Heal(node, p.Host)
	}
}

type connState int

const (
	connHealthy connState = iota
	connDelayed
	connBroken
)

// delayedConn is a connection of an [offerProxy].
type delayedConn struct {
	net.Conn

	mu      sync.Mutex // guards the fields below
	state   connState
	delayed []byte // constant once the connection is broken
}

func (c *delayedConn) setState(state connState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.state = state
}

func (c *delayedConn) is(state connState) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.state == state
}

func (c *delayedConn) Read(p []byte) (n int, err error) {
	if !c.is(connBroken) {
		n, err = c.Conn.Read(p)
	}
	if c.is(connBroken) {
		return 0, syscall.ECONNRESET
	}
	return n, err
}

func (c *delayedConn) Write(p []byte) (int, error) {
	c.mu.Lock()
	state := c.state
	if state == connDelayed {
		c.delayed = append(c.delayed, p...)
	}
	c.mu.Unlock()

	switch state {
	case connHealthy:
		return c.Conn.Write(p)
	case connDelayed:
		return len(p), nil
	case connBroken:
	}
	return 0, syscall.ECONNRESET
}

func (c *delayedConn) Close() error {
	if !c.is(connHealthy) {
		return nil
	}
	return c.Conn.Close()
}
