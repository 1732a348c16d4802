package operations

import (
	"net/http"
	"net/url"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/api/uiserver"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// An application uses every protocol through its proxy, although the cluster's upgrade is not finalized.
func TestFeatureLevel_AllowsLongKeysAndLargeValues(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	key, large := strings.Repeat("é", kv.MaxKey/2), strings.Repeat("v", 2_000_000)
	path := "/v1/kv/" + url.PathEscape(key)

	l := levels{"m1": 5, "app1": 5, "app2": 4}
	o := l.options()
	o.Monitors = 1
	o.Secret = true
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		l.install(c, "app2", 5)
		require.EqualValues(t, 4, c.HTTP.Cluster().FeatureLevel)

		c.Admin.CreateMap("orders")
		p := c.Clients.StartProxy(c.Admin.LoginFile("shop", "orders"), "orders")
		redis, etcd := p.Redis(), p.MustEtcd()

		// etcd's own watcher blocks on a global channel, which would stop the virtual clock.
		watch, err := pb.NewWatchClient(etcd.ActiveConnection()).Watch(t.Context())
		require.NoError(t, err)
		create := &pb.WatchCreateRequest{Key: []byte(key), RangeEnd: []byte(kv.PrefixEnd(key))}
		require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		created, err := watch.Recv()
		require.NoError(t, err)
		require.False(t, created.Canceled, created.CancelReason)

		require.Empty(t, p.Request(http.MethodPut, path, "1").Code())
		changed, err := watch.Recv()
		require.NoError(t, err)
		require.Equal(t, key, string(changed.Events[0].Kv.Key))

		require.Empty(t, p.Request(http.MethodGet, "/v1/kv?prefix="+url.QueryEscape(key)+"&after="+kv.BinaryKeyText(key), "").Code())
		require.Equal(t, "OK", redis.Do("SET", "large", large))

		for _, name := range c.Nodes.Names() {
			l.install(c, name, 5)
		}
		require.Equal(t, "2", redis.Do("INCR", key))
		require.Len(t, redis.Do("GET", "large"), len(large))
	})
}

// One of three monitors is down while the nodes first start.
func TestFeatureLevel_NewClusterNeedsNoUpgrade(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		c := framework.NewCluster(t, dir, framework.Options{Nodes: 2, Monitors: 3})
		for _, name := range c.Monitors.Names() {
			c.Monitors.Start(name)
		}
		time.Sleep(framework.LevelPropagationTime)
		c.Monitors.Stop("m3")
		time.Sleep(framework.LevelPropagationTime)

		for _, name := range c.Nodes.Names() {
			c.Nodes.Start(name)
		}
		time.Sleep(framework.LevelPropagationTime)
		res := c.HTTP.Send(http.MethodPut, framework.MonitorAt(c.Monitors.Leader())+"/v1/kv/"+strings.Repeat("k", kv.MaxKey), "1")
		require.Empty(t, res.Code(), "%s", res.Body)
		require.Empty(t, uiserver.NewStatus("m1", c.HTTP.Cluster(), uiserver.AllPermissions()).Upgrade)

		c.Monitors.Start("m3")
		time.Sleep(framework.LevelPropagationTime)
		require.Equal(t, protocol.MaxSupportedLevel, c.HTTP.Cluster().FeatureLevel)
	})
}
