package e2e

import (
	"context"
	"crypto/sha256"
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
)

// redisConn is a Redis client for commands that return a number. It never retries.
type redisConn struct {
	proxy string
	conn  redis.Conn
}

func (c redisConn) do(command string) (int, error) {
	words := strings.Fields(command)
	return redis.Int(c.conn.Do(words[0], redis.Args{}.AddFlat(words[1:])...))
}

// connectRedis starts a proxy from the given binary, and connects to it.
func (u *upgrade) connectRedis(name, binary string) redisConn {
	u.t.Helper()
	flags := []string{"--no-password", "--timeout", requestTimeout.String()}
	proxy, err := u.StartProxy(u.t.Context(), cluster.ProxyOptions{Name: name, Binary: binary, Flags: flags})
	require.NoError(u.t, err)

	conn, err := new(net.Dialer).DialContext(u.t.Context(), "tcp", proxy.Address)
	require.NoError(u.t, err)
	u.t.Cleanup(func() { _ = conn.Close() })
	return redisConn{name, redis.NewConn(conn, 2*requestTimeout, 2*requestTimeout)}
}

// startProxies starts a proxy of each version. All later steps use them for [upgrade.startRedisChecks].
func (u *upgrade) startProxies() {
	u.t.Helper()
	u.redis = []redisConn{
		u.connectRedis("current-proxy", binaries.Client),
		u.connectRedis("previous-proxy", u.previous.Client),
	}
}

// startRedisChecks repeats [checkReadAfterWrite] until stop is called. The current proxy asks for leased reads, which
// nodes of either version must serve correctly or reject.
func (u *upgrade) startRedisChecks() (stop func()) {
	ctx, cancel := context.WithCancel(u.t.Context())
	var checker sync.WaitGroup
	checker.Go(func() {
		for len(u.redis) > 0 && ctx.Err() == nil {
			u.redisCount++
			if err := checkReadAfterWrite(u.redis[u.redisCount%2], u.redis, u.redisCount); err != nil {
				u.t.Error(err)
				return
			}
			time.Sleep(5 * time.Millisecond) // short enough to keep read leases valid
		}
	})

	stop = func() {
		cancel()
		checker.Wait()
	}
	u.t.Cleanup(stop)
	return stop
}

// checkReadAfterWrite increments a string and a hash field to want, and checks that all readers see that immediately.
func checkReadAfterWrite(writer redisConn, readers []redisConn, want int) error {
	expect := func(c redisConn, command string) error {
		got, err := c.do(command)
		if err != nil {
			return fmt.Errorf("%s through %s: %w", command, c.proxy, err)
		}
		if got != want {
			return fmt.Errorf("%s through %s: got %d, want %d", command, c.proxy, got, want)
		}
		return nil
	}

	for write, read := range map[string]string{"INCR count": "GET count", "HINCRBY counts n 1": "HGET counts n"} {
		if err := expect(writer, write); err != nil {
			return err
		}
		for _, reader := range readers {
			if err := expect(reader, read); err != nil {
				return err
			}
		}
	}
	return nil
}

// must sends a command that has to succeed.
func (c redisConn) must(t require.TestingT, name string, args ...any) any {
	reply, err := c.conn.Do(name, args...)
	require.NoError(t, err, "%s on %s", name, c.proxy)
	return reply
}

// checkLargeMember requires that the previous proxy rejects a sorted set with a large member and leaves it intact, and
// that the steps in the upgrade guide make it readable again.
func (u *upgrade) checkLargeMember() {
	current, previous := u.redis[0], u.redis[1]
	large, ordinary := strings.Repeat("abcdefghij", 200_000), strings.Repeat("x", 1<<20)
	current.must(u.t, "ZADD", "retry", 1, large, 2, "a"+ordinary, 3, "b"+ordinary)

	// The remaining checks use the restored key.
	file := filepath.Join(u.t.TempDir(), "backup.jsonl")
	u.mustRun(binaries.Client, "backup", "save", file)
	current.must(u.t, "DEL", "retry")
	u.mustRun(binaries.Client, "backup", "restore", file, "--map", "default", "--prefix", "retry")

	for _, command := range []string{
		"ZRANGE retry 0 0", "ZSCAN retry 0", "ZPOPMIN retry", "BZPOPMIN retry 1", "ZADD retry 0 a", "ZREMRANGEBYRANK retry 0 0",
		"ZUNIONSTORE retry 1 retry", "RENAME retry other", "GET retry", "GETDEL retry", "GETSET retry a", "APPEND retry a",
		"INCR retry", "LPUSH retry a",
	} {
		_, err := previous.do(command)
		require.ErrorAs(u.t, err, new(redis.Error), command)
	}
	previous.must(u.t, "EXPIRE", "retry", 1000)
	require.Contains(u.t, u.mustRun(u.previous.Client, "list", "retry", "-o", "table"), "Redis collection of a later release")

	popped, err := redis.Strings(current.conn.Do("ZPOPMIN", "retry"))
	require.NoError(u.t, err)
	require.Zero(u.t, strings.Compare(large, popped[0]))

	current.must(u.t, "ZUNIONSTORE", "retry", 1, "retry")
	require.EqualValues(u.t, 2, previous.must(u.t, "ZCARD", "retry"))
}

// checkConsumerGroups is like [upgrade.checkLargeMember] for a stream with consumer groups.
func (u *upgrade) checkConsumerGroups() {
	current, previous := u.redis[0], u.redis[1]
	previous.must(u.t, "EVAL", "for i = 1, 1000 do redis.call('XADD', KEYS[1], i, 'n', i) end", 1, "jobs")
	entries := previous.must(u.t, "XRANGE", "jobs", "-", "+")
	current.must(u.t, "XGROUP", "CREATE", "jobs", "g", 0)
	current.must(u.t, "XREADGROUP", "GROUP", "g", "worker", "COUNT", 700, "STREAMS", "jobs", ">")
	state := current.must(u.t, "XINFO", "STREAM", "jobs", "FULL", "COUNT", 0)

	for _, command := range []string{
		"XLEN jobs", "XRANGE jobs - +", "XADD jobs * n 0", "XDEL jobs 1", "XTRIM jobs MAXLEN 0", "RENAME jobs other", "APPEND jobs a",
	} {
		_, err := previous.do(command)
		require.ErrorAs(u.t, err, new(redis.Error), command)
	}
	previous.must(u.t, "EXPIRE", "jobs", 100_000)
	require.Contains(u.t, u.mustRun(u.previous.Client, "list", "jobs", "-o", "table"), "Redis collection of a later release")

	// This proxy has no cached pages.
	reader := u.connectRedis("group-proxy", binaries.Client)
	require.Equal(u.t, state, reader.must(u.t, "XINFO", "STREAM", "jobs", "FULL", "COUNT", 0))

	current.must(u.t, "XGROUP", "DESTROY", "jobs", "g")
	require.Equal(u.t, entries, previous.must(u.t, "XRANGE", "jobs", "-", "+"))
	previous.must(u.t, "XADD", "jobs", "*", "n", 0)
}

// readRewrittenKeys returns a digest of the keys that [upgrade.checkLargeMember] and [upgrade.checkConsumerGroups] leave
// behind. They are too large to print in a failure.
func (u *upgrade) readRewrittenKeys(c redisConn) [sha256.Size]byte {
	members := c.must(u.t, "ZRANGE", "retry", 0, -1, "WITHSCORES")
	entries := c.must(u.t, "XRANGE", "jobs", "-", "+")
	require.Len(u.t, entries, 1001)
	return sha256.Sum256(fmt.Appendf(nil, "%s %s", members, entries))
}

// checkLargeMemberEviction requires that the nodes evict a sorted set with a large member together with its pages, and
// leave those of other keys alone.
func (u *upgrade) checkLargeMemberEviction() {
	c, large := u.redis[0], strings.Repeat("abcdefghij", 200_000)
	u.mustRun(binaries.Client, "redis", "cache", "--db", "9", "--size", "7MiB")
	c.must(u.t, "SELECT", 9)
	for key := range 5 {
		c.must(u.t, "ZADD", key, 1, large)
	}
	u.await("the oldest keys are evicted", func() bool { return c.must(u.t, "EXISTS", 0, 1) == int64(0) })

	// This proxy has no cached pages.
	reader := u.connectRedis("reading-proxy", binaries.Client)
	reader.must(u.t, "SELECT", 9)
	for _, key := range []int{3, 4} {
		member, err := redis.String(reader.conn.Do("ZRANDMEMBER", key))
		require.NoError(u.t, err)
		require.Zero(u.t, strings.Compare(large, member))
	}
}

// checkLargeMessage requires that the previous proxy skips a large message, instead of delivering its root.
func (u *upgrade) checkLargeMessage() {
	subscriber := u.connectRedis("subscribing-proxy", u.previous.Client)
	subscriber.must(u.t, "PSUBSCRIBE", "*")
	u.redis[0].must(u.t, "PUBLISH", "news", strings.Repeat("abcdefghij", 200_000))
	u.redis[0].must(u.t, "PUBLISH", "news", "small")

	message, err := redis.Strings(subscriber.conn.Receive())
	require.NoError(u.t, err)
	require.Equal(u.t, []string{"pmessage", "*", "news", "small"}, message)
}
