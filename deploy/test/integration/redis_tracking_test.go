package integration

import (
	"context"
	"crypto/tls"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/valkey-io/valkey-go"

	"understudy.example/client/redis/tracking"
)

// cachingClient is valkey-go with its default settings, which include client-side caching. It uses a single counter.
type cachingClient struct {
	valkey.Client
	t *testing.T
}

func (p localProxy) cachingClient() cachingClient {
	client, err := valkey.NewClient(valkey.ClientOption{
		InitAddress: []string{p.host + ":7379"},
		Password:    proxyPassword,
		DialCtxFn: func(ctx context.Context, address string, _ *net.Dialer, _ *tls.Config) (net.Conn, error) {
			return p.net.Host(p.host).Dial(ctx, "tcp", address)
		},
	})
	require.NoError(p.t, err)
	return cachingClient{client, p.t}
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
	skipInShortSuite(t)

	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		proxies := c.startProxies(nearProxy, farProxy)
		writer, reader := proxies[0].cachingClient(), proxies[1].cachingClient()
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
		for _, host := range c.hosts() {
			c.net.CutBoth(proxies[1].host, host)
		}
		time.AfterFunc(tracking.MaxLag+time.Second, c.net.HealAll)
		converges(tracking.MaxLag + 10*time.Millisecond)

		primary, _ := c.roles()
		c.powerOff(primary)
		converges(tracking.MaxLag)
		converges(50 * time.Millisecond)
	})
}
