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
	"understudy.example/pkg/transport/httpx"
)

// readBufferSize is the default read buffer size in bytes. It lets one read return many small frames.
const readBufferSize = 32 << 10

// MaxNonBlocking is the number of bytes that can be written to a socket without blocking, provided the peer has read all
// earlier data. Linux's minimum send buffer is 4,608 bytes, and each packet has nearly 1 KiB of overhead. The remainder
// fits MaxNonBlocking bytes, TLS overhead and a few [AppendUint64] frames.
const MaxNonBlocking = 2 << 10

// maxResponse is the maximum size in bytes of the HTTP upgrade response. Package http does not limit its headers.
const maxResponse = 64 << 10

// Dial connects to address and upgrades path to protocol. All reads must use the returned reader, which may already
// hold buffered data. ctx applies only to the dial and the handshake. A rejection by the peer is returned as a
// [problem.Error].
func Dial(
	ctx context.Context,
	dial func(ctx context.Context, network, address string) (net.Conn, error),
	address, path, protocol string,
) (net.Conn, *bufio.Reader, error) {
	return DialAs(ctx, dial, "", address, path, protocol)
}

// DialAs is like [Dial] but authenticates with a value from [access.Authorization].
func DialAs(
	ctx context.Context,
	dial func(ctx context.Context, network, address string) (net.Conn, error),
	authorization, address, path, protocol string,
) (net.Conn, *bufio.Reader, error) {
	conn, err := dial(ctx, "tcp", address)
	if err != nil {
		return nil, nil, err
	}
	// On cancellation, interrupt the handshake with a deadline in the past.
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

// upgrade performs the client side of the handshake and returns the frame reader.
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
		body, _ := io.ReadAll(io.LimitReader(res.Body, httpx.MaxError)) // The status suffices if the body is unreadable.
		_ = res.Body.Close()
		return nil, httpx.ParseError(res.StatusCode, res.Header, body)
	}
	limited.N = math.MaxInt64 // Frames have their own limits.
	return r, nil
}

// Accept completes an upgrade to protocol and returns the connection with its deadlines cleared. All reads must use the
// returned reader. After an error the caller must not use w, because a response was sent or the connection was closed.
func Accept(w http.ResponseWriter, r *http.Request, protocol string) (net.Conn, *bufio.Reader, error) {
	return AcceptSized(w, r, protocol, readBufferSize)
}

// IsRejection reports whether an error from [Accept] merits a warning. Any other error means the peer disconnected,
// which it may do at any time.
func IsRejection(err error) bool { return problem.CodeOf(err) != "" }

// AcceptSized is like [Accept] with a read buffer of at least size bytes.
func AcceptSized(w http.ResponseWriter, r *http.Request, protocol string, size int) (net.Conn, *bufio.Reader, error) {
	if !strings.EqualFold(r.Header.Get("Upgrade"), protocol) {
		err := problem.Errorf(problem.UnsupportedVersion,
			"this path uses the protocol %s, not %.64q: run the same release everywhere",
			protocol, r.Header.Get("Upgrade"))
		if r.Header.Get("Upgrade") == "" {
			err.Detail = "the Upgrade header for " + protocol + " is missing: " + httpx.ProxyAdvice
		}
		httpx.WriteError(w, err)
		return nil, nil, err
	}
	conn, rw, err := http.NewResponseController(w).Hijack()
	if err != nil {
		err = fmt.Errorf("hijack connection: %w", err)
		httpx.WriteError(w, err)
		return nil, nil, err
	}
	_ = conn.SetDeadline(time.Time{}) // If this fails, so does the write below.
	_, err = fmt.Fprintf(conn,
		"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: %s\r\n%s\r\n", protocol, httpx.SecurityHeaders)
	if err != nil {
		return nil, nil, errors.Join(err, conn.Close())
	}
	if rw.Reader.Size() < size {
		buffered, _ := rw.Reader.Peek(rw.Reader.Buffered()) // This cannot fail.
		return conn, bufio.NewReaderSize(io.MultiReader(strings.NewReader(string(buffered)), conn), size), nil
	}
	return conn, rw.Reader, nil
}
