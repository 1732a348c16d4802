package integration

import (
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/access"
)

// pauseMachine simulates a virtual machine that is paused with its clock stopped, which violates the assumption of read
// leases. It calls during once the partner serves alone. The network returns shortly after the machine has resumed.
func (p *proxiedPair) pauseMachine(node string, during func()) {
	p.acquireReadLease(p.redisAt(node))
	p.clock(node).setDrift(-1)
	p.isolateMachine(node)
	time.Sleep(time.Second)
	during()

	p.clock(node).setDrift(0)
	time.AfterFunc(5*time.Millisecond, p.net.HealAll)
}

// doLine pipelines commands that are separated by semicolons, and returns the last reply.
func (c redisClient) doLine(line string) string {
	var commands [][]string
	for command := range strings.SplitSeq(line, ";") {
		commands = append(commands, strings.Fields(command))
	}
	return c.pipeline(commands...)[len(commands)-1]
}

// The resumed machine still trusts its read lease. On its stale data, each command would have a different outcome.
func TestReadLease_StoppedClockDoesNotAffectWrites(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	const (
		deleteScript = "EVAL return(redis.call('DEL',KEYS[1])) 1 k"
		listScript   = "EVAL return(redis.call('KEYS','k*')[1]and(redis.call('DEL','k'))or(0)) 0"
		lockScript   = "EVAL return(redis.call('HSETNX',KEYS[1],'owner',ARGV[1])) 1 k "
		renewScript  = "EVAL return(redis.call('GET',KEYS[1])=='a'and(redis.call('EXPIRE',KEYS[1],99))or(0)) 1 k"
	)

	run := sampledRunner(t)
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
			forEachReplica(t, pairOptions{}, func(t *testing.T, p *proxiedPair, here, there string) {
				paused, other := p.redisAt(here), p.redisAt(there)
				require.False(t, isRedisError(paused.doLine(test.before)))
				p.pauseMachine(here, func() { require.False(t, isRedisError(other.doLine(test.during))) })

				require.Equal(t, test.reply, paused.doLine(test.command))
				require.Equal(t, test.state, other.doLine(test.check))
			})
		})
	}
}

// This is the documented limitation. It also shows that the other tests with a stopped clock meet a stale lease.
func TestReadLease_StoppedClockAllowsBriefStaleReads(t *testing.T) {
	t.Parallel()
	forEachReplica(t, pairOptions{}, func(t *testing.T, p *proxiedPair, here, there string) {
		c := p.redisAt(here)
		p.pauseMachine(here, func() { p.redisAt(there).do("SET", "present", "2") })
		require.Equal(t, "1", c.do("GET", "present"))

		time.Sleep(12 * time.Millisecond)
		require.Equal(t, "2", c.do("GET", "present"))
	})
}

// Another proxy has made the node acquire a read lease, which neither strict reads nor HTTP may use.
func TestReadLease_StoppedClockDoesNotAffectOtherReads(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	forEachReplica(t, pairOptions{}, func(t *testing.T, p *proxiedPair, here, there string) {
		strictPair := *p
		strictPair.strictReads = true
		strict := strictPair.startProxyNear(here, "strict", "default")
		plain, hash := strict.redis(), strict.redis()
		p.net.CutBoth("strict", monitorName)
		p.pauseMachine(here, func() { p.redisAt(there).doLine("SET present 2; HSET hash f 2") })

		plain.send([]string{"GET", "present"})
		hash.send([]string{"HGET", "hash", "f"})
		overHTTP := p.proxies[here].app.send(http.MethodGet, proxyHostOf(here)+":7379/v1/kv/present", "",
			"Authorization", access.Authorization("anyone", proxyPassword))
		require.Equal(t, "2", string(overHTTP.body))
		require.Equal(t, "2", plain.read())
		require.Equal(t, "2", hash.read())
	})
}

// The standby's own expiry clock lags by the delay of the last expiry record, so it must use the clock in the grant.
func TestReadLease_KeyExpiresOnTimeAtStandby(t *testing.T) {
	t.Parallel()
	withProxiedPair(t, pairOptions{}, func(t *testing.T, p *proxiedPair) {
		writer, reader := p.redisAt(p.primary), p.redisAt(p.standby)
		p.net.SetLink(p.primary, p.standby, memnet.Link{Delay: 200 * time.Millisecond})
		writer.do("SET", "first", "v", "PX", "1")
		time.Sleep(500 * time.Millisecond)
		p.healLinks()
		time.Sleep(300 * time.Millisecond)
		p.acquireReadLease(reader)

		set := time.Now()
		writer.do("SET", "k", "v", "PX", "100")
		remaining, err := strconv.Atoi(reader.do("PTTL", "k"))
		require.NoError(t, err)
		require.InDelta(t, 98, remaining, 2)

		for start := time.Now(); reader.do("GET", "k") == "v"; start = time.Now() {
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
			withProxiedPair(t, pairOptions{}, func(t *testing.T, p *proxiedPair) {
				atPrimary, atStandby := p.redisAt(p.primary), p.redisAt(p.standby)
				p.acquireReadLease(atStandby)
				set := time.Now()
				atPrimary.do("SET", "k", "v", "PX", "500")
				time.Sleep(50 * time.Millisecond)

				p.freeze(p.primary)
				time.AfterFunc(40*time.Millisecond, func() { p.unfreeze(p.primary) })
				require.False(t, isRedisError(atStandby.doLine(command)))

				time.Sleep(time.Until(set.Add(498 * time.Millisecond)))
				require.Equal(t, "1", atPrimary.do("EXISTS", "k", "j"))
			})
		})
	}
}

// The resumed standby rejects WATCH because a key is due, so the primary serves it. If the standby then served an older
// value, EXEC would succeed and overwrite an acknowledged write.
func TestReadLease_StoppedClockDoesNotDefeatWatch(t *testing.T) {
	t.Parallel()
	withProxiedPair(t, pairOptions{}, func(t *testing.T, p *proxiedPair) {
		c := p.redisAt(p.standby)
		p.acquireReadLease(c)
		c.do("SET", "due", "v", "PX", "8")
		p.pauseMachine(p.standby, func() { p.redisAt(p.primary).do("INCR", "present") })
		time.Sleep(3 * time.Millisecond)
		p.net.HealBoth(proxyHostOf(p.standby), p.primary)

		require.Equal(t, "OK", c.do("WATCH", "present", "due"))
		read := c.do("GET", "present")
		require.Equal(t, "OK", c.doLine("MULTI; SET present 3; EXEC"))
		require.Equal(t, "2", read)
	})
}

// On a fast link, a read follows the write within the same millisecond, so rounding errors show.
func TestReadLease_RoundingDoesNotExtendTTL(t *testing.T) {
	t.Parallel()
	withProxiedPair(t, pairOptions{}, func(t *testing.T, p *proxiedPair) {
		fast := memnet.Link{Delay: 50 * time.Microsecond}
		p.setLink(p.primary, p.standby, fast)
		p.setLink(p.primary, proxyHostOf(p.standby), fast)

		c := p.redisAt(p.standby)
		for range 100 {
			c.do("SET", "k", "v", "PX", "1000")
			require.Contains(t, []string{"999", "1000"}, c.do("PTTL", "k"))
			time.Sleep(170 * time.Microsecond)
		}
	})
}
