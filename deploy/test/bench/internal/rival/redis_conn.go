package rival

import (
	"context"
	"net"

	redigo "github.com/gomodule/redigo/redis"
)

func dialRedis(ctx context.Context, address string) (redigo.Conn, error) {
	return redigo.DialContext(ctx, "tcp", address, redigo.DialConnectTimeout(requestTimeout),
		redigo.DialReadTimeout(requestTimeout), redigo.DialWriteTimeout(requestTimeout))
}

// Commands returns a function that sends a Redis command on conn, and returns its reply if that is a string. The function
// is not safe for concurrent use.
func Commands(conn net.Conn) func(args ...string) (string, error) {
	c := redigo.NewConn(conn, requestTimeout, requestTimeout)
	return func(args ...string) (string, error) {
		reply, err := c.Do(args[0], arguments(args[1:])...)
		return textOf(reply), err
	}
}

// arguments converts a command's arguments for redigo.
func arguments(texts []string) []any {
	args := make([]any, len(texts))
	for i, text := range texts {
		args[i] = text
	}
	return args
}

// textOf returns a reply that is a string, and "" for any other.
func textOf(reply any) string {
	switch reply := reply.(type) {
	case string:
		return reply
	case []byte:
		return string(reply)
	}
	return ""
}
