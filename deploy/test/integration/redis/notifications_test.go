package redis

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
)

// Keys expire before, during and after the loss of the primary.
func TestRedisNotifications_ArriveOnceThroughFailover(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		const keys, channel = 40, "__keyevent@0__:expired"
		c.Network.SetLANLatency()
		proxies := c.Clients.StartProxies(nearProxy, farProxy)
		subscribers := []framework.RedisClient{proxies[0].Redis(), proxies[1].Redis()}
		for _, s := range subscribers {
			s.Do("SUBSCRIBE", channel)
		}

		writer := proxies[0].Redis()
		require.Equal(t, "OK", writer.Do("CONFIG", "SET", "notify-keyspace-events", "Ex"))
		for i := range keys {
			require.Equal(t, "OK", writer.Do("SET", fmt.Sprintf("key%02d", i), "v", "PX", fmt.Sprint(500+100*i)))
		}
		time.Sleep(time.Second)
		primary, _ := c.Roles()
		c.Nodes.PowerOff(primary)

		for _, s := range subscribers {
			for i := range keys {
				require.Contains(t, s.Read(), fmt.Sprintf("key%02d", i))
			}
		}
		writer.Do("PUBLISH", channel, "end")
		for _, s := range subscribers {
			require.Contains(t, s.Read(), "end")
		}
	})
}
