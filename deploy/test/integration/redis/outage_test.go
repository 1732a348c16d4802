package redis

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

// readWithin returns the next reply, or an error if it takes longer than limit.
func readWithin(c framework.RedisClient, limit time.Duration) string {
	_ = c.Conn.SetReadDeadline(time.Now().Add(limit)) // A broken connection fails the read too.
	return c.Read()
}

// sendWrites connects clients that each send one write, whose reply is 1. Half of them need the committer.
func sendWrites(p framework.LocalProxy, count int) []framework.RedisClient {
	clients := make([]framework.RedisClient, count)
	for i := range clients {
		clients[i] = p.Redis()
	}
	for i, client := range clients {
		client.Send([]string{[]string{"INCRBY", "RPUSH"}[i%2], fmt.Sprint("key", i), "1"})
	}
	return clients
}

func TestRedisOutage_ServesCrowdOfProxyStartedDuringIt(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		login := c.Admin.LoginFile("shop", "orders")
		c.Monitors.CrashFirst()
		c.Nodes.Crash("app1")
		c.Nodes.Crash("app2")

		clients := sendWrites(c.Clients.StartProxy(login, "orders"), testsize.Choose(t, 20, 600))
		time.Sleep(25 * time.Second)
		c.Monitors.StartFirst()
		c.Nodes.Start("app1")
		c.Nodes.Start("app2")

		for _, client := range clients {
			require.Equal(t, "1", readWithin(client, time.Minute))
		}
	})
}

func TestRedisOutage_WaitsForMinReplicas(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	o := framework.Options{Nodes: 2, Secret: true, Settings: func(s *protocol.Settings) { s.MinReplicas = 2 }}
	for name, delay := range map[string]time.Duration{"in flight": 0, "sent later": 5 * time.Second} {
		t.Run(name, func(t *testing.T) {
			framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
				p := c.Clients.StartProxies(nearProxy)[0]
				reader := p.Redis()
				require.Equal(t, "1", reader.Do("HSET", "h", "f", "v"))

				c.Nodes.PowerOff("app2")
				time.Sleep(delay)
				clients := sendWrites(p, testsize.Choose(t, 4, 100))
				time.Sleep(15 * time.Second)
				c.Nodes.Start("app2")

				for _, client := range clients {
					require.Equal(t, "1", readWithin(client, time.Minute))
				}
			})
		})
	}
}

// The nodes cannot confirm the rejection, and the writes may have reached them.
func TestRedisOutage_EndsWhenLoginIsRevoked(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		p := c.Clients.StartProxy(c.Admin.LoginFile("shop", ""), "orders")
		require.Equal(t, "OK", p.Redis().Do("SET", "a", "1"))
		blocked := p.Redis()
		blocked.Send([]string{"BLPOP", "q", "0"})
		time.Sleep(time.Second)

		c.Nodes.PowerOff("app1")
		c.Nodes.PowerOff("app2")
		clients := append(sendWrites(p, 4), blocked)
		time.Sleep(15 * time.Second)
		c.Admin.MustSend(http.MethodDelete, "/v1/users/shop", "")

		for i, client := range clients {
			require.Regexp(t, "^-UNAVAILABLE ", readWithin(client, 25*time.Second), "client %d", i)
		}
	})
}

func TestRedisOutage_DoesNotDelayShutdown(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		p := c.Clients.StartProxies(nearProxy)[0]
		require.Equal(t, "OK", p.Redis().Do("SET", "a", "1"))
		c.Nodes.PowerOff("app1")
		c.Nodes.PowerOff("app2")
		sendWrites(p, 10)
		time.Sleep(15 * time.Second)

		start := time.Now()
		require.NoError(t, p.Process.Stop())
		require.LessOrEqual(t, time.Since(start), 6*time.Second)
	})
}
