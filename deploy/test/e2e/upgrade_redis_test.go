package e2e

import (
	"context"
	"fmt"
	"net"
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
