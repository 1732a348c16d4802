package integration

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
func saveImpatiently(ctx context.Context, proxies []localProxy, random *rand.Rand) (loggedOut []string) {
	connect := func() redisClient { return proxies[random.IntN(len(proxies))].redis() }
	c := connect()
	for ctx.Err() == nil {
		sleepUntilBurst()
		key := fmt.Sprint("session/", random.Uint64())
		saves := saveCommands(key)

		_ = c.conn.SetDeadline(time.Now().Add(time.Duration(100+random.IntN(400)) * time.Millisecond))
		if !slices.ContainsFunc(c.pipeline(saves[random.IntN(len(saves))]...), isRedisError) {
			continue
		}

		_ = c.conn.Close()
		time.Sleep(2 * farProxy) // An attempt that was already sent may still arrive, as it may at Redis.
		c = connect()
		if !isRedisError(c.do("DEL", key)) {
			loggedOut = append(loggedOut, key)
		}
	}
	return loggedOut
}

// Impatient clients time out, disconnect and reconnect through failovers. Patient ones share their requests.
func TestRedis_DropsCommandsOfClientsThatLeft(t *testing.T) {
	t.Parallel()
	for seed := range redisSeeds() {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
				c.setLANLatency()
				proxies := c.startProxies(nearProxy, farProxy)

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
						patient := proxies[i%2].redis()
						for count := 1; ctx.Err() == nil; count++ {
							sleepUntilBurst()
							require.Equal(t, strconv.Itoa(count), patient.do(command...))
						}
					})
				}

				random := rand.New(rand.NewPCG(seed, 0))
				for range testsize.Choose(3, 8) {
					losePrimaryDuringBurst(c, random)
				}
				cancel()
				clients.Wait()

				sessions := slices.Concat(loggedOut...)
				require.NotEmpty(t, sessions)
				require.Equal(t, "0", proxies[0].redis().do(append([]string{"EXISTS"}, sessions...)...))
			})
		})
	}
}

func losePrimaryDuringBurst(c *cluster, random *rand.Rand) {
	primary, standby := c.roles()
	sleepUntilBurst()
	time.Sleep(time.Duration(random.IntN(8000)) * time.Microsecond)

	switch random.IntN(3) {
	case 0:
		c.powerOff(primary)
	case 1:
		c.freeze(primary)
	default:
		c.crash(standby)
		c.crash(primary)
	}

	time.Sleep(1500 * time.Millisecond)
	c.revive(primary)
	c.revive(standby)
	c.waitMaps("both replicas are in sync", fullyReplicated)
}

// Each proxy has just started, so the first command also waits for its connection to the cluster.
func TestRedis_AppliesCommandsOfClientThatClosesImmediately(t *testing.T) {
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, secret: true}, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.createMap("shop")
		login := c.loginFile("shop", "shop")

		for i, commands := range saveCommands("session") {
			p := c.startProxyOn(fmt.Sprint("web", i), login, "shop")
			hasty := p.redis()
			hasty.send(commands...)
			require.NoError(t, hasty.conn.Close())

			time.Sleep(time.Second)
			require.Equal(t, "logged in", p.redis().do("GETDEL", "session"), i)
		}
	})
}
