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

// readBufferSize is the default size of a connection's read buffer, in bytes. One read can take many small frames.
const readBufferSize = 32 << 10

// NoWait is how many bytes can be written to a socket without blocking, if the peer has read all earlier bytes. The
// smallest send buffer of Linux has 4,608 bytes, and each packet takes nearly 1 KiB of that for itself. The rest is
// enough for NoWait bytes, their encryption, and a few frames of [AppendNumber].
const NoWait = 2 << 10

// maxResponse bounds the HTTP response to an upgrade, in bytes. Package http has no limit for its header fields.
const maxResponse = 64 << 10

// Dial connects to address and upgrades path to protocol. All reads must use the returned reader, which may have
// buffered data already. ctx bounds the dial and the handshake, and has no effect afterwards. A refusal by the peer is
// a [problem.Error].
func Dial(
	ctx context.Context,
	dial func(ctx context.Context, network, address string) (net.Conn, error),
	address, path, protocol string,
) (net.Conn, *bufio.Reader, error) {
	return DialAs(ctx, dial, "", address, path, protocol)
}

// DialAs is [Dial] for a client that logs in with the value of [access.Authorization].
func DialAs(
	ctx context.Context,
	dial func(ctx context.Context, network, address string) (net.Conn, error),
	authorization, address, path, protocol string,
) (net.Conn, *bufio.Reader, error) {
	conn, err := dial(ctx, "tcp", address)
	if err != nil {
		return nil, nil, err
	}
	// When ctx ends, a deadline in the past interrupts the handshake.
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

// upgrade makes the client's side of the handshake, and returns the reader for the frames.
func upgrade(conn net.Conn, authorization, path, protocol string) (*bufio.Reader, error) {
	if authorization != "" {
		authorization = "Authorization: " + authorization + "\r\n"
	}
	_, err := fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: %s\r\nConnection: Upgrade\r\nUpgrade: %s\r\n%s\r\n",
		path, access.MemberHost, protocol, authorization)
	if err != nil {
		return nil, err
	}
	limited := &io.LimitedReader{R: conn, N: maxResponse}
	r := bufio.NewReaderSize(limited, readBufferSize)
	res, err := http.ReadResponse(r, nil)
	if err != nil {
		return nil, err
	}
	if res.StatusCode != http.StatusSwitchingProtocols {
		body, _ := io.ReadAll(io.LimitReader(res.Body, web.MaxError)) // Without the body, the status is enough.
		_ = res.Body.Close()
		return nil, web.ParseError(res.StatusCode, res.Header, body)
	}
	limited.N = math.MaxInt64 // Frames have limits of their own.
	return r, nil
}

// Accept accepts an upgrade to protocol and returns the connection, without deadlines. All reads must use the
// returned reader. After an error the caller must not use w: the request has been answered, or its connection closed.
func Accept(w http.ResponseWriter, r *http.Request, protocol string) (net.Conn, *bufio.Reader, error) {
	return AcceptSized(w, r, protocol, readBufferSize)
}

// IsRejection reports whether an error of [Accept] is worth a warning. All others mean that the other side has hung up,
// which it may do at any time.
func IsRejection(err error) bool { return problem.CodeOf(err) != "" }

// AcceptSized is [Accept] with a read buffer of at least size bytes.
func AcceptSized(w http.ResponseWriter, r *http.Request, protocol string, size int) (net.Conn, *bufio.Reader, error) {
	if !strings.EqualFold(r.Header.Get("Upgrade"), protocol) {
		err := problem.Errorf(problem.UnsupportedVersion,
			"this path uses the protocol %s, not %q: run the same release everywhere",
			protocol, r.Header.Get("Upgrade"))
		web.WriteError(w, err)
		return nil, nil, err
	}
	conn, rw, err := http.NewResponseController(w).Hijack()
	if err != nil {
		err = fmt.Errorf("hijack connection: %w", err)
		web.WriteError(w, err)
		return nil, nil, err
	}
	_ = conn.SetDeadline(time.Time{}) // If this fails, so does the write below.
	_, err = fmt.Fprintf(conn,
		"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: %s\r\n%s\r\n", protocol, web.SecurityHeaders)
	if err != nil {
		return nil, nil, errors.Join(err, conn.Close())
	}
	if rw.Reader.Size() < size {
		buffered, _ := rw.Reader.Peek(rw.Reader.Buffered()) // This cannot fail.
		return conn, bufio.NewReaderSize(io.MultiReader(strings.NewReader(string(buffered)), conn), size), nil
	}
	return conn, rw.Reader, nil
}
