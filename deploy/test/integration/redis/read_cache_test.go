package redis

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/client/operations/backup"
	"understudy.example/client/proxy"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/memshm"
	"understudy.example/pkg/transport/invalidation"
	"understudy.example/pkg/transport/wire"
)

// shopPair describes an encrypted cluster in which the application has its own map and login.
func shopPair() framework.PairOptions {
	return framework.PairOptions{Secret: true, Map: "shop"}
}

// requireCached repeats a read until p serves it from its cache, and returns the reply, which must never change.
func requireCached(p framework.LocalProxy, c framework.RedisClient, read string) string {
	p.T.Helper()
	reply := c.DoLine(read)
	before := p.CacheHits()

	for attempt := range 30 {
		time.Sleep(time.Duration(attempt) * 10 * time.Millisecond) // A proxy looks for a new table only once a second.
		for range 8 {
			time.Sleep(time.Millisecond)
			require.Equal(p.T, reply, c.DoLine(read), "%s on %s", read, p.Host)
		}
		if p.CacheHits() > before {
			return reply
		}
	}
	require.FailNow(p.T, "no cache hit", "%s on %s returns %s", read, p.Host, reply)
	return ""
}

// requireCachedOnBoth requires that both machines cache want as the value of k. They first read another key, so that an old
// entry of k would meet a valid read lease.
func requireCachedOnBoth(p *framework.ProxiedPair, want string) {
	p.T.Helper()
	for node, local := range p.Proxies {
		c := local.Redis()
		requireCached(local, c, "GET other")
		require.Equal(p.T, want, requireCached(local, c, "GET k"), node)
	}
}

// cacheOnBoth sets k, and lets both machines cache it.
func cacheOnBoth(p *framework.ProxiedPair, value string) {
	p.T.Helper()
	require.Equal(p.T, "OK", p.RedisAt(p.Primary).Do("SET", "k", value))
	requireCachedOnBoth(p, value)
}

// repeatInBackground calls step at random intervals of up to maxGap, until stop is called or the test has failed.
func repeatInBackground(t *testing.T, maxGap time.Duration, step func()) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var worker sync.WaitGroup
	worker.Go(func() {
		for ctx.Err() == nil && !t.Failed() {
			step()
			time.Sleep(1 + rand.N(maxGap))
		}
	})
	return func() {
		cancel()
		worker.Wait()
	}
}

// twinCounters are the keys x and y, which are only incremented together.
type twinCounters struct {
	t       *testing.T
	highest atomic.Int64 // some value that a client has received, and nearly always the highest
}

// check runs a command that returns one or both counters. They must be equal, and at least increase above all earlier replies.
func (w *twinCounters) check(c framework.RedisClient, command string, increase int64) {
	floor := w.highest.Load()
	reply := c.DoLine(command)

	x, y, hasBoth := strings.Cut(reply, " ")
	n, err := strconv.ParseInt(x, 10, 64)
	if err != nil || n < floor+increase || (hasBoth && x != y) {
		w.t.Errorf("%s on %s returned %s after %d", command, c.Conn.LocalAddr(), reply, floor)
	}
	w.highest.Store(max(n, w.highest.Load()))
}

// Single reads refresh one key at a time, so MGET combines entries of different ages.
func TestReadCache_IsLinearizableUnderFaults(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for name, fault := range replicaFaults() {
		t.Run(name, func(t *testing.T) {
			forEachReplica(t, shopPair(), func(t *testing.T, p *framework.ProxiedPair, victim, partner string) {
				require.Equal(t, "OK", p.RedisAt(victim).DoLine("MSET x 0 y 0"))
				twins := &twinCounters{t: t}
				reads := []string{"GET x", "GET y", "MGET x y"}
				for node := range p.Proxies {
					reader, writer := p.RedisAt(node), p.RedisAt(node)
					defer repeatInBackground(t, 3*time.Millisecond, func() { twins.check(reader, reads[rand.IntN(len(reads))], 0) })()
					defer repeatInBackground(t, 100*time.Millisecond, func() { twins.check(writer, "MULTI; INCR x; INCR y; EXEC", 1) })()
				}

				time.Sleep(200 * time.Millisecond)
				for node, local := range p.Proxies {
					require.Greater(t, local.CacheHits(), 60.0, node)
				}

				fault(p, victim, partner)
				time.Sleep(800 * time.Millisecond)

				p.HealLinks()
				p.Revive(victim)
				p.Revive(partner)
				time.Sleep(700 * time.Millisecond)
			})
		})
	}
}

// On a slow link, the standby learns of a commit well after the writer. Reads of another key keep the read lease valid.
func TestReadCache_SeesEveryChange(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	const setOld = "SET k old EX 999"
	largeHash := []string{"HSET", "k"}
	for i := range 2000 {
		largeHash = append(largeHash, strconv.Itoa(i))
	}
	changes := []struct{ first, change, read, want string }{
		{setOld, "SET k new", "GET k", "new"},
		{"DEL k", "SET k new", "GET k", "new"},
		{setOld, "DEL k", "GET k", "nil"},
		{"SET k 1", "INCR k", "GET k", "2"},
		{setOld, "RENAME k gone", "GET k", "nil"},
		{setOld, "EXPIRE k 50", "TTL k", "50"},
		{"SET k old", "EXPIRE k 50", "TTL k", "50"},
		{setOld, "PERSIST k", "TTL k", "-1"},
		{setOld, "FLUSHDB", "GET k", "nil"},
		{"HSET k f old", "HSET k f new", "HGETALL k", "f new"},
		{strings.Join(largeHash, " "), "HSET k 1000 new", "HGET k 1000", "new"},
		{setOld, "EVAL return(redis.call('SET','k','new')) 0", "GET k", "new"},
	}

	forEachReplica(t, shopPair(), func(t *testing.T, p *framework.ProxiedPair, here, there string) {
		p.Network.SetLink(here, there, memnet.Link{Delay: 2500 * time.Microsecond})
		local, reader, renewer := p.Proxies[here], p.RedisAt(here), p.RedisAt(here)
		reader.DoLine("SELECT 1")
		requireCached(local, renewer, "GET other")

		// The other key is read only during a change, so that its hits are not mistaken for those of k.
		whileLeased := func(change func()) {
			defer repeatInBackground(t, time.Millisecond, func() { renewer.DoLine("GET other") })()
			change()
		}

		for _, node := range []string{here, there} {
			writer := p.RedisAt(node)
			writer.DoLine("SELECT 1")
			for _, test := range changes {
				require.False(t, framework.IsRedisError(writer.DoLine("DEL k; "+test.first)))
				require.NotEqual(t, test.want, requireCached(local, reader, test.read))
				whileLeased(func() {
					require.False(t, framework.IsRedisError(writer.DoLine(test.change)))
					require.Equal(t, test.want, reader.DoLine(test.read), "after %s on %s", test.change, node)
				})
			}
		}

		// A key expires.
		writer := p.RedisAt(p.Primary)
		writer.DoLine("SELECT 1; FLUSHDB")
		due := time.Now().Add(101 * time.Millisecond)
		writer.DoLine("SET k old PX 100")
		require.Equal(t, "old", requireCached(local, reader, "GET k"))
		whileLeased(func() {
			time.Sleep(time.Until(due))
			require.Equal(t, "nil", reader.DoLine("GET k"), "after the deadline")
		})

		// A key is evicted. KEYS does not use the read cache.
		p.Clients.Backup().Do("shop", kv.Op{Kind: kv.OpPut, Key: redisformat.CacheKey(1), Value: "100000"})
		writer.DoLine("SET k old")
		require.Equal(t, "old", requireCached(local, reader, "GET k"))
		whileLeased(func() {
			for i := 0; writer.DoLine("KEYS k") == "k"; i++ {
				require.Less(t, i, 200, "the key is not evicted")
				require.Equal(t, "OK", writer.Do("SET", strconv.Itoa(i), strings.Repeat("x", 5000)))
			}
			require.Equal(t, "nil", reader.DoLine("GET k"), "after the eviction")
		})
	})
}

// A machine is paused with its clock stopped, so its table stays valid. Both machines increment a balance under a lock.
func TestReadCache_StoppedClockLosesNoWrite(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	forEachReplica(t, shopPair(), func(t *testing.T, p *framework.ProxiedPair, here, there string) {
		increment := func(c framework.RedisClient) {
			require.Equal(t, "OK", c.DoLine("SET lock mine NX"))
			balance, err := strconv.Atoi(c.DoLine("GET k"))
			require.NoError(t, err)
			require.Equal(t, "OK", c.Do("SET", "k", strconv.Itoa(balance+1)))
			require.Equal(t, "1", c.DoLine("DEL lock"))
		}
		local, paused, other := p.Proxies[here], p.RedisAt(here), p.RedisAt(there)
		cacheOnBoth(p, "100")

		p.AcquireReadLease(paused)
		p.Clock(here).SetDrift(-1)
		p.IsolateMachine(here)
		time.Sleep(time.Second)
		increment(other)

		before := local.CacheHits()
		require.Equal(t, "100", paused.DoLine("GET k"), "the scenario needs a stale entry")
		require.Greater(t, local.CacheHits(), before)

		// The node remains partitioned, and the proxy learns no more than it needs to write.
		p.Net.HealBoth(local.Host, there)
		if here == p.Primary {
			p.Net.HealBoth(local.Host, framework.MonitorName)
		}
		increment(paused)
		require.Equal(t, "102", other.DoLine("GET k"))

		p.Clock(here).SetDrift(0)
		p.HealLinks()
	})
}

// The standby never applies the record that changes the key. Its proxy is idle in the meantime, so it keeps its entries.
func TestReadCache_SeesInstalledSnapshot(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithProxiedPair(t, shopPair(), func(t *testing.T, p *framework.ProxiedPair) {
		cacheOnBoth(p, "old")
		time.Sleep(time.Second)
		installed := p.Logs.Count("snapshot installed")

		p.Network.PartitionFromCluster(p.Standby)
		writer := p.RedisAt(p.Primary)
		require.Equal(t, "OK", writer.DoLine("SET filler 1"))
		p.Net.Reset(p.Primary, p.Standby)
		require.Equal(t, "OK", writer.DoLine("SET k new"))
		for range 60 {
			require.Equal(t, "OK", writer.Do("SET", "filler", framework.HalfSegmentValue()))
			time.Sleep(100 * time.Millisecond)
		}

		p.HealLinks()
		p.WaitMaps("all replicas", framework.FullyReplicated)
		time.Sleep(time.Second)
		require.Greater(t, p.Logs.Count("snapshot installed"), installed)
		requireCachedOnBoth(p, "new")
		require.Equal(t, 2, p.Logs.Count("read cache on"), "each proxy should have kept its table")
	})
}

// The standby returns with an older disk, and is promoted. Both proxies have cached a write that is thereby lost.
func TestReadCache_ForgetsHistoryAfterForcedFailover(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithProxiedPair(t, framework.PairOptions{Options: framework.WithAsyncStandbys(true)}, func(_ *testing.T, p *framework.ProxiedPair) {
		cacheOnBoth(p, "kept")
		older := p.Nodes.ByName[p.Standby].Mem.Copy()
		cacheOnBoth(p, "lost")
		time.Sleep(time.Second)

		p.Nodes.Crash(p.Standby)
		p.Clients.MustPut("alone", "1")
		p.Network.PartitionFromCluster(p.Primary)
		p.Nodes.Restore(p.Standby, older)
		p.Nodes.Start(p.Standby)
		time.Sleep(3 * time.Second)
		p.Admin.ForceFailover(p.Standby)

		p.HealLinks()
		p.WaitMaps("all replicas", framework.FullyReplicated)
		time.Sleep(time.Second)
		requireCachedOnBoth(p, "kept")
		cacheOnBoth(p, "new")
	})
}

func TestReadCache_SeesRestore(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithProxiedPair(t, shopPair(), func(_ *testing.T, p *framework.ProxiedPair) {
		backups := p.Clients.Backup()
		empty, _ := backups.MustSave("shop")
		cacheOnBoth(p, "saved")
		saved, _ := backups.MustSave("shop")
		cacheOnBoth(p, "later")

		backups.MustRestore(saved, backup.Target{Map: "shop", Replace: true})
		requireCachedOnBoth(p, "saved")
		backups.MustRestore(empty, backup.Target{Map: "shop", Replace: true})
		requireCachedOnBoth(p, "nil")
	})
}

func TestReadCache_ForgetsDeletedMap(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithProxiedPair(t, shopPair(), func(_ *testing.T, p *framework.ProxiedPair) {
		cacheOnBoth(p, "old")

		p.Admin.DeleteMap("shop")
		p.Admin.CreateMap("shop")
		p.Admin.Grant("shop", protocol.PermWrite, "shop")
		p.WaitMaps("all replicas", framework.FullyReplicated)

		requireCachedOnBoth(p, "nil")
		cacheOnBoth(p, "new")
	})
}

// Another user's proxy keeps the node's read lease, and so its table, valid.
func TestReadCache_StopsServingRemovedUser(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	forEachReplica(t, shopPair(), func(t *testing.T, p *framework.ProxiedPair, here, _ string) {
		neighbor := p.Clients.StartProxy(p.Admin.LoginFile("blog", "shop"), "shop", p.Clients.Near(here)).Redis()
		defer repeatInBackground(t, 2*time.Millisecond, func() { neighbor.DoLine("GET present") })()
		c := p.RedisAt(here)
		require.Equal(t, "1", requireCached(p.Proxies[here], c, "GET present"))

		p.Admin.MustSend(http.MethodDelete, "/v1/users/shop", "")
		removed := time.Now()
		for !framework.IsRedisError(c.DoLine("GET present")) {
			require.LessOrEqual(t, time.Since(removed), 12*time.Millisecond)
			time.Sleep(time.Millisecond)
		}
	})
}

// The node's new table has not seen the change.
func TestReadCache_ResumesAfterNodeRestart(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	forEachReplica(t, shopPair(), func(t *testing.T, p *framework.ProxiedPair, here, there string) {
		cacheOnBoth(p, "old")
		time.Sleep(time.Second)

		p.Nodes.Crash(here)
		require.Equal(t, "OK", p.RedisAt(there).DoLine("SET k new"))
		p.Nodes.Start(here)
		p.WaitMaps("all replicas", framework.FullyReplicated)

		requireCachedOnBoth(p, "new")
		cacheOnBoth(p, "newer")
	})
}

// The reads cause about a hundred renewals, which must not be counted.
func TestReadCache_CountsHitsAsRequests(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	forEachReplica(t, shopPair(), func(t *testing.T, p *framework.ProxiedPair, here, _ string) {
		const reads = 400
		c := p.RedisAt(here)
		before := p.RequestStats(framework.MonitorAddress).Requests

		for range reads {
			require.Equal(t, "1", c.DoLine("GET present"))
			time.Sleep(time.Millisecond)
		}

		require.Greater(t, p.Proxies[here].CacheHits(), 0.9*reads)
		require.EqualValues(t, reads, p.RequestStats(framework.MonitorAddress).Requests-before)
	})
}

// countingMemory counts a node's requests for a table, because it compares machines for each.
type countingMemory struct {
	invalidation.SharedMemory
	requests *atomic.Int64
}

func (m countingMemory) Machine() (string, error) {
	m.requests.Add(1)
	return m.SharedMemory.Machine()
}

// The cache sends renewals and requests for the table. A count of packets would include the proxy's other housekeeping.
func TestReadCache_AddsNoIdleTraffic(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	var tableRequests atomic.Int64
	o := shopPair()
	o.Node = func(_ string, n *appnode.Options) { n.SharedMemory = countingMemory{n.SharedMemory, &tableRequests} }

	framework.WithProxiedPair(t, o, func(t *testing.T, p *framework.ProxiedPair) {
		leasedReads := func() []string {
			metrics := p.ScrapeMetrics(p.Primary) + p.ScrapeMetrics(p.Standby)
			return regexp.MustCompile(`(?m)^understudy_read_lease_reads_total.*`).FindAllString(metrics, -1)
		}
		cacheOnBoth(p, "v")
		time.Sleep(200 * time.Millisecond) // The last hits are reported.
		requests, reads := tableRequests.Load(), leasedReads()
		require.Positive(t, requests)
		require.NotEmpty(t, reads)

		time.Sleep(10 * time.Second)
		require.Equal(t, requests, tableRequests.Load())
		require.Equal(t, reads, leasedReads())
	})
}

func TestReadCache_StaysOffAndLogsOnce(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for name, test := range map[string]struct {
		change func(*proxy.Options)
		reason string
	}{
		"other namespace": {func(o *proxy.Options) { o.SharedMemory = new(memshm.Memory) }, "another IPC or time namespace"},
		"third machine":   {func(o *proxy.Options) { o.IsLocal = func(string) bool { return false } }, "neither is on this machine"},
		"strict reads":    {func(o *proxy.Options) { o.StrictReads = true }, "--strict-reads"},
	} {
		t.Run(name, func(t *testing.T) {
			forEachReplica(t, shopPair(), func(t *testing.T, p *framework.ProxiedPair, here, there string) {
				local := p.Clients.StartProxy(p.Admin.LoginFile("blog", "shop"), "shop", p.Clients.Near(here), test.change)
				c := local.Redis()
				for range 4 {
					time.Sleep(1100 * time.Millisecond)
					countRoundTrips(t, c, 10, "GET", "present")
				}

				require.Zero(t, local.CacheHits())
				require.Zero(t, p.Clock(here).SharedMemory().Attachments.Load())
				require.Zero(t, p.Clock(there).SharedMemory().Attachments.Load())
				require.Equal(t, 1, p.Logs.Count("read cache off"))
				require.Equal(t, 1, p.Logs.Count(test.reason))
				cacheOnBoth(p, "others are unaffected")
			})
		})
	}
}

func TestReadCache_TableNeedsGrant(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	forEachReplica(t, shopPair(), func(t *testing.T, p *framework.ProxiedPair, here, _ string) {
		memory := p.Clock(here).SharedMemory()
		machine, err := memory.Machine()
		require.NoError(t, err)
		user := p.Admin.AddUser(wire.UserRequest{Name: "blog", Permission: protocol.PermWrite, Map: protocol.DefaultMapName})
		url := framework.NodeAt(here) + invalidation.Path
		request := fmt.Sprintf(`{"map":%d,"machine":%q}`, p.AllMaps()["shop"].Map, machine)

		require.Equal(t, problem.Forbidden, user.Request(http.MethodPost, url, request).Code())
		require.Zero(t, memory.Attachments.Load())

		p.Admin.Grant("blog", protocol.PermRead, "shop")
		require.Empty(t, user.Request(http.MethodPost, url, request).Code())
		require.EqualValues(t, 1, memory.Attachments.Load())
	})
}
