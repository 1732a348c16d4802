package rpc

import (
	"context"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
)

// pooledClients returns one client per map, all sharing a pool, and a counter of their dials.
func (f *fixture) pooledClients(maps int, address string) (clients []*Client, dials *atomic.Int32) {
	pool, dials := new(Pool), new(atomic.Int32)
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		dials.Add(1)
		return f.net.Host("a").Dial(ctx, network, address)
	}
	for id := range protocol.MapID(maps) {
		c := NewClient(ClientOptions{Dial: dial, Address: address, Map: id, Conns: 1, Pool: pool})
		f.t.Cleanup(c.Close)
		clients = append(clients, c)
	}
	return clients, dials
}

// blockStuckKey makes writes to the key "stuck" block until their context is done. It returns the number of blocked
// writes.
func (s *fakeService) blockStuckKey() *atomic.Int32 {
	stuck := new(atomic.Int32)
	s.txn = func(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
		if t.Then[0].Key == "stuck" {
			stuck.Add(1)
			defer stuck.Add(-1)
			<-ctx.Done()
		}
		return &kv.TxnResult{}, ctx.Err()
	}
	return stuck
}

// Two containers have swapped addresses, and the name of one still resolved to the other when it was dialed.
func TestPool_ReplacesConnectionToWrongProcess(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		const wrongAddress = "c:80"
		reject := func(context.Context, protocol.MapID, bool) error {
			return problem.Errorf(problem.NotPrimary, "this is another node")
		}
		wrong := NewServer(Services{CheckServing: reject}, f.serverLedger, zerolog.Nop())
		listener, err := f.net.Host("c").Listen(t.Context(), wrongAddress)
		require.NoError(t, err)
		server := &http.Server{Handler: wrong, ReadHeaderTimeout: time.Second}
		var serving sync.WaitGroup
		serving.Go(func() { _ = server.Serve(listener) })
		defer serving.Wait()
		defer server.Close()
		defer wrong.Close()

		var resolved atomic.Value
		var dials atomic.Int32
		resolved.Store(wrongAddress)
		dial := func(ctx context.Context, network, _ string) (net.Conn, error) {
			dials.Add(1)
			return f.net.Host("a").Dial(ctx, network, resolved.Load().(string))
		}
		f.server.services.CheckServing = func(context.Context, protocol.MapID, bool) error { return nil }
		c := NewClient(ClientOptions{Dial: dial, Address: address, Pool: new(Pool)})
		defer c.Close()
		probeFor := func(d time.Duration) (err error) {
			for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(50 * time.Millisecond) {
				err = c.CheckServing(t.Context())
			}
			return err
		}

		require.Error(t, probeFor(recheckInterval))
		require.EqualValues(t, 1, dials.Load(), "brief rejections are normal during a failover")
		require.Error(t, probeFor(3*recheckInterval))
		require.EqualValues(t, 4, dials.Load(), "one redial per interval")
		resolved.Store(address)
		require.NoError(t, probeFor(2*recheckInterval))
		require.EqualValues(t, 6, dials.Load(), "the last check, and the new connection")
	})
}

func TestPool_SharesConnectionUntilLastClose(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		clients, dials := f.pooledClients(20, address)
		for i, c := range clients {
			f.server.services.CheckServing = func(_ context.Context, id protocol.MapID, _ bool) error {
				require.EqualValues(t, i, id)
				return nil
			}
			require.NoError(t, c.CheckServing(t.Context()))
			c.Close()
			c.Close() // Close is idempotent
		}
		require.EqualValues(t, 1, dials.Load())
		synctest.Wait()
		require.Empty(t, f.server.conns)
		require.Empty(t, clients[0].options.Pool.sets)
	})
}

func TestPool_SharesDialsToDeadProcess(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		clients, dials := f.pooledClients(100, "b:81")
		require.ErrorIs(t, clients[0].CheckServing(t.Context()), ErrNotSent)
		var wg sync.WaitGroup
		for _, c := range clients {
			wg.Go(func() { require.ErrorIs(t, c.CheckServing(t.Context()), ErrNotSent) })
			time.Sleep(redialDelay / 200)
		}
		wg.Wait()
		require.EqualValues(t, 2, dials.Load())
	})
}

func TestPool_CloseCancelsOnlyOwnCalls(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		stuck := f.service.blockStuckKey()
		clients, dials := f.pooledClients(4, address)
		begin := func(c *Client, value string) chan error {
			errC := make(chan error, 1)
			go func() { errC <- put(t.Context(), c, "stuck", value) }()
			synctest.Wait()
			return errC
		}
		requireAborted := func(c *Client, errC chan error, want, notWant error) {
			c.Close()
			synctest.Wait()
			require.Len(t, errC, 1)
			err := <-errC
			require.ErrorIs(t, err, ErrClosed)
			require.ErrorIs(t, err, want)
			require.NotErrorIs(t, err, notWant)
		}
		f.net.SetLink("a", "b", memnet.Link{Rate: 1 << 20})
		requireAborted(clients[0], begin(clients[0], "waits for the dial"), ErrNotSent, ErrLost)
		other, received := begin(clients[3], "v"), begin(clients[1], "v")
		time.Sleep(tick / 5)
		require.EqualValues(t, 2, stuck.Load())
		requireAborted(clients[1], received, ErrLost, ErrNotSent)
		requireAborted(clients[2], begin(clients[2], pattern(kv.MaxValue)), ErrNotSent, ErrLost)
		requireAborted(clients[2], begin(clients[2], "after the close"), ErrNotSent, ErrLost)
		time.Sleep(2 * time.Second)
		require.EqualValues(t, 1, stuck.Load(), "the server canceled the running call and started no other")
		require.Empty(t, other)
		require.NoError(t, put(t.Context(), clients[3], "k", "v"))
		require.EqualValues(t, 1, dials.Load())
	})
}

// The server is at its limit of stuck calls, and more are queued at the client.
func TestPool_IsolatesStuckMaps(t *testing.T) {
	const full = MaxInFlight / maxMemberCalls
	for name, c := range map[string]struct{ maps, calls, size, wantBlocked, dials int }{
		"one map fills its share and its dedicated connection": {1, maxMemberCalls + MaxInFlight + 1, 1, maxMemberCalls + MaxInFlight, 0},
		"one map fills its byte share":                         {1, 9, maxMemberBytes / 9, 9, 0},
		"many maps fill the shared connection":                 {full, maxMemberCalls, 1, MaxInFlight, 1},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				stuck := f.service.blockStuckKey()
				clients, dials := f.pooledClients(c.maps+1, address)
				for _, client := range clients[1:] {
					for range c.calls {
						go func() { _ = put(t.Context(), client, "stuck", pattern(c.size)) }()
					}
				}
				time.Sleep(time.Millisecond)
				require.EqualValues(t, c.wantBlocked, stuck.Load())
				before := dials.Load()
				require.EqualValues(t, 2-c.dials, before, "a map over its share gets a dedicated connection")
				require.NoError(t, put(timeoutContext(t, time.Millisecond), clients[0], "k", "v"))
				require.EqualValues(t, c.dials, dials.Load()-before)
				require.EqualValues(t, c.wantBlocked, stuck.Load(), "the server closed no connection")
			})
		})
	}
}
