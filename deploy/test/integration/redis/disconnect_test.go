package redis

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// saveCommands returns the ways in which an application can write a session.
func saveCommands(key string) [][][]string {
	set := []string{"SET", key, "logged in"}
	padding := []string{"SET", key + "/padding", strings.Repeat("x", 10<<10)}
	return [][][]string{
		{set},
		{{"GET", key}, set},
		{{"MULTI"}, set, {"EXEC"}},
		{{"EVAL", "return redis.call('set', ARGV[1], 'logged in')", "0", key}},
		{padding, padding, padding, set},
	}
}

// sleepUntilBurst makes clients send their commands together, so that they share requests, and just before a fault.
func sleepUntilBurst() {
	const interval = 250 * time.Millisecond
	time.Sleep(time.Until(time.Now().Truncate(interval).Add(interval)))
}

// saveImpatiently saves new sessions until ctx is done. When a save times out, it disconnects and logs that session out
// through any proxy. It returns those sessions.
func saveImpatiently(ctx context.Context, proxies []framework.LocalProxy, random *rand.Rand) (loggedOut []string) {
	connect := func() framework.RedisClient { return proxies[random.IntN(len(proxies))].Redis() }
	c := connect()
	for ctx.Err() == nil {
		sleepUntilBurst()
		key := fmt.Sprint("session/", random.Uint64())
		saves := saveCommands(key)

		_ = c.Conn.SetDeadline(time.Now().Add(time.Duration(100+random.IntN(400)) * time.Millisecond))
		if !slices.ContainsFunc(c.Pipeline(saves[random.IntN(len(saves))]...), framework.IsRedisError) {
			continue
		}

		_ = c.Conn.Close()
		time.Sleep(2 * farProxy) // An attempt that was already sent may still arrive, as it may at Redis.
		c = connect()
		if !framework.IsRedisError(c.Do("DEL", key)) {
			loggedOut = append(loggedOut, key)
		}
	}
	return loggedOut
}

// Impatient clients time out, disconnect and reconnect through failovers. Patient ones share their requests.
func TestRedis_DropsCommandsOfClientsThatLeft(t *testing.T) {
	t.Parallel()
	for seed := range redisSeeds(t) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				proxies := c.Clients.StartProxies(nearProxy, farProxy)

				var clients sync.WaitGroup
				defer clients.Wait()
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()

				loggedOut := make([][]string, 12)
				for i := range loggedOut {
					clients.Go(func() { loggedOut[i] = saveImpatiently(ctx, proxies, rand.New(rand.NewPCG(seed, uint64(i+1)))) })
				}
				for i, command := range [][]string{{"INCR", "a"}, {"INCR", "b"}, limiterCommand("c"), limiterCommand("d")} {
					clients.Go(func() {
						patient := proxies[i%2].Redis()
						for count := 1; ctx.Err() == nil; count++ {
							sleepUntilBurst()
							require.Equal(t, strconv.Itoa(count), patient.Do(command...))
						}
					})
				}

				random := rand.New(rand.NewPCG(seed, 0))
				for range testsize.Choose(t, 3, 8) {
					losePrimaryDuringBurst(c, random)
				}
				cancel()
				clients.Wait()

				sessions := slices.Concat(loggedOut...)
				require.NotEmpty(t, sessions)
				require.Equal(t, "0", proxies[0].Redis().Do(append([]string{"EXISTS"}, sessions...)...))
			})
		})
	}
}

func losePrimaryDuringBurst(c *framework.Cluster, random *rand.Rand) {
	primary, standby := c.Roles()
	sleepUntilBurst()
	time.Sleep(time.Duration(random.IntN(8000)) * time.Microsecond)

	switch random.IntN(3) {
	case 0:
		c.Nodes.PowerOff(primary)
	case 1:
		c.Freeze(primary)
	default:
		c.Nodes.Reboot(standby) // After a mere crash, they would decline offers for the rest of the run.
		c.Nodes.Reboot(primary)
	}

	time.Sleep(1500 * time.Millisecond)
	c.Revive(primary)
	c.Revive(standby)
	c.WaitMaps("both replicas are in sync", framework.FullyReplicated)
}

// Each proxy has just started, so the first command also waits for its connection to the cluster.
func TestRedis_AppliesCommandsOfClientThatClosesImmediately(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.Admin.CreateMap("shop")
		login := c.Admin.LoginFile("shop", "shop")

		for i, commands := range saveCommands("session") {
			p := c.Clients.StartProxyOn(fmt.Sprint("web", i), login, "shop")
			hasty := p.Redis()
			hasty.Send(commands...)
			require.NoError(t, hasty.Conn.Close())

			time.Sleep(time.Second)
			require.Equal(t, "logged in", p.Redis().Do("GETDEL", "session"), i)
		}
	})
}
