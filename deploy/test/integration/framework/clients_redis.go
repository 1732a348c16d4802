package framework

import (
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"
)

// RedisClient is a Redis client that never retries.
type RedisClient struct {
	Conn   net.Conn // for deadlines and disconnects
	client redis.Conn
}

// testDeadlineConn keeps the deadlines that a test has set, which redigo would clear before each command.
type testDeadlineConn struct{ net.Conn }

func (testDeadlineConn) SetReadDeadline(time.Time) error { return nil }

func (testDeadlineConn) SetWriteDeadline(time.Time) error { return nil }

// Redis connects a client on the proxy's host, and logs it in.
func (p LocalProxy) Redis() RedisClient {
	c := p.AnonymousRedis()
	require.Equal(p.T, "OK", c.Do("AUTH", ProxyPassword))
	return c
}

// AnonymousRedis opens a Redis connection without sending the password.
func (p LocalProxy) AnonymousRedis() RedisClient {
	conn, err := p.Net.Host(p.Host).Dial(p.T.Context(), "tcp", p.Host+":7379")
	require.NoError(p.T, err)
	p.T.Cleanup(func() { _ = conn.Close() })
	return RedisClient{conn, redis.NewConn(testDeadlineConn{conn}, 0, 0)}
}

// Do sends one command, and returns its reply as text.
func (c RedisClient) Do(args ...string) string { return c.Pipeline(args)[0] }

// Send sends the commands without waiting for replies. It ignores errors, because a broken connection fails the read too.
func (c RedisClient) Send(commands ...[]string) {
	for _, words := range commands {
		_ = c.client.Send(words[0], redis.Args{}.AddFlat(words[1:])...)
	}
	_ = c.client.Flush()
}

// Pipeline sends the commands and returns their replies. A reply is a text or number, "nil", the elements of an array
// separated by spaces, or an error that begins with "-".
func (c RedisClient) Pipeline(commands ...[]string) []string {
	c.Send(commands...)
	replies := make([]string, len(commands))
	for i := range replies {
		replies[i] = c.Read()
	}
	return replies
}

// Read returns the next reply. A timeout closes the connection.
func (c RedisClient) Read() string {
	reply, err := c.client.Receive()
	if err != nil {
		return formatRedisReply(err)
	}
	return formatRedisReply(reply)
}

func formatRedisReply(reply any) string {
	switch reply := reply.(type) {
	case nil:
		return "nil"
	case error:
		return "-" + reply.Error()
	case []byte:
		return string(reply)
	case []any:
		elements := make([]string, len(reply))
		for i, element := range reply {
			elements[i] = formatRedisReply(element)
		}
		return strings.Join(elements, " ")
	}
	return fmt.Sprint(reply)
}

// IsRedisError reports whether a reply of [RedisClient.Do] is an error.
func IsRedisError(reply string) bool { return strings.HasPrefix(reply, "-") }

// DoLine pipelines commands that are separated by semicolons, and returns the last reply.
func (c RedisClient) DoLine(line string) string {
	var commands [][]string
	for command := range strings.SplitSeq(line, ";") {
		commands = append(commands, strings.Fields(command))
	}
	return c.Pipeline(commands...)[len(commands)-1]
}
