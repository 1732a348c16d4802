package integration

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

// readWithin returns the next reply, or an error if it takes longer than limit.
func (c redisClient) readWithin(limit time.Duration) string {
	_ = c.conn.SetReadDeadline(time.Now().Add(limit)) // A broken connection fails the read too.
	return c.read()
}

// sendWrites connects clients that each send one write, whose reply is 1. Half of them need the committer.
func (p localProxy) sendWrites(count int) []redisClient {
	clients := make([]redisClient, count)
	for i := range clients {
		clients[i] = p.redis()
	}
	for i, client := range clients {
		client.send([]string{[]string{"INCRBY", "RPUSH"}[i%2], fmt.Sprint("key", i), "1"})
	}
	return clients
}

func TestRedisOutage_ServesCrowdOfProxyStartedDuringIt(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.createMap("orders")
		login := c.loginFile("shop", "orders")
		c.crashFirstMonitor()
		c.crash("app1")
		c.crash("app2")

		clients := c.startProxy(login, "orders").sendWrites(testsize.Choose(20, 600))
		time.Sleep(25 * time.Second)
		c.startFirstMonitor()
		c.start("app1")
		c.start("app2")

		for _, client := range clients {
			require.Equal(t, "1", client.readWithin(time.Minute))
		}
	})
}

func TestRedisOutage_WaitsForMinReplicas(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	o := clusterOptions{nodes: 2, secret: true, settings: func(s *protocol.Settings) { s.MinReplicas = 2 }}
	for name, delay := range map[string]time.Duration{"in flight": 0, "sent later": 5 * time.Second} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, o, func(t *testing.T, c *cluster) {
				p := c.startProxies(nearProxy)[0]
				reader := p.redis()
				require.Equal(t, "1", reader.do("HSET", "h", "f", "v"))

				c.powerOff("app2")
				time.Sleep(delay)
				clients := p.sendWrites(testsize.Choose(4, 100))
				time.Sleep(15 * time.Second)
				c.start("app2")

				for _, client := range clients {
					require.Equal(t, "1", client.readWithin(time.Minute))
				}
			})
		})
	}
}

// The nodes cannot confirm the rejection, and the writes may have reached them.
func TestRedisOutage_EndsWhenLoginIsRevoked(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.createMap("orders")
		p := c.startProxy(c.loginFile("shop", ""), "orders")
		require.Equal(t, "OK", p.redis().do("SET", "a", "1"))
		blocked := p.redis()
		blocked.send([]string{"BLPOP", "q", "0"})
		time.Sleep(time.Second)

		c.powerOff("app1")
		c.powerOff("app2")
		clients := append(p.sendWrites(4), blocked)
		time.Sleep(15 * time.Second)
		c.mustAdmin(http.MethodDelete, "/v1/users/shop", "")

		for i, client := range clients {
			require.Regexp(t, "^-UNAVAILABLE ", client.readWithin(25*time.Second), "client %d", i)
		}
	})
}

func TestRedisOutage_DoesNotDelayShutdown(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		p := c.startProxies(nearProxy)[0]
		require.Equal(t, "OK", p.redis().do("SET", "a", "1"))
		c.powerOff("app1")
		c.powerOff("app2")
		p.sendWrites(10)
		time.Sleep(15 * time.Second)

		start := time.Now()
		require.NoError(t, p.process.stop())
		require.LessOrEqual(t, time.Since(start), 6*time.Second)
	})
}
