package redis

import (
	"context"
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// popOutage is an outage that begins when a pop has been applied, and its response is on the way to the workers' proxy.
type popOutage struct {
	pop    []string
	leaves bool // the workers disconnect during the outage
	// failsOver makes the outage a partition of the proxy, during which the standby takes over. Otherwise both nodes stop.
	failsOver bool
}

func TestRedisPop_DeliversOnceThroughLongOutage(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	run := framework.SampledRunner(t)

	for _, pop := range [][]string{
		{"BLPOP", "queue", "0"},
		{"LPOP", "queue", "2"},
		{"BRPOP", "empty", "queue", "2"},
		{"EVAL", "return redis.call('LPOP', KEYS[1])", "1", "queue"},
	} {
		for _, o := range []popOutage{{pop, false, false}, {pop, true, false}, {pop, true, true}, {pop, false, true}} {
			if o.leaves && pop[0] == "EVAL" { // Only a lone pop is put back.
				continue
			}
			run(fmt.Sprintf("%s leaves=%t failsOver=%t", pop[0], o.leaves, o.failsOver), func(t *testing.T) {
				t.Parallel()
				framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, o.run)
			})
		}
	}
}

func (o popOutage) run(t *testing.T, c *framework.Cluster) {
	c.Network.SetLANLatency()
	login := c.Admin.LoginFile("shop", "")
	producer := startPagingProxy(c, "web", login, nearProxy).Redis()
	distant := startPagingProxy(c, "worker", login, 10*time.Millisecond)
	primary, standby := c.Roles()

	var jobs []string
	for i := range 30 {
		jobs = append(jobs, fmt.Sprint("job", i))
	}
	workers := []framework.RedisClient{distant.Redis(), distant.Redis(), distant.Redis()}
	o.startPops(t, producer, workers, jobs)

	end := time.Now().Add(15 * time.Second)
	c.Nodes.PowerOff(primary)
	if o.failsOver {
		for _, host := range c.Network.Hosts() {
			c.Net.CutBoth(distant.Host, host)
		}
	} else {
		c.Nodes.PowerOff(standby)
	}

	// Other commands wait too.
	var others sync.WaitGroup
	defer others.Wait()
	for command, want := range map[string]string{"GET k": "nil", "HSET hash f v": "1", "INCR count": "1"} {
		others.Go(func() { require.Equal(t, want, distant.Redis().Do(strings.Fields(command)...)) })
	}
	time.Sleep(11 * time.Second)

	if o.leaves {
		for _, worker := range workers {
			require.NoError(t, worker.Conn.Close())
		}
	}
	time.Sleep(time.Until(end))
	c.Net.HealAll()
	c.Revive(primary)
	c.Revive(standby)
	c.WaitMaps("both replicas are in sync", framework.FullyReplicated)
	time.Sleep(5 * time.Second)

	var delivered []string
	for _, worker := range workers {
		if reply := worker.Read(); !framework.IsRedisError(reply) && reply != "nil" {
			delivered = append(delivered, strings.Fields(strings.TrimPrefix(reply, "queue "))...)
		}
	}
	require.Equal(t, o.leaves, len(delivered) == 0)
	require.ElementsMatch(t, jobs, append(delivered, strings.Fields(producer.Do("LRANGE", "queue", "0", "-1"))...))
}

// startPops enqueues the jobs, and returns as soon as the primary has applied a pop. Blocking workers wait for the jobs.
func (o popOutage) startPops(t *testing.T, producer framework.RedisClient, workers []framework.RedisClient, jobs []string) {
	count := strconv.Itoa(len(jobs))
	enqueue := func() { require.Equal(t, count, producer.Do(append([]string{"RPUSH", "queue"}, jobs...)...)) }
	require.Equal(t, "0", workers[0].Do("EXISTS", "warm-up"))

	blocks := strings.HasPrefix(o.pop[0], "B")
	if !blocks {
		enqueue()
	}
	for _, worker := range workers {
		worker.Send(o.pop)
	}
	if blocks {
		time.Sleep(time.Second)
		enqueue()
	}

	for start := time.Now(); producer.Do("LLEN", "queue") == count; time.Sleep(2 * time.Millisecond) {
		require.Less(t, time.Since(start), time.Second)
	}
}

func TestRedisSubscriber_MissesNothingThroughFailovers(t *testing.T) {
	t.Parallel()
	for seed := range redisSeeds(t) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				proxies := c.Clients.StartProxies(nearProxy, farProxy)
				publisher, local, remote := proxies[0].Redis(), proxies[0].Redis(), proxies[1].Redis()
				require.Equal(t, "subscribe news 1", local.Do("SUBSCRIBE", "news"))
				require.Equal(t, "psubscribe n* 1", remote.Do("PSUBSCRIBE", "n*"))

				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				var publishing sync.WaitGroup
				published := 0
				publishing.Go(func() {
					for ; ctx.Err() == nil; published++ {
						if published%8 == 0 {
							sleepUntilBurst()
						}
						require.Equal(t, "2", publisher.Do("PUBLISH", "news", strconv.Itoa(published)))
					}
				})

				random := rand.New(rand.NewPCG(seed, 0))
				for range testsize.Choose(t, 2, 6) {
					losePrimaryDuringBurst(c, random)
				}
				injectRedisFault(c, proxies, random)
				cancel()
				publishing.Wait()

				for prefix, subscriber := range map[string]framework.RedisClient{"message news ": local, "pmessage n* news ": remote} {
					require.NoError(t, subscriber.Conn.SetDeadline(time.Now().Add(5*time.Second)))
					for i := range published {
						require.Equal(t, fmt.Sprint(prefix, i), subscriber.Read())
					}
					require.Equal(t, "pong end", subscriber.Do("PING", "end"))
				}
			})
		})
	}
}

// The primary crashes while a large message is stored, or while the proxies read its pages.
func TestRedisSubscriber_GetsLargeMessagesThroughFailovers(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		proxies := c.Clients.StartProxies(nearProxy, farProxy)
		publisher, subscribers := proxies[0].Redis(), []framework.RedisClient{proxies[0].Redis(), proxies[1].Redis()}
		for _, subscriber := range subscribers {
			require.Equal(t, "subscribe news 1", subscriber.Do("SUBSCRIBE", "news"))
		}

		for acknowledged := range 4 {
			messages := []string{"before", strings.Repeat(strconv.Itoa(acknowledged), 3<<20), "after"}
			primary, _ := c.Roles()
			for _, message := range messages {
				publisher.Send([]string{"PUBLISH", "news", message})
			}

			for i := range len(messages) + 1 {
				if i == acknowledged {
					c.Nodes.Crash(primary)
				}
				if i < len(messages) {
					require.Equal(t, "2", publisher.Read())
				}
			}

			for _, subscriber := range subscribers {
				for _, message := range messages {
					require.Equal(t, sha256.Sum256([]byte("message news "+message)), sha256.Sum256([]byte(subscriber.Read())))
				}
				require.Equal(t, "pong end", subscriber.Do("PING", "end"))
			}
			c.Nodes.Start(primary)
			c.WaitReplicas()
		}
	})
}
