package integration

import (
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// beyondDedupQuota is more [hundredIncrements] transactions than a user's quota on [smallEncryptedNodes] can cache.
const beyondDedupQuota = 1000

func smallEncryptedNodes() clusterOptions {
	o := twoNodes()
	o.secret = true
	o.node = func(_ string, n *appnode.Options) { n.Memory = 256 << 20 }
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
	withCluster(t, smallEncryptedNodes(), func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		shop := c.addUser(wire.UserRequest{Name: "shop", Permission: "write"})

		keys := 0
		writeWithKey := func() problem.Code {
			keys++
			return shop.send(http.MethodPost, monitorAddress+"/v1/txn", hundredIncrements(),
				"Authorization", access.Authorization(shop.name, shop.password), wire.HeaderKey, fmt.Sprint(keys)).code()
		}
		requireWritesWithoutKey := func(addresses ...string) {
			for _, addr := range addresses {
				require.Empty(t, shop.request(http.MethodPut, addr+"/v1/kv/login?ttl=30m", "ada").code(), addr)
				require.Empty(t, shop.request(http.MethodDelete, addr+"/v1/kv/login", "").code(), addr)
				require.Empty(t, shop.request(http.MethodPut, addr+"/v1/maps/orders/kv/login", "ada").code(), addr)
			}
		}
		const finding = "user shop has used 100% of its quota for idempotency keys in map default"

		for writeWithKey() == "" {
			require.Less(t, keys, beyondDedupQuota)
		}
		require.Equal(t, problem.Overloaded, writeWithKey())
		requireWritesWithoutKey(monitorAddress, address("app1"), address("app2"))

		primary := c.allMaps()["default"].Primary
		c.awaitProblem(finding)
		require.Len(t, c.logs.matching(regexp.MustCompile(`deduplication quota nearly exhausted`)), 1)
		require.Contains(t, c.logs.matching(regexp.MustCompile(`deduplication quota exhausted`))[0], "shop")
		require.Contains(t, string(shop.request(http.MethodGet, address(primary)+"/metrics", "").body),
			`understudy_dedup_quota_used_ratio{map="default"} 1`)

		c.crash(primary)
		requireWritesWithoutKey(monitorAddress)
		require.Equal(t, problem.Overloaded, writeWithKey())
		c.awaitProblem(finding)
	})
}

// The proxy applies each write once without idempotency keys, so its callers can write more than the quota could cache.
func TestDedupQuota_ProxyUsesNoIdempotencyKeys(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withCluster(t, smallEncryptedNodes(), func(t *testing.T, c *cluster) {
		c.createMap("orders")
		c.waitMaps("all replicas", fullyReplicated)
		p := c.startProxy(c.loginFile("shop", "orders"), "orders")
		reader := c.addUser(wire.UserRequest{Name: "reader", Permission: "read"})
		requireCachedKeys := func(want int) {
			metrics := reader.request(http.MethodGet, address(c.allMaps()["orders"].Primary)+"/metrics", "")
			require.Contains(t, string(metrics.body), fmt.Sprintf(`understudy_dedup_cache_entries{kind="key",map="orders"} %d`+"\n", want))
		}

		for range beyondDedupQuota {
			require.Empty(t, p.request(http.MethodPost, "/v1/txn", hundredIncrements()).code())
		}
		requireCachedKeys(0)

		// A caller's own key is forwarded, so that it survives a restart of the proxy.
		require.Empty(t, p.request(http.MethodPut, "/v1/kv/login", "ada", wire.HeaderKey, "1").code())
		requireCachedKeys(1)
	})
}
