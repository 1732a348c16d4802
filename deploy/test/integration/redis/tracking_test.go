//go:build full

package redis

import (
	"context"
	"crypto/tls"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/valkey-io/valkey-go"
	"github.com/valkey-io/valkey-go/valkeylock"

	"understudy.example/client/redis/tracking"
	"understudy.example/deploy/test/integration/framework"
)

// cachingClient is valkey-go with its default settings, which include client-side caching. It uses a single counter.
type cachingClient struct {
	valkey.Client
	t *testing.T
}

func valkeyOptions(p framework.LocalProxy) valkey.ClientOption {
	return valkey.ClientOption{
		InitAddress: []string{p.Host + ":7379"},
		Password:    framework.ProxyPassword,
		DialCtxFn: func(ctx context.Context, address string, _ *net.Dialer, _ *tls.Config) (net.Conn, error) {
			return p.Net.Host(p.Host).Dial(ctx, "tcp", address)
		},
	}
}

func newCachingClient(p framework.LocalProxy) cachingClient {
	client, err := valkey.NewClient(valkeyOptions(p))
	require.NoError(p.T, err)
	return cachingClient{client, p.T}
}

func (c cachingClient) increment() int64 {
	n, err := c.Do(c.t.Context(), c.B().Incr().Key("counter").Build()).AsInt64()
	require.NoError(c.t, err)
	return n
}

func (c cachingClient) read() valkey.ValkeyResult {
	return c.DoCache(c.t.Context(), c.B().Get().Key("counter").Cache(), time.Hour)
}

// requireCaches requires that the client reads want, and then serves it from its cache.
func (c cachingClient) requireCaches(want int64) {
	got, err := c.read().AsInt64()
	require.NoError(c.t, err)
	require.Equal(c.t, want, got)
	require.True(c.t, c.read().IsCacheHit())
}

func TestRedisTracking_CacheConvergesThroughFaults(t *testing.T) {
	t.Parallel()
	framework.SkipInShortSuite(t)

	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		proxies := c.Clients.StartProxies(nearProxy, farProxy)
		writer, reader := newCachingClient(proxies[0]), newCachingClient(proxies[1])
		defer writer.Close()
		defer reader.Close()

		converges := func(within time.Duration) {
			n := writer.increment()
			time.Sleep(within)
			reader.requireCaches(n)
		}
		converges(0)
		converges(50 * time.Millisecond)

		// In a partition, the reader must wait for the cluster rather than serve the old value.
		for _, host := range c.Network.Hosts() {
			c.Net.CutBoth(proxies[1].Host, host)
		}
		time.AfterFunc(tracking.MaxLag+time.Second, c.Net.HealAll)
		converges(tracking.MaxLag + 10*time.Millisecond)

		primary, _ := c.Roles()
		c.Nodes.PowerOff(primary)
		converges(tracking.MaxLag)
		converges(50 * time.Millisecond)
	})
}

// The lock uses OPTOUT, and its waiter learns of the release only from an invalidation.
func TestRedisTracking_PassesLockOn(t *testing.T) {
	t.Parallel()
	framework.SkipInShortSuite(t)

	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		var lockers []valkeylock.Locker
		for _, p := range c.Clients.StartProxies(nearProxy, farProxy) {
			locker, err := valkeylock.NewLocker(valkeylock.LockerOption{ClientOption: valkeyOptions(p)})
			require.NoError(t, err)
			defer locker.Close()
			lockers = append(lockers, locker)
		}

		const holdTime = 20 * time.Second
		_, release, err := lockers[0].WithContext(t.Context(), "lock")
		require.NoError(t, err)
		start := time.Now()
		time.AfterFunc(holdTime, release)

		_, release, err = lockers[1].WithContext(t.Context(), "lock")
		require.NoError(t, err)
		require.WithinRange(t, time.Now(), start.Add(holdTime), start.Add(holdTime+time.Second))
		release()
	})
}
