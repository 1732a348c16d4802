package daemon

import (
	"context"
	"io"
	"time"

	"understudy.example/pkg/transport/access"
)

// reachWithin bounds the answer of [Network.Reaches]. It is a little less than the interval of
// these questions, so that the next one is not late.
const reachWithin = 990 * time.Millisecond

// maxReached bounds what is read of an answer, in bytes.
const maxReached = 4096

// Reaches asks the process at an address for /livez on a new connection, and returns true if
// there was any answer. Connections that are in use, or kept ready, can go on while a firewall or
// a full table refuses new ones.
func (n Network) Reaches(ctx context.Context, address string) bool {
	return n.ask(ctx, address, "/livez", reachWithin)
}

// ask asks for a path on a new connection, and returns true if there was any answer in time.
func (n Network) ask(ctx context.Context, address, path string, within time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	conn, err := n.DialNew(ctx, "tcp", address)
	if err != nil {
		return false
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })() // ends reads and writes
	if _, err := io.WriteString(conn, "GET "+path+" HTTP/1.1\r\nHost: "+access.MemberHost+"\r\nConnection: close\r\n\r\n"); err != nil {
		return false
	}
	// The whole answer is read, so that the other side closes the connection in order.
	answer, _ := io.ReadAll(io.LimitReader(conn, maxReached))
	return len(answer) > 0
}
