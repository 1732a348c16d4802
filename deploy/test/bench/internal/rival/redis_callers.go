package rival

import (
	"context"
	"net"
	"time"

	redigo "github.com/gomodule/redigo/redis"
)

// Operation returns the commands that a caller sends together. n counts the operations of the connection.
type Operation func(n int) [][]string

// Share runs callers that share conn, as they do in ioredis or Lettuce. Each starts its next operation once it has its
// replies, until ctx is done. Share returns the latencies of all operations, or the first error, which may be a reply.
func Share(ctx context.Context, conn net.Conn, callers int, next Operation) (latencies []time.Duration, _ error) {
	type operation struct {
		start    time.Time
		commands int
	}
	var inFlight []operation

	c := redigo.NewConn(conn, requestTimeout, requestTimeout)
	for {
		for len(inFlight) < callers && ctx.Err() == nil {
			commands := next(len(latencies) + len(inFlight))
			inFlight = append(inFlight, operation{time.Now(), len(commands)})
			if err := sendAll(c, commands); err != nil {
				return nil, err
			}
		}
		if len(inFlight) == 0 {
			return latencies, nil
		}

		for range inFlight[0].commands {
			if _, err := c.Receive(); err != nil {
				return nil, err
			}
		}
		latencies = append(latencies, time.Since(inFlight[0].start))
		inFlight = inFlight[1:]
	}
}

func sendAll(c redigo.Conn, commands [][]string) error {
	for _, args := range commands {
		if err := c.Send(args[0], arguments(args[1:])...); err != nil {
			return err
		}
	}
	return c.Flush()
}
