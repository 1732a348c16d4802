package integration

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// joinAsWorker connects a named client with one subscription of each kind.
func (p localProxy) joinAsWorker() {
	worker := p.redis()
	require.Equal(p.t, "OK", worker.do("CLIENT", "SETNAME", "worker"))
	require.Equal(p.t, "subscribe news 1", worker.do("SUBSCRIBE", "news"))
	require.Equal(p.t, "psubscribe n* 2", worker.do("PSUBSCRIBE", "n*"))
	require.Equal(p.t, "ssubscribe news 1", worker.do("SSUBSCRIBE", "news"))
}

// requireWorkers checks that each proxy counts want clients of [localProxy.joinAsWorker].
func requireWorkers(t *testing.T, want int, proxies ...localProxy) {
	t.Helper()
	for _, p := range proxies {
		c := p.redis()
		require.Equal(t, fmt.Sprint("news ", want), c.do("PUBSUB", "NUMSUB", "news"), p.host)
		require.Equal(t, fmt.Sprint("news ", want), c.do("PUBSUB", "SHARDNUMSUB", "news"), p.host)
		require.Equal(t, fmt.Sprint(2*want), c.do("PUBLISH", "news", "hello"), p.host)
		require.Equal(t, fmt.Sprint(want), c.do("SPUBLISH", "news", "hello"), p.host)
		require.Equal(t, want, strings.Count(c.do("CLIENT", "LIST"), " name=worker "), p.host)
	}
}

func TestRedisPresence_AddsUpRunningProxies(t *testing.T) {
	t.Parallel()
	skipInShortSuite(t)

	for name, test := range map[string]func(*testing.T, *cluster, []localProxy){
		"failover": func(t *testing.T, c *cluster, proxies []localProxy) {
			primary, _ := c.roles()
			c.powerOff(primary)
			for range 15 { // for longer than the leases' TTL
				requireWorkers(t, 2, proxies...)
				time.Sleep(time.Second)
			}
		},
		"restore": func(t *testing.T, c *cluster, proxies []localProxy) {
			require.Equal(t, "OK", proxies[1].redis().do("CLIENT", "SETNAME", "survivor"))
			time.Sleep(2 * time.Second)

			b := c.backupClient()
			file, _ := b.save("default")
			b.restore(file, replaceDefault)

			time.Sleep(3 * time.Second)
			require.Equal(t, 1, strings.Count(proxies[0].redis().do("CLIENT", "LIST"), " name=survivor "))

			// The restore has disconnected the subscribers, because they may have missed messages.
			requireWorkers(t, 0, proxies...)
			for _, p := range proxies {
				p.joinAsWorker()
			}
			time.Sleep(2 * time.Second)
			requireWorkers(t, 2, proxies...)
		},
		"proxy dies": func(t *testing.T, c *cluster, proxies []localProxy) {
			c.net.PowerOff(proxies[1].host)
			time.Sleep(15 * time.Second)
			requireWorkers(t, 1, proxies[0])
		},
		"proxy dies with the primary": func(t *testing.T, c *cluster, proxies []localProxy) {
			primary, _ := c.roles()
			c.net.PowerOff(proxies[1].host)
			c.powerOff(primary)
			time.Sleep(15 * time.Second)
			requireWorkers(t, 1, proxies[0])
		},
		"proxy outlives its lease": func(t *testing.T, c *cluster, proxies []localProxy) {
			for _, host := range c.hosts() {
				c.net.CutBoth(proxies[1].host, host)
			}
			time.Sleep(15 * time.Second)
			requireWorkers(t, 1, proxies[0])

			c.net.HealAll()
			time.Sleep(10 * time.Second)
			requireWorkers(t, 2, proxies...)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
				c.setLANLatency()
				proxies := c.startProxies(nearProxy, farProxy)
				for _, p := range proxies {
					p.joinAsWorker()
				}
				time.Sleep(5 * time.Second) // The names are recorded, and the leases renewed.
				requireWorkers(t, 2, proxies...)

				test(t, c, proxies)
			})
		})
	}
}
