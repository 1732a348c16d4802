package redis

import (
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/access"
)

// The resumed machine still trusts its read lease. On its stale data, each command would have a different outcome.
func TestReadLease_StoppedClockDoesNotAffectWrites(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	const (
		deleteScript = "EVAL return(redis.call('DEL',KEYS[1])) 1 k"
		listScript   = "EVAL return(redis.call('KEYS','k*')[1]and(redis.call('DEL','k'))or(0)) 0"
		lockScript   = "EVAL return(redis.call('HSETNX',KEYS[1],'owner',ARGV[1])) 1 k "
		renewScript  = "EVAL return(redis.call('GET',KEYS[1])=='a'and(redis.call('EXPIRE',KEYS[1],99))or(0)) 1 k"
	)

	run := framework.SampledRunner(t)
	for _, test := range []struct{ name, before, during, command, reply, check, state string }{
		{"SREM", "SADD k a", "SADD k b", "SREM k b", "1", "SMEMBERS k", "a"},
		{"SADD", "SADD k a b", "SREM k b", "SADD k b", "1", "SCARD k", "2"},
		{"HSET", "HSET k f old", "HSET k f new", "HSET k f old", "0", "HGET k f", "old"},
		{"HDEL", "HSET k f 1", "HSET k g 1", "HDEL k g", "1", "HKEYS k", "f"},
		{"DEL", "PING", "SADD k a", "DEL k", "1", "EXISTS k", "0"},
		{"script", "PING", "SET k v", deleteScript, "1", "EXISTS k", "0"},
		{"MULTI", "SADD k a", "SADD k b", "MULTI; SREM k b; EXEC", "1", "SMEMBERS k", "a"},
		{"pipeline", "SADD k a", "SADD k b", "SCARD k; SREM k b", "1", "SMEMBERS k", "a"},
		{"changed type", "SET k v", "DEL k", "SADD k a", "1", "SMEMBERS k", "a"},
		{"lock", "PING", "SET k a NX", "SET k b NX", "nil", "GET k", "a"},
		{"job", "RPUSH k a b c", "LPOP k", "LPOP k", "b", "LRANGE k 0 -1", "c"},
		{"lock script", "PING", lockScript + "a", lockScript + "b", "0", "HGET k owner", "a"},
		{"lock renewal", "SET k a", "SET k b", renewScript, "0", "TTL k", "-1"},
		{"blocking pop", "PING", "RPUSH k a", "BLPOP k 5", "k a", "LLEN k", "0"},
		{"PERSIST", "SET k v", "EXPIRE k 99", "PERSIST k", "1", "TTL k", "-1"},
		{"listing script", "PING", "SET k v", listScript, "1", "EXISTS k", "0"},
		{"RENAME", "PING", "SET k v", "RENAME k j", "OK", "GET j", "v"},
	} {
		run(test.name, func(t *testing.T) {
			forEachReplica(t, framework.PairOptions{}, func(t *testing.T, p *framework.ProxiedPair, here, there string) {
				paused, other := p.RedisAt(here), p.RedisAt(there)
				require.False(t, framework.IsRedisError(paused.DoLine(test.before)))
				requireCached(p.Proxies[here], paused, "TYPE k")
				p.PauseMachine(here, func() { require.False(t, framework.IsRedisError(other.DoLine(test.during))) })

				require.Equal(t, test.reply, paused.DoLine(test.command))
				require.Equal(t, test.state, other.DoLine(test.check))
			})
		})
	}
}

// This is the documented limitation. It also shows that the other tests with a stopped clock meet a stale lease.
func TestReadLease_StoppedClockAllowsBriefStaleReads(t *testing.T) {
	t.Parallel()
	forEachReplica(t, framework.PairOptions{}, func(t *testing.T, p *framework.ProxiedPair, here, there string) {
		c := p.RedisAt(here)
		p.PauseMachine(here, func() { p.RedisAt(there).Do("SET", "present", "2") })
		require.Equal(t, "1", c.Do("GET", "present"))

		time.Sleep(12 * time.Millisecond)
		require.Equal(t, "2", c.Do("GET", "present"))
	})
}

// Another proxy has made the node acquire a read lease, which neither strict reads nor HTTP may use.
func TestReadLease_StoppedClockDoesNotAffectOtherReads(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	forEachReplica(t, framework.PairOptions{}, func(t *testing.T, p *framework.ProxiedPair, here, there string) {
		strictPair := *p
		strictPair.StrictReads = true
		strict := strictPair.StartProxyNear(here, "strict", "default")
		plain, hash := strict.Redis(), strict.Redis()
		p.Net.CutBoth("strict", framework.MonitorName)
		p.PauseMachine(here, func() { p.RedisAt(there).DoLine("SET present 2; HSET hash f 2") })

		plain.Send([]string{"GET", "present"})
		hash.Send([]string{"HGET", "hash", "f"})
		overHTTP := p.Proxies[here].App.Send(http.MethodGet, framework.ProxyHostOf(here)+":7379/v1/kv/present", "",
			"Authorization", access.Authorization("anyone", framework.ProxyPassword))
		require.Equal(t, "2", string(overHTTP.Body))
		require.Equal(t, "2", plain.Read())
		require.Equal(t, "2", hash.Read())
	})
}

// The standby's own expiry clock lags by the delay of the last expiry record, so it must use the clock in the grant.
func TestReadLease_KeyExpiresOnTimeAtStandby(t *testing.T) {
	t.Parallel()
	framework.WithProxiedPair(t, framework.PairOptions{}, func(t *testing.T, p *framework.ProxiedPair) {
		writer, reader := p.RedisAt(p.Primary), p.RedisAt(p.Standby)
		p.Net.SetLink(p.Primary, p.Standby, memnet.Link{Delay: 200 * time.Millisecond})
		writer.Do("SET", "first", "v", "PX", "1")
		time.Sleep(500 * time.Millisecond)
		p.HealLinks()
		time.Sleep(300 * time.Millisecond)
		p.AcquireReadLease(reader)

		set := time.Now()
		writer.Do("SET", "k", "v", "PX", "100")
		remaining, err := strconv.Atoi(reader.Do("PTTL", "k"))
		require.NoError(t, err)
		require.InDelta(t, 98, remaining, 2)

		for start := time.Now(); reader.Do("GET", "k") == "v"; start = time.Now() {
			require.Less(t, start.Sub(set), 101*time.Millisecond)
			time.Sleep(200 * time.Microsecond)
		}
		require.InDelta(t, 103, time.Since(set).Milliseconds(), 3)
	})
}

// A delayed request for a read lease must not shorten a TTL that a command reads and stores again.
func TestReadLease_KeyNeverExpiresEarly(t *testing.T) {
	t.Parallel()
	for name, command := range map[string]string{
		"rename": "RENAME k j",
		"extend": "EVAL return(redis.call('PEXPIRE',KEYS[1],redis.call('PTTL',KEYS[1])+1)) 1 k",
	} {
		t.Run(name, func(t *testing.T) {
			framework.WithProxiedPair(t, framework.PairOptions{}, func(t *testing.T, p *framework.ProxiedPair) {
				atPrimary, atStandby := p.RedisAt(p.Primary), p.RedisAt(p.Standby)
				p.AcquireReadLease(atStandby)
				set := time.Now()
				atPrimary.Do("SET", "k", "v", "PX", "500")
				time.Sleep(50 * time.Millisecond)

				p.Freeze(p.Primary)
				time.AfterFunc(40*time.Millisecond, func() { p.Unfreeze(p.Primary) })
				require.False(t, framework.IsRedisError(atStandby.DoLine(command)))

				time.Sleep(time.Until(set.Add(498 * time.Millisecond)))
				require.Equal(t, "1", atPrimary.Do("EXISTS", "k", "j"))
			})
		})
	}
}

// The resumed standby rejects WATCH because a key is due, so the primary serves it. If the standby then served an older
// value, EXEC would succeed and overwrite an acknowledged write.
func TestReadLease_StoppedClockDoesNotDefeatWatch(t *testing.T) {
	t.Parallel()
	framework.WithProxiedPair(t, framework.PairOptions{}, func(t *testing.T, p *framework.ProxiedPair) {
		c := p.RedisAt(p.Standby)
		p.AcquireReadLease(c)
		c.Do("SET", "due", "v", "PX", "8")
		p.PauseMachine(p.Standby, func() { p.RedisAt(p.Primary).Do("INCR", "present") })
		time.Sleep(3 * time.Millisecond)
		p.Net.HealBoth(framework.ProxyHostOf(p.Standby), p.Primary)

		require.Equal(t, "OK", c.Do("WATCH", "present", "due"))
		read := c.Do("GET", "present")
		require.Equal(t, "OK", c.DoLine("MULTI; SET present 3; EXEC"))
		require.Equal(t, "2", read)
	})
}

// On a fast link, a read follows the write within the same millisecond, so rounding errors show.
func TestReadLease_RoundingDoesNotExtendTTL(t *testing.T) {
	t.Parallel()
	framework.WithProxiedPair(t, framework.PairOptions{}, func(t *testing.T, p *framework.ProxiedPair) {
		fast := memnet.Link{Delay: 50 * time.Microsecond}
		p.Network.SetLink(p.Primary, p.Standby, fast)
		p.Network.SetLink(p.Primary, framework.ProxyHostOf(p.Standby), fast)

		c := p.RedisAt(p.Standby)
		for range 100 {
			c.Do("SET", "k", "v", "PX", "1000")
			require.Contains(t, []string{"999", "1000"}, c.Do("PTTL", "k"))
			time.Sleep(170 * time.Microsecond)
		}
	})
}
