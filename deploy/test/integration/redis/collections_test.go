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

	"understudy.example/client/proxy"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/understudy"
)

// modelCollection holds the elements of a collection, separated by spaces so that states are comparable. Its methods return
// Redis's replies.
type modelCollection string

func (m *modelCollection) elements() []string { return strings.Fields(string(*m)) }

func (m *modelCollection) length() string { return strconv.Itoa(len(m.elements())) }

func (m *modelCollection) sorted() string {
	return strings.Join(slices.Sorted(slices.Values(m.elements())), " ")
}

func (m *modelCollection) push(elements ...string) string {
	*m = modelCollection(strings.Join(append(m.elements(), elements...), " "))
	return m.length()
}

func (m *modelCollection) pop() string {
	if *m == "" {
		return "nil"
	}

	first, rest, _ := strings.Cut(string(*m), " ")
	*m = modelCollection(rest)
	return first
}

func (m *modelCollection) remove() string {
	removed := min(1, len(*m))
	*m = ""
	return strconv.Itoa(removed)
}

func inMulti(commands ...string) [][]string {
	all := [][]string{{"MULTI"}}
	for _, command := range commands {
		all = append(all, strings.Fields(command))
	}
	return append(all, []string{"EXEC"})
}

// randomCollectionOperation returns an operation on the collections of a [redisState]. id is unique. Each addition reports
// the new length, which spares the checker from trying every order.
func randomCollectionOperation(random *rand.Rand, id int64) redisOperation {
	const promote = `local popped = redis.call('ZPOPMIN', KEYS[1])[1]
		if popped then return {popped, redis.call('RPUSH', 'queue', popped)} end`

	a, b := fmt.Sprintf("%09d1", 1e8+id), fmt.Sprintf("%09d2", 1e8+id)
	additions := []redisOperation{
		{[][]string{{"RPUSH", "queue", a, b}}, func(s *redisState) string { return s.queue.push(a, b) }},
		{inMulti("HSET hash "+a+" v", "SADD set "+b, "HLEN hash", "SCARD set"), func(s *redisState) string {
			return "1 1 " + s.hash.push(a) + " " + s.set.push(b)
		}},
		{inMulti("ZADD zset 0 "+a+" 0 "+b, "ZCARD zset"), func(s *redisState) string { return "2 " + s.zset.push(a, b) }},
	}
	uses := []redisOperation{
		{[][]string{{"LPOP", "queue"}}, func(s *redisState) string { return s.queue.pop() }},
		{[][]string{{"BLMOVE", "queue", "active", "LEFT", "RIGHT", "0.01"}}, func(s *redisState) string {
			moved := s.queue.pop()
			if moved != "nil" {
				s.active.push(moved)
			}
			return moved
		}},
		{[][]string{{"EVAL", promote, "1", "zset"}}, func(s *redisState) string {
			if s.zset == "" {
				return "nil"
			}
			s.zset = modelCollection(s.zset.sorted())
			popped := s.zset.pop()
			return popped + " " + s.queue.push(popped)
		}},
		{inMulti("LRANGE queue 0 -1", "LRANGE active 0 -1"), func(s *redisState) string {
			return string(s.queue + " " + s.active)
		}},
		{inMulti("HKEYS hash", "SMEMBERS set", "ZRANGE zset 0 -1"), func(s *redisState) string {
			return string(s.hash) + " " + s.set.sorted() + " " + s.zset.sorted()
		}},
	}
	removals := []redisOperation{
		{[][]string{{"DEL", "hash"}}, func(s *redisState) string { return s.hash.remove() }},
		{[][]string{{"PEXPIREAT", "set", "1"}}, func(s *redisState) string { return s.set.remove() }},
		{[][]string{{"UNLINK", "zset"}}, func(s *redisState) string { return s.zset.remove() }},
		{inMulti("LLEN queue", "LTRIM queue 12 -1"), func(s *redisState) string {
			length := s.queue.length()
			for range 12 {
				s.queue.pop()
			}
			return length + " OK"
		}},
		{inMulti("RPUSH queue "+a, "RENAME queue active"), func(s *redisState) string {
			s.queue.push(a)
			s.active, s.queue = s.queue, ""
			return s.active.length() + " OK"
		}},
	}

	operations := append(slices.Repeat(slices.Concat(additions, additions, uses), 6), removals...)
	return operations[random.IntN(len(operations))]
}

// runCollectionClient executes random operations in bursts, until ctx is done or the proxy is killed.
func (h *redisHistory) runCollectionClient(ctx context.Context, c framework.RedisClient, random *rand.Rand) {
	for count := 0; ctx.Err() == nil; count++ {
		if count%2 == 0 {
			sleepUntilBurst()
		}
		if framework.IsRedisError(c.Do("ECHO", "alive")) {
			return
		}
		h.executeBounded(c, randomCollectionOperation(random, h.clock.Add(1)))
	}
}

// executeBounded is like execute, but an operation that fails can take effect only for another second. Otherwise the checker
// would try all combinations of such operations at each later step.
func (h *redisHistory) executeBounded(c framework.RedisClient, op redisOperation) {
	called := time.Now().UnixNano()
	var deadline int64

	h.execute(c, redisOperation{op.commands, func(s *redisState) string {
		s.latestCall = max(s.latestCall, called)
		if s.latestCall > deadline {
			return "too late"
		}
		return op.apply(s)
	}})
	deadline = time.Now().Add(time.Second).UnixNano()
}

// startPagingProxy starts a proxy with tiny pages, at a one-way distance from the cluster.
func startPagingProxy(c *framework.Cluster, host, login string, delay time.Duration) framework.LocalProxy {
	c.Network.SetProxyDistance(host, delay)
	return c.Clients.StartProxyOn(host, login, protocol.DefaultMapName, func(o *proxy.Options) { o.Geometry = collection.TinyGeometry })
}

// auditPages checks that each collection in database 0 has all its pages and its owner record. It returns the number of
// those pages, and the database's internal keys that no collection needs.
func auditPages(t *testing.T, lib *understudy.Client) (livePages int, orphans []string) {
	stored := map[string]string{}
	for entry, err := range lib.Scan(t.Context(), "") {
		require.NoError(t, err)
		stored[entry.Key] = string(entry.Value)
	}

	needed := map[string]bool{}
	for key, value := range stored {
		root, err := collection.Decode(key, value)
		require.NoError(t, err)
		if root.Collection == nil || !root.Collection.HasPages() {
			continue
		}

		scope := collection.Scope{Folder: redisformat.DatabaseFolder(0), ID: root.Collection.ID()}
		require.Equal(t, key, stored[scope.OwnerKey()])
		needed[scope.OwnerKey()] = true

		for refs := root.Collection.Refs(); len(refs) > 0; livePages++ {
			pageKey := scope.PageKey(refs[0].Name)
			page, err := collection.DecodePage(stored[pageKey])
			require.NoError(t, err, "page %s of %s", pageKey, key)
			require.True(t, refs[0].Matches(page), "page %s of %s", pageKey, key)

			needed[pageKey] = true
			refs = append(refs[1:], page.Refs(scope.ID)...)
		}
	}

	for key := range stored {
		if strings.HasPrefix(key, redisformat.DatabasesPrefix) && !needed[key] {
			orphans = append(orphans, key)
		}
	}
	return livePages, orphans
}

// Clients of three proxies share five collections, while nodes and links fail, and proxies are paused and killed.
func TestRedisCollections_AreLinearizableUnderFaults(t *testing.T) {
	t.Parallel()
	for seed := range redisSeeds(t) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			h := new(redisHistory)

			// Only the proxies have tiny pages, so a collection that the primary has written last may have none.
			inProxies := seed%2 == 0
			o := framework.Options{Nodes: 2, Secret: true, Settings: func(s *protocol.Settings) { s.OffersDisabled = inProxies }}
			framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
				lib := c.Clients.Library()
				defer lib.Close()
				h.recordCollections(c, rand.New(rand.NewPCG(seed, 0)), func() { auditPages(t, lib) })

				time.Sleep(time.Minute)
				livePages, orphans := auditPages(t, lib)
				require.True(t, livePages > 0 || !inProxies, "no collection has pages")
				require.Empty(t, orphans)
			})

			for _, failure := range h.failures {
				require.Regexp(t, "^-(EOF|read) ?", failure)
				require.NotContains(t, failure, "page")
			}
			require.Greater(t, len(h.operations)-len(h.failures), 100)
			h.requireLinearizable(t)
		})
	}
}

// recordCollections runs the clients and injects the faults. It leaves the proxies running.
func (h *redisHistory) recordCollections(c *framework.Cluster, random *rand.Rand, afterFault func()) {
	var clients sync.WaitGroup
	defer clients.Wait()
	ctx, cancel := context.WithCancel(c.T.Context())
	defer cancel()

	login := c.Admin.LoginFile("shop", "")
	distances := []time.Duration{nearProxy, nearProxy, farProxy}
	proxies := make([]framework.LocalProxy, len(distances))
	start := func(i int) {
		proxies[i] = startPagingProxy(c, fmt.Sprint("web", i+1), login, distances[i])
		for range 2 {
			client, choices := proxies[i].Redis(), rand.New(rand.NewPCG(random.Uint64(), 0))
			clients.Go(func() { h.runCollectionClient(ctx, client, choices) })
		}
	}
	for i := range proxies {
		start(i)
	}

	caching := startCachingProxies(c, func(o *proxy.Options) { o.Geometry = collection.TinyGeometry })
	readLength := redisOperation{[][]string{{"LLEN", "queue"}}, func(s *redisState) string { return s.queue.length() }}
	for _, p := range caching {
		client := p.Redis()
		clients.Go(func() { h.runReader(ctx, client, readLength) })
	}
	time.Sleep(time.Second)

	for _, fault := range random.Perm(testsize.Choose(c.T, 4, 8)) {
		c.Network.SetLANLatency() // Healing a partition resets the links.
		for i, p := range proxies {
			c.Network.SetProxyDistance(p.Host, distances[i])
		}

		i := random.IntN(len(proxies))
		sleepUntilBurst()
		time.Sleep(time.Duration(random.Int64N(int64(12 * distances[i]))))

		switch fault % 4 {
		case 0:
			losePrimaryDuringBurst(c, random)
		case 1:
			injectRedisFault(c, proxies, random)
		case 2:
			c.Freeze(proxies[i].Host)
			time.Sleep(time.Duration(1+random.IntN(testsize.Choose(c.T, 2, 14))) * time.Second)
			c.Unfreeze(proxies[i].Host)
		case 3:
			c.Net.Crash(proxies[i].Host)
			_ = proxies[i].Process.Stop() // The exit error of a crash is irrelevant.
			start(i)
		}
		afterFault()
	}

	for _, p := range caching {
		require.Positive(c.T, p.CacheHits(), p.Host)
	}
}

// Clients of two proxies add and pop members that differ only after their overflow pages begin.
func TestRedisLargeMembers_AreLinearizableUnderFaults(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()

	const add = `redis.call('ZADD', KEYS[1], ARGV[1], string.rep('x', 1600000) .. ARGV[1]) return redis.call('ZCARD', KEYS[1])`
	const pop = `local member = redis.call('ZPOPMIN', KEYS[1])[1] return member and string.sub(member, 1600001)`

	h := new(redisHistory)
	addAndPop := func(client framework.RedisClient) {
		id := fmt.Sprint(1e8 + h.clock.Add(1))
		h.execute(client, redisOperation{[][]string{{"EVAL", add, "1", "zset", id}}, func(s *redisState) string {
			return s.zset.push(id)
		}})
		h.execute(client, redisOperation{[][]string{{"EVAL", pop, "1", "zset"}}, func(s *redisState) string {
			s.zset = modelCollection(s.zset.sorted())
			return s.zset.pop()
		}})
	}

	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		proxies := c.Clients.StartProxies(nearProxy, farProxy)
		random := rand.New(rand.NewPCG(1, 0))

		for range 5 {
			var clients sync.WaitGroup
			for _, client := range []framework.RedisClient{proxies[0].Redis(), proxies[1].Redis(), proxies[1].Redis()} {
				clients.Go(func() {
					time.Sleep(wake.Until(time.Second)) // The fault follows within milliseconds.
					addAndPop(client)
				})
			}
			injectRedisFault(c, proxies, random)
			clients.Wait()
		}
	})

	require.Empty(t, h.failures)
	h.requireLinearizable(t)
}
