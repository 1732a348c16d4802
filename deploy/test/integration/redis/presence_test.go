package redis

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
)

// joinAsWorker connects a named client with one subscription of each kind.
func joinAsWorker(p framework.LocalProxy) {
	worker := p.Redis()
	require.Equal(p.T, "OK", worker.Do("CLIENT", "SETNAME", "worker"))
	require.Equal(p.T, "subscribe news 1", worker.Do("SUBSCRIBE", "news"))
	require.Equal(p.T, "psubscribe n* 2", worker.Do("PSUBSCRIBE", "n*"))
	require.Equal(p.T, "ssubscribe news 1", worker.Do("SSUBSCRIBE", "news"))
}

// requireWorkers checks that each proxy counts want clients of joinAsWorker.
func requireWorkers(t *testing.T, want int, proxies ...framework.LocalProxy) {
	t.Helper()
	for _, p := range proxies {
		c := p.Redis()
		require.Equal(t, fmt.Sprint("news ", want), c.Do("PUBSUB", "NUMSUB", "news"), p.Host)
		require.Equal(t, fmt.Sprint("news ", want), c.Do("PUBSUB", "SHARDNUMSUB", "news"), p.Host)
		require.Equal(t, fmt.Sprint(2*want), c.Do("PUBLISH", "news", "hello"), p.Host)
		require.Equal(t, fmt.Sprint(want), c.Do("SPUBLISH", "news", "hello"), p.Host)
		require.Equal(t, want, strings.Count(c.Do("CLIENT", "LIST"), " name=worker "), p.Host)
	}
}

func TestRedisPresence_AddsUpRunningProxies(t *testing.T) {
	t.Parallel()
	framework.SkipInShortSuite(t)

	for name, test := range map[string]func(*testing.T, *framework.Cluster, []framework.LocalProxy){
		"failover": func(t *testing.T, c *framework.Cluster, proxies []framework.LocalProxy) {
			primary, _ := c.Roles()
			c.Nodes.PowerOff(primary)
			for range 15 { // for longer than the leases' TTL
				requireWorkers(t, 2, proxies...)
				time.Sleep(time.Second)
			}
		},
		"restore": func(t *testing.T, c *framework.Cluster, proxies []framework.LocalProxy) {
			require.Equal(t, "OK", proxies[1].Redis().Do("CLIENT", "SETNAME", "survivor"))
			time.Sleep(2 * time.Second)

			b := c.Clients.Backup()
			file, _ := b.MustSave("default")
			b.MustRestore(file, framework.ReplaceDefault)

			time.Sleep(3 * time.Second)
			require.Equal(t, 1, strings.Count(proxies[0].Redis().Do("CLIENT", "LIST"), " name=survivor "))

			// The restore has disconnected the subscribers, because they may have missed messages.
			requireWorkers(t, 0, proxies...)
			for _, p := range proxies {
				joinAsWorker(p)
			}
			time.Sleep(2 * time.Second)
			requireWorkers(t, 2, proxies...)
		},
		"proxy dies": func(t *testing.T, c *framework.Cluster, proxies []framework.LocalProxy) {
			c.Net.PowerOff(proxies[1].Host)
			time.Sleep(15 * time.Second)
			requireWorkers(t, 1, proxies[0])
		},
		"proxy dies with the primary": func(t *testing.T, c *framework.Cluster, proxies []framework.LocalProxy) {
			primary, _ := c.Roles()
			c.Net.PowerOff(proxies[1].Host)
			c.Nodes.PowerOff(primary)
			time.Sleep(15 * time.Second)
			requireWorkers(t, 1, proxies[0])
		},
		"proxy outlives its lease": func(t *testing.T, c *framework.Cluster, proxies []framework.LocalProxy) {
			for _, host := range c.Network.Hosts() {
				c.Net.CutBoth(proxies[1].Host, host)
			}
			time.Sleep(15 * time.Second)
			requireWorkers(t, 1, proxies[0])

			c.Net.HealAll()
			time.Sleep(10 * time.Second)
			requireWorkers(t, 2, proxies...)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				proxies := c.Clients.StartProxies(nearProxy, farProxy)
				for _, p := range proxies {
					joinAsWorker(p)
				}
				time.Sleep(5 * time.Second) // The names are recorded, and the leases renewed.
				requireWorkers(t, 2, proxies...)

				test(t, c, proxies)
			})
		})
	}
}
