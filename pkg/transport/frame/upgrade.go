package frame

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

// readBuffer is the size of a connection's read buffer in bytes. Many small frames arrive
// together.
const readBuffer = 32 << 10

// NoWait is how many bytes a socket takes without waiting if the peer has read everything before. The
// smallest send buffer of Linux has 4,608 bytes, and counts nearly 1 KiB for each packet. That leaves
// room for encryption, and for a few frames with a number.
const NoWait = 2 << 10

// maxAnswer is the most bytes of a refusal, and of the header fields that accept an upgrade.
const maxAnswer = 64 << 10

// Dial connects to address and upgrades path to protocol. The returned reader may already have
// buffered data. ctx bounds the handshake, and has no effect afterwards. A refusal by the peer
// is a *problem.Error.
func Dial(ctx context.Context, dial func(ctx context.Context, network, address string) (net.Conn, error), address, path, protocol string) (net.Conn, *bufio.Reader, error) {
	return DialAs(ctx, dial, "", address, path, protocol)
}

// DialAs is [Dial] for a client that logs in with the value of [access.Authorization].
func DialAs(ctx context.Context, dial func(ctx context.Context, network, address string) (net.Conn, error), authorization, address, path, protocol string) (net.Conn, *bufio.Reader, error) {
	conn, err := dial(ctx, "tcp", address)
	if err != nil {
		return nil, nil, err
	}
	// Cancel a handshake that hangs.
	stop := context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })
	r, err := upgrade(conn, authorization, path, protocol)
	if !stop() && err == nil {
		err = ctx.Err()
	}
	if err != nil {
		return nil, nil, errors.Join(err, conn.Close())
	}
	return conn, r, nil
}

func upgrade(conn net.Conn, authorization, path, protocol string) (*bufio.Reader, error) {
	if authorization != "" {
		authorization = "Authorization: " + authorization + "\r\n"
	}
	_, err := fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: %s\r\nConnection: Upgrade\r\nUpgrade: %s\r\n%s\r\n", path, access.MemberHost, protocol, authorization)
	if err != nil {
		return nil, err
	}
	answer := &io.LimitedReader{R: conn, N: maxAnswer} // package http has no limit for header fields
	r := bufio.NewReaderSize(answer, readBuffer)
	res, err := http.ReadResponse(r, nil)
	if err != nil {
		return nil, err
	}
	if res.StatusCode != http.StatusSwitchingProtocols {
		body, _ := io.ReadAll(io.LimitReader(res.Body, web.MaxError)) // the status is enough
		_ = res.Body.Close()
		return nil, web.ParseError(res.StatusCode, res.Header, body)
	}
	answer.N = math.MaxInt64 // frames have limits of their own
	return r, nil
}

// Accept accepts an upgrade to protocol and returns the connection. After an error, the request
// has been answered.
func Accept(w http.ResponseWriter, r *http.Request, protocol string) (net.Conn, *bufio.Reader, error) {
	return AcceptSized(w, r, protocol, readBuffer)
}

// AcceptSized is [Accept] with a read buffer of at least size bytes.
func AcceptSized(w http.ResponseWriter, r *http.Request, protocol string, size int) (net.Conn, *bufio.Reader, error) {
	if !strings.EqualFold(r.Header.Get("Upgrade"), protocol) {
		err := problem.Errorf(problem.UnsupportedVersion, "this path uses the protocol %s, not %q: run the same release everywhere", protocol, r.Header.Get("Upgrade"))
		web.WriteError(w, err)
		return nil, nil, err
	}
	conn, rw, err := http.NewResponseController(w).Hijack()
	if err != nil {
		err = fmt.Errorf("take over the connection: %w", err)
		web.WriteError(w, err)
		return nil, nil, err
	}
	_ = conn.SetDeadline(time.Time{}) // an error shows at the next write
	if _, err = fmt.Fprintf(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: %s\r\n\r\n", protocol); err != nil {
		return nil, nil, errors.Join(err, conn.Close())
	}
	if rw.Reader.Size() < size {
		held, _ := rw.Reader.Peek(rw.Reader.Buffered()) // cannot fail: it is buffered
		return conn, bufio.NewReaderSize(io.MultiReader(strings.NewReader(string(held)), conn), size), nil
	}
	return conn, rw.Reader, nil
}
