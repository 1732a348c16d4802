package etcdapi

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"maps"
	"net"
	"sync"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/tap"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

// connection is a client's HTTP/2 connection as package grpc reads it. It bounds the memory and the time of gRPC
// messages that have arrived only in part. The bytes pass through unchanged, and a [frameScanner] counts them.
//
// The problem: package grpc buffers a message until its last byte is here, and limits only the size of each
// message. A client could begin a message of 2 MiB on each of 20,000 streams, and finish none of them.
//
// The obvious remedies fail. An interceptor or a codec sees a message only when it is whole. Flow control does not
// help, because package grpc widens a stream's window to the announced size of its message. A read that waits for
// memory, or a deadline on the connection, would hit all calls of the connection, healthy watches included.
//
// The invariant: while the connection is open and mu is free, the connection has reserved exactly scanner.held bytes
// of the budget. That is the sum of the costs of the partial messages of all tracked calls. If a message grows and the
// budget has no room, or if it arrives too slowly, only its call is aborted. Package grpc then drops what it has
// buffered for that call, so the scanner stops tracking it. The other calls go on.
//
// To abort a call, the scanner needs its context. The scanner knows only stream ids, and package grpc passes the
// context to [API.beginCall] without the id. The order of events connects the two. Read never returns bytes beyond
// the end of a frame with header fields. Package grpc handles that frame, and calls beginCall, before it reads
// again. So in beginCall the scanner's latest frame belongs to the new call, and none of its data has passed yet.
//
// Three goroutines use the scanner's state: the reader of package grpc (Read and beginCall), the timer
// (abortSlowCalls), and the caller of Close. Each takes mu. Read does not hold mu while it waits for the network, and
// never waits for memory. Only the reader uses pending.
//
// docs/from-etcd.md, "What differs", says which errors a client sees.
type connection struct {
	net.Conn
	info    peerInfo
	ctx     context.Context // names the client whose share of the budget is used, and ends at Close
	cancel  context.CancelFunc
	pending []byte // bytes that were read from Conn, but not yet scanned and returned

	mu        sync.Mutex // guards the fields below
	scanner   frameScanner
	memory    quota.Memory // counts the partial messages in the budget
	slowCheck *time.Timer  // runs abortSlowCalls; nil if no run is scheduled
}

func (a *API) newConnection(ctx context.Context, conn net.Conn, used func()) *connection {
	c := &connection{Conn: conn, memory: a.opts.Budget.Memory()}
	c.info = peerInfo{Peer: access.PeerOf(ctx), used: used, conn: c, leaving: web.DrainContext(ctx)}
	c.scanner.reserve = c.reserve
	ctx = access.WithAddress(access.WithPeer(context.Background(), c.info.Peer), conn.RemoteAddr().String())
	c.ctx, c.cancel = context.WithCancel(ctx)
	return c
}

// Read implements [net.Conn]. It stops at the end of a frame with header fields, and keeps the bytes after that
// frame for the next Read.
func (c *connection) Read(p []byte) (n int, err error) {
	replay := len(c.pending) > 0
	if replay {
		n = copy(p, c.pending)
	} else {
		n, err = c.Conn.Read(p)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	scanned := c.scanner.scan(p[:n])
	switch {
	case replay:
		c.pending = c.pending[scanned:]
	case scanned < n:
		c.pending = bytes.Clone(p[scanned:n])
		err = nil // The pending bytes come first. The next read of Conn returns the error again.
	}
	if len(c.pending) == 0 {
		c.pending = nil // Let the garbage collector have the array.
	}
	c.memory.ShrinkTo(c.scanner.held)
	if c.scanner.held > 0 && c.slowCheck == nil && c.ctx.Err() == nil {
		c.slowCheck = time.AfterFunc(web.BodyTimeout, c.abortSlowCalls)
	}
	return scanned, err
}

// reserve grows the memory of the connection to held bytes. It returns false if the budget has no room now. After
// Close it acquires nothing, because that memory would never be released. The caller holds mu.
func (c *connection) reserve(held int64) bool {
	return c.ctx.Err() != nil || c.memory.TryAcquire(c.ctx, held-c.memory.Size())
}

// abortSlowCalls aborts the calls whose message is overdue, and stops tracking the calls that have ended. It
// schedules itself again as long as there are partial messages.
func (c *connection) abortSlowCalls() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.slowCheck = nil
	for stream, call := range c.scanner.calls {
		if call.ctx.Err() != nil || call.isOverdue() {
			c.scanner.abortCall(stream, context.DeadlineExceeded)
		}
	}
	if c.ctx.Err() != nil {
		return
	}
	c.memory.ShrinkTo(c.scanner.held)
	if c.scanner.held > 0 {
		c.slowCheck = time.AfterFunc(web.BodyTimeout/10, c.abortSlowCalls)
	}
}

// Close implements [net.Conn].
func (c *connection) Close() error {
	c.cancel()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.memory.Release()
	if c.slowCheck != nil {
		c.slowCheck.Stop()
	}
	return c.Conn.Close()
}

// beginCall authenticates a new call, and has the scanner of its connection track it. Package grpc calls it on the
// goroutine that reads the connection, as soon as it has the header fields of the call.
func (a *API) beginCall(ctx context.Context, call *tap.Info) (context.Context, error) {
	ctx, err := a.authenticateCall(ctx, call)
	if err != nil {
		return ctx, err
	}
	ctx = causeContext{ctx}
	p, _ := peer.FromContext(ctx)
	c := p.AuthInfo.(peerInfo).conn
	c.mu.Lock()
	defer c.mu.Unlock()
	c.scanner.track(ctx)
	return ctx, nil
}

// causeContext is a context whose Err returns the cause of its end. If a call ends while its message is arriving,
// package grpc sends the text of Err to the client. Without this type, that would only be "context canceled".
type causeContext struct{ context.Context }

// Err implements [context.Context].
func (c causeContext) Err() error { return context.Cause(c.Context) }

// errNoMemory is the cause with which a call is aborted if the budget has no room for its partial message.
var errNoMemory = errors.New("the requests under way take all the memory that there is for large ones, " +
	"or for those of one client: send fewer at a time")

// frameScanner follows the HTTP/2 frames that a client sends, and counts the bytes of partial gRPC messages. The
// input is the client's preface, and then frames, each with a header of 9 bytes and a payload (RFC 9113, section
// 4.1). It may arrive in pieces of any size. The scanner keeps no payload, and checks nothing: package grpc rejects
// invalid frames. It is not safe for concurrent use.
type frameScanner struct {
	prefaceRead int // bytes of the preface that were scanned

	// These fields describe the current frame. Between two frames, header is still that of the earlier one.
	header        [9]byte // length (3 bytes), type, flags, stream id (4 bytes)
	headerRead    int     // bytes of header that were scanned
	payloadLeft   int     // bytes of the payload that are still to come, including the padding
	padLengthNext bool    // the next byte is the length of the padding
	padding       int     // bytes at the end of the payload that are not data

	// endStream is true if the latest HEADERS or DATA frame ended its stream. header cannot tell that, because a
	// CONTINUATION frame may have followed.
	endStream bool

	calls   map[uint32]*trackedCall // by stream id
	sweepAt int                     // the size of calls at which track removes the calls that have ended
	held    int64                   // the sum of the costs of the partial messages in calls

	// reserve is called when held has grown. If it returns false, the call whose message has grown is aborted.
	reserve func(held int64) bool
}

// trackedCall is a call whose client may still send data.
type trackedCall struct {
	partialMessage
	ctx context.Context // ends with the call
}

// scan consumes the next bytes of the connection, and returns how many. It stops after each HEADERS or CONTINUATION
// frame, and otherwise consumes all of b.
func (f *frameScanner) scan(b []byte) (read int) {
	for read < len(b) {
		n, next := 0, b[read:]
		switch {
		case f.prefaceRead < len(http2.ClientPreface):
			n = min(len(next), len(http2.ClientPreface)-f.prefaceRead)
			f.prefaceRead += n
		case f.headerRead < len(f.header):
			n = copy(f.header[f.headerRead:], next)
			f.headerRead += n
			if f.headerRead == len(f.header) {
				f.beginFrame()
			}
		default:
			n = f.scanPayload(next)
			f.payloadLeft -= n
		}
		read += n
		if f.headerRead == len(f.header) && f.payloadLeft == 0 {
			f.endFrame()
			if f.kind() == http2.FrameHeaders || f.kind() == http2.FrameContinuation {
				break
			}
		}
	}
	return read
}

func (f *frameScanner) kind() http2.FrameType     { return http2.FrameType(f.header[3]) }
func (f *frameScanner) has(flag http2.Flags) bool { return http2.Flags(f.header[4]).Has(flag) }
func (f *frameScanner) stream() uint32            { return binary.BigEndian.Uint32(f.header[5:]) &^ (1 << 31) }

// beginFrame prepares for the payload of a frame whose header is complete.
func (f *frameScanner) beginFrame() {
	f.payloadLeft = int(f.header[0])<<16 | int(f.header[1])<<8 | int(f.header[2])
	f.padLengthNext = f.kind() == http2.FrameData && f.has(http2.FlagDataPadded)
	f.padding = 0
}

// scanPayload consumes the beginning of b as a part of the current payload, and returns how many bytes it consumed.
// Only the data of a tracked call is counted. Padding and all other frames are skipped.
func (f *frameScanner) scanPayload(b []byte) int {
	if f.padLengthNext {
		f.padLengthNext, f.padding = false, int(b[0])
		return 1
	}
	b = b[:min(len(b), f.payloadLeft)]
	data := min(len(b), f.payloadLeft-f.padding)
	if data <= 0 || f.kind() != http2.FrameData {
		return len(b)
	}
	if call := f.calls[f.stream()]; call != nil {
		before := call.cost()
		call.consume(b[:data])
		f.held += call.cost() - before
		if call.cost() > 0 && call.began.IsZero() {
			call.began = time.Now()
		}
		if call.cost() > before && !f.reserve(f.held) {
			f.abortCall(f.stream(), errNoMemory)
		}
	}
	return data
}

// endFrame prepares for the next frame. It stops tracking a call whose client has ended or reset the stream.
func (f *frameScanner) endFrame() {
	f.headerRead = 0
	kind := f.kind()
	canEndStream := kind == http2.FrameHeaders || kind == http2.FrameData
	if canEndStream {
		f.endStream = f.has(http2.FlagDataEndStream) // HEADERS frames use the same bit.
	}
	if kind == http2.FrameRSTStream || (canEndStream && f.endStream) {
		f.untrack(f.stream())
	}
}

// track begins to count the messages of the call whose header fields were scanned last. ctx is the [abortable]
// context of that call.
func (f *frameScanner) track(ctx context.Context) {
	if f.endStream {
		return // The client sends no message.
	}
	// Some clients never end the stream of a call that was answered. Without a sweep, calls would grow for ever.
	if len(f.calls) >= f.sweepAt {
		maps.DeleteFunc(f.calls, func(_ uint32, call *trackedCall) bool {
			return call.cost() == 0 && call.ctx.Err() != nil
		})
		f.sweepAt = 2*len(f.calls) + 100
	}
	if f.calls == nil {
		f.calls = map[uint32]*trackedCall{}
	}
	f.calls[f.stream()] = &trackedCall{ctx: ctx}
}

// abortCall aborts a tracked call, and stops tracking it.
func (f *frameScanner) abortCall(stream uint32, cause error) {
	abortWithCause(f.calls[stream].ctx, cause)
	f.untrack(stream)
}

// untrack stops counting the messages of a stream. It does nothing if the stream is not tracked.
func (f *frameScanner) untrack(stream uint32) {
	if call := f.calls[stream]; call != nil {
		f.held -= call.cost()
		delete(f.calls, stream)
	}
}

// partialMessageCost is about how many bytes a partial message takes in addition to its body.
const partialMessageCost = 100

// partialMessage is the progress of the gRPC message that a stream is sending. A message is a prefix of 5 bytes
// and a body. Its borders need not be those of frames. The zero value is the state between two messages.
type partialMessage struct {
	prefix     [5]byte   // a flag for compression, and the length of the body
	prefixRead int       // bytes of prefix that have arrived; 0 again once the prefix is complete
	bodyLeft   int       // bytes of the body that are still to come
	bodyRead   int64     // bytes of the body that have arrived
	began      time.Time // when the first byte arrived
}

// cost returns how many bytes the message counts in the budget. It is 0 between two messages.
func (m *partialMessage) cost() int64 {
	if m.prefixRead == 0 && m.bodyLeft == 0 {
		return 0
	}
	return m.bodyRead + partialMessageCost
}

// isOverdue reports whether the message arrives too slowly. It has as much time as the body of an HTTP request.
func (m *partialMessage) isOverdue() bool {
	allowed := web.BodyTimeout + time.Duration(m.bodyRead)*time.Second/web.MinBodyRate
	return m.cost() > 0 && time.Since(m.began) >= allowed
}

// consume advances over the next data of the stream, which may end and begin any number of messages.
func (m *partialMessage) consume(b []byte) {
	for len(b) > 0 {
		if m.bodyLeft == 0 {
			n := copy(m.prefix[m.prefixRead:], b)
			b = b[n:]
			m.prefixRead += n
			if m.prefixRead == len(m.prefix) {
				*m = partialMessage{bodyLeft: int(binary.BigEndian.Uint32(m.prefix[1:])), began: m.began}
			}
			if m.cost() == 0 {
				*m = partialMessage{} // The message has no body, and is complete.
			}
			continue
		}
		n := min(len(b), m.bodyLeft)
		b = b[n:]
		m.bodyRead += int64(n)
		m.bodyLeft -= n
		if m.bodyLeft == 0 {
			*m = partialMessage{} // The message is complete.
		}
	}
}
