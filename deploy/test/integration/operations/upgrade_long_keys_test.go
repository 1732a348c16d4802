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
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/memnet"
)

// An application uses every protocol through its proxy, before and after the upgrade is finalized.
func TestFeatureLevel_GatesLongKeysAndLargeValues(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	const remedy = "understudy cluster finish-upgrade"
	key, large := strings.Repeat("é", kv.MaxKey/2), strings.Repeat("v", 2_000_000)
	path := "/v1/kv/" + url.PathEscape(key)

	l := levels{"m1": 3, "app1": 3, "app2": 2}
	o := l.options()
	o.Monitors = 1
	o.Secret = true
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		l.install(c, "app2", 3)
		c.Admin.CreateMap("orders")
		p := c.Clients.StartProxy(c.Admin.LoginFile("shop", "orders"), "orders")
		redis, etcd := p.Redis(), p.MustEtcd()

		// Writes fail immediately, and spare their neighbors.
		start := time.Now()
		require.Equal(t, problem.UnsupportedVersion, p.Request(http.MethodPut, path, "1").Code())
		_, err := etcd.Put(t.Context(), key, "1")
		require.ErrorContains(t, err, remedy)
		for _, write := range [][]string{{"SET", key, "1"}, {"RPUSH", key, "1"}, {"SET", "large", large}} {
			replies := redis.Pipeline([]string{"SET", "a", "1"}, write, []string{"INCR", "a"})
			require.Regexp(t, "^OK; -LIMIT .*"+remedy+".*; 2$", strings.Join(replies, "; "))
		}
		require.Less(t, time.Since(start), time.Second)

		// Everything else finds nothing.
		require.Equal(t, problem.NotFound, p.Request(http.MethodGet, path, "").Code())
		require.Equal(t, problem.NotFound, p.Request(http.MethodDelete, path, "").Code())
		require.Equal(t, []string{"nil", "1", "-2", "0"},
			redis.Pipeline([]string{"GET", key}, []string{"DEL", key, "a"}, []string{"TTL", key}, []string{"EXPIRE", key, "9"}))

		// etcd's own watcher blocks on a global channel, which would stop the virtual clock.
		watch, err := pb.NewWatchClient(etcd.ActiveConnection()).Watch(t.Context())
		require.NoError(t, err)
		create := &pb.WatchCreateRequest{Key: []byte(key), RangeEnd: []byte(kv.PrefixEnd(key))}
		require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		created, err := watch.Recv()
		require.NoError(t, err)
		require.False(t, created.Canceled, created.CancelReason)

		require.Empty(t, finishUpgrade(c).Code())
		require.Empty(t, p.Request(http.MethodPut, path, "1").Code())
		changed, err := watch.Recv()
		require.NoError(t, err)
		require.Equal(t, key, string(changed.Events[0].Kv.Key))

		require.Empty(t, p.Request(http.MethodGet, "/v1/kv?prefix="+url.QueryEscape(key)+"&after="+kv.BinaryKeyText(key), "").Code())
		require.Equal(t, "OK", redis.Do("SET", "large", large))

		for _, name := range c.Nodes.Names() {
			l.install(c, name, 3)
		}
		require.Equal(t, "2", redis.Do("INCR", key))
		require.Len(t, redis.Do("GET", "large"), len(large))
	})
}

// The monitors are far apart, so the primary serves well before they have committed the feature level.
func TestFeatureLevel_NewClusterAcceptsLongKeyFirst(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		c := framework.NewCluster(t, dir, framework.Options{Nodes: 2, Monitors: 3})
		for i, name := range c.Monitors.Names() {
			for _, other := range c.Monitors.Names()[:i] {
				c.Network.SetLink(name, other, memnet.Link{Delay: 20 * time.Millisecond})
			}
			c.Monitors.Start(name)
		}
		time.Sleep(framework.LevelPropagationTime)
		for _, name := range c.Nodes.Names() {
			c.Nodes.Start(name)
		}

		res := c.HTTP.Send(http.MethodPut, framework.MonitorAt(c.Monitors.Leader())+"/v1/kv/"+strings.Repeat("k", kv.MaxKey), "1")
		require.Empty(t, res.Code(), "%s", res.Body)
	})
}
