package api

import (
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// beyondDedupQuota is more [hundredIncrements] transactions than a user's quota on [smallEncryptedNodes] can cache.
const beyondDedupQuota = 1000

func smallEncryptedNodes() framework.Options {
	o := framework.TwoNodes()
	o.Secret = true
	o.Node = func(_ string, n *appnode.Options) { n.Memory = 256 << 20 }
	return o
}

// hundredIncrements returns a transaction that fills the deduplication cache quickly, because each sum is cached.
func hundredIncrements() string {
	var increments []string
	for i := range 100 {
		increments = append(increments, fmt.Sprintf(`{"key":"n%d","increment":"1"}`, i))
	}
	return `{"then":[` + strings.Join(increments, ",") + `]}`
}

// A user exhausts its idempotency keys. It can still write without one, through processes that have no session for it
// yet, in another map and after a failover. The status, the log and the metrics report the user's quota.
func TestDedupQuota_ExhaustedKeysAreReportedAndBlockNoOtherWrite(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, smallEncryptedNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		shop := c.Admin.AddUser(wire.UserRequest{Name: "shop", Permission: "write"})

		keys := 0
		writeWithKey := func() problem.Code {
			keys++
			return shop.Send(http.MethodPost, framework.MonitorAddress+"/v1/txn", hundredIncrements(),
				"Authorization", access.Authorization(shop.Name, shop.Password), wire.HeaderKey, fmt.Sprint(keys)).Code()
		}
		requireWritesWithoutKey := func(addresses ...string) {
			for _, addr := range addresses {
				require.Empty(t, shop.Request(http.MethodPut, addr+"/v1/kv/login?ttl=30m", "ada").Code(), addr)
				require.Empty(t, shop.Request(http.MethodDelete, addr+"/v1/kv/login", "").Code(), addr)
				require.Empty(t, shop.Request(http.MethodPut, addr+"/v1/maps/orders/kv/login", "ada").Code(), addr)
			}
		}
		const finding = "user shop has used 100% of its quota for idempotency keys in map default"

		for writeWithKey() == "" {
			require.Less(t, keys, beyondDedupQuota)
		}
		require.Equal(t, problem.Overloaded, writeWithKey())
		requireWritesWithoutKey(framework.MonitorAddress, framework.NodeAt("app1"), framework.NodeAt("app2"))

		primary := c.AllMaps()["default"].Primary
		c.AwaitProblem(finding)
		require.Len(t, c.Logs.Matching(regexp.MustCompile(`deduplication quota nearly exhausted`)), 1)
		require.Contains(t, c.Logs.Matching(regexp.MustCompile(`deduplication quota exhausted`))[0], "shop")
		require.Contains(t, string(shop.Request(http.MethodGet, framework.NodeAt(primary)+"/metrics", "").Body),
			`understudy_dedup_quota_used_ratio{map="default"} 1`)

		c.Nodes.Crash(primary)
		requireWritesWithoutKey(framework.MonitorAddress)
		require.Equal(t, problem.Overloaded, writeWithKey())
		c.AwaitProblem(finding)
	})
}

// The proxy applies each write once without idempotency keys, so its callers can write more than the quota could cache.
func TestDedupQuota_ProxyUsesNoIdempotencyKeys(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, smallEncryptedNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMap("orders")
		c.WaitMaps("all replicas", framework.FullyReplicated)
		p := c.Clients.StartProxy(c.Admin.LoginFile("shop", "orders"), "orders")
		reader := c.Admin.AddUser(wire.UserRequest{Name: "reader", Permission: "read"})
		requireCachedKeys := func(want int) {
			metrics := reader.Request(http.MethodGet, framework.NodeAt(c.AllMaps()["orders"].Primary)+"/metrics", "")
			require.Contains(t, string(metrics.Body), fmt.Sprintf(`understudy_dedup_cache_entries{kind="key",map="orders"} %d`+"\n", want))
		}

		for range beyondDedupQuota {
			require.Empty(t, p.Request(http.MethodPost, "/v1/txn", hundredIncrements()).Code())
		}
		requireCachedKeys(0)

		// A caller's own key is forwarded, so that it survives a restart of the proxy.
		require.Empty(t, p.Request(http.MethodPut, "/v1/kv/login", "ada", wire.HeaderKey, "1").Code())
		requireCachedKeys(1)
	})
}
