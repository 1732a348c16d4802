package rpc

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// blackholeDialer simulates an MTU black hole: each connection discards all writes from its first large write on.
type blackholeDialer struct {
	dial  func(ctx context.Context, network, address string) (net.Conn, error)
	dials atomic.Int32
	dead  atomic.Bool // discard all writes, even on new connections
}

type blackholeConn struct {
	net.Conn
	dialer   *blackholeDialer
	dropping atomic.Bool
}

func (d *blackholeDialer) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	d.dials.Add(1)
	c, err := d.dial(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return &blackholeConn{Conn: c, dialer: d}, nil
}

func (c *blackholeConn) Write(b []byte) (int, error) {
	if len(b) > 1300 || c.dialer.dead.Load() {
		c.dropping.Store(true)
	}
	if c.dropping.Load() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

// blackholeClients returns clients that share a pool and a blackholeDialer.
func (f *fixture) blackholeClients(clients int) (*blackholeDialer, []*Client) {
	n := &blackholeDialer{dial: f.net.Host("a").Dial}
	all := make([]*Client, clients)
	pool := new(Pool)
	for i := range all {
		all[i] = NewClient(ClientOptions{Dial: n.Dial, Address: address, Pool: pool})
	}
	return n, all
}

// A call that is stuck on the network delays others only briefly, and is not resent.
func TestConnSet_ReplacesUnresponsiveConnection(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		n, clients := f.blackholeClients(1)
		c := clients[0]
		defer c.Close()
		require.NoError(t, put(t.Context(), c, "a", "1"))
		stuck := make(chan error, 1)
		start := time.Now()
		go func() { stuck <- put(t.Context(), c, "large", pattern(3000)) }()
		synctest.Wait()
		time.Sleep(3*tick/2 + 20*time.Millisecond)
		for range 100 {
			ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
			require.NoError(t, put(ctx, c, "b", "2"))
			cancel()
		}
		require.Empty(t, stuck)
		err := <-stuck
		require.ErrorIs(t, err, ErrLost)
		require.ErrorIs(t, err, ErrConnReplaced)
		requireTicks(t, unresponsiveTicks, start)
		require.EqualValues(t, 2, n.dials.Load())
	})
}

// Once a black hole has been detected, oversized calls no longer delay small ones.
func TestConnSet_IsolatesLargeCalls(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		n, clients := f.blackholeClients(1)
		c := clients[0]
		defer c.Close()
		require.ErrorIs(t, put(t.Context(), c, "large", pattern(3000)), ErrConnReplaced)
		before := n.dials.Load()
		for range 5 {
			errC := make(chan error, 1)
			go func() { errC <- put(t.Context(), c, "large", pattern(3000)) }()
			for range 100 {
				time.Sleep(10 * time.Millisecond)
				require.NoError(t, put(timeoutContext(t, 20*time.Millisecond), c, "a", "1"))
			}
			if len(errC) > 0 {
				require.ErrorIs(t, <-errC, ErrLost)
			}
		}
		require.LessOrEqual(t, n.dials.Load()-before, int32(6), "at most one dial per second")
		c.Close()
	})
}

func TestConnSet_DoesNotRedialForSlowResponses(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		n, clients := f.blackholeClients(1)
		defer clients[0].Close()
		f.service.checkServing = func(context.Context, bool) error { time.Sleep(time.Minute); return nil }
		f.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			time.Sleep(time.Minute)
			return &kv.TxnResult{}, nil
		}
		var wg sync.WaitGroup
		for range 10 {
			wg.Go(func() { require.NoError(t, clients[0].CheckServing(t.Context())) })
		}
		wg.Wait()
		require.LessOrEqual(t, n.dials.Load(), int32(defaultConns))
	})
}

// While a peer is unresponsive, all clients together probe it once per second. When it recovers, they all share the new
// connection.
func TestConnSet_RateLimitsProbes(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		const maps = 100
		n, clients := f.blackholeClients(maps)
		for _, c := range clients {
			defer c.Close()
			require.NoError(t, put(t.Context(), c, "a", "1"))
		}
		before := n.dials.Load()
		n.dead.Store(true)
		for _, c := range clients {
			go func() { _ = put(t.Context(), c, "a", "2") }()
		}
		time.Sleep(1200 * time.Millisecond)
		require.EqualValues(t, 1, n.dials.Load()-before)
		n.dead.Store(false)
		time.Sleep(3 * tick)
		for _, c := range clients {
			require.NoError(t, put(timeoutContext(t, time.Millisecond), c, "a", "3"))
		}
		time.Sleep(time.Minute)
		require.LessOrEqual(t, n.dials.Load()-before, int32(defaultConns+1))
	})
}
