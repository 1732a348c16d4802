package etcdapi

import (
	"bufio"
	"context"
	"encoding/binary"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/http2"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

const (
	// maxFrame bounds the payload of a frame, in bytes. Package grpc announces the same.
	maxFrame = 16 << 10
	// checkInterval is how often a connection looks for calls that take too long, while it has any that could.
	checkInterval = time.Second
	// settingsReply stands for the acknowledgement of settings in connection.owed. No stream has this id.
	settingsReply = 1 << 31
	// unusedStream is the id of a stream that never exists, because clients use only odd ids.
	unusedStream = 2
)

// connection is a client's HTTP/2 connection as package grpc reads and writes it. It follows the frames in both
// directions (RFC 9113, section 4.1), to charge each call for what package grpc holds for it.
//
// The problem: package grpc buffers the frames that arrive until a handler reads them, and answers until the client
// reads them. It bounds that only for each stream, and reports neither. An interceptor or a codec sees only whole
// messages, and ends before the answer is sent. A read that waits for memory would stop all calls of the connection,
// and also the frames by which the client asks for its answers.
//
// The invariant: a call is in calls, and is charged, from its header fields until its handler has returned and its
// stream is closed. A DATA frame reaches the call only after it was charged. An answer is charged until its last frame
// was written. Package grpc has no hooks for that, so there are three workarounds:
//
//   - Package grpc passes a new call to [API.beginCall] without the id of its stream. But it has no read buffer, and
//     handles a frame before it reads the next. So in beginCall the latest frame belongs to the new call.
//   - A DATA frame that is not charged gets the id of a stream that does not exist. Package grpc then drops it.
//   - If the client resets a stream, package grpc drops the unsent answers only when its writer gets that far. So such
//     a reset is changed into a frame that is an error of the stream. Package grpc then resets the stream itself, and
//     its frame shows when the answers are gone. The client ignores that frame, as if it had crossed its own.
//
// Settings and refused calls have replies that belong to no call, and can be large. Read waits until such a reply was
// written, so a connection has one at a time. Package grpc itself bounds its other replies, which have a few bytes.
//
// mu is never held while waiting for the network or for memory.
type connection struct {
	net.Conn
	peer    access.Peer
	address string
	leaving context.Context             // from [web.DrainContext]; nil unless the connection is to a virtual address
	used    func(context.Context) error // the argument of [API.ServeConn]
	ledger  *quota.Ledger
	ctx     context.Context // ends at Close
	cancel  context.CancelFunc

	// Only the goroutine that reads uses these fields.
	in          *bufio.Reader
	left        int         // the bytes of the current frame, or of the preface, that Read has not returned yet
	opening     frameHeader // the latest HEADERS frame
	openingSize int         // the bytes of that frame and of its continuations

	out frameScanner // only Write uses it

	owed    atomic.Uint32 // the stream whose reply Read waits for, or settingsReply, or 0
	goAways atomic.Int32  // the GOAWAY frames that were written; after the second, new calls get no reply
	replied wake.Bell     // wakes Read when one of these two has changed

	mu     sync.Mutex             // guards the fields below, and some of each grpcStream
	calls  map[uint32]*grpcStream // by the id of the stream
	user   quota.Account          // of the latest login on this connection; that of a stranger before the first
	logins int                    // the calls that are charged to the stranger
	check  *time.Timer            // runs checkCalls; nil if no run is scheduled
}

func (a *API) newConnection(ctx context.Context, conn net.Conn, used func(context.Context) error) *connection {
	c := &connection{
		Conn:    conn,
		peer:    access.PeerOf(ctx),
		address: conn.RemoteAddr().String(),
		leaving: web.DrainContext(ctx),
		used:    used,
		ledger:  a.opts.Ledger,
		in:      bufio.NewReaderSize(conn, 2*maxFrame),
		left:    len(http2.ClientPreface),
		replied: wake.NewBell(),
		calls:   map[uint32]*grpcStream{},
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.user = c.ledger.Account(access.CallerOf(c.withPeer(c.ctx)))
	return c
}

// withPeer returns the context for a call on the connection, before its login.
func (c *connection) withPeer(ctx context.Context) context.Context {
	return access.WithAddress(access.WithPeer(web.WithDrain(ctx, c.leaving), c.peer), c.address)
}

// noteLogin makes the user of ctx pay for the next call, and for the later calls without a login. etcd's Go client logs
// in again for each stream that it opens, many at a time.
func (c *connection) noteLogin(ctx context.Context) {
	caller := access.CallerOf(ctx)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.user.Caller() != caller {
		c.user = c.ledger.Account(caller).ForConnection()
	}
}

// Read implements [net.Conn]. It never returns bytes of two frames.
func (c *connection) Read(p []byte) (int, error) {
	if c.left == 0 {
		if err := c.nextFrame(); err != nil {
			return 0, err
		}
	}
	n, err := c.in.Read(p[:min(len(p), c.left)])
	c.left -= n
	return n, err
}

// nextFrame waits until the whole next frame is in the buffer, and examines it. Package grpc rejects invalid frames.
func (c *connection) nextFrame() error {
	for c.owed.Load() != 0 && c.goAways.Load() < 2 {
		select {
		case <-c.replied:
		case <-c.ctx.Done():
			return net.ErrClosed
		}
	}
	frame, err := c.in.Peek(len(frameHeader{}))
	if err != nil {
		return err
	}
	h := frameHeader(frame)
	if h.length() > maxFrame {
		return http2.ErrFrameTooLarge
	}
	frame, err = c.in.Peek(len(h) + h.length())
	if err != nil {
		return err
	}
	c.left = len(frame)
	switch kind := h.kind(); {
	case kind == http2.FrameData:
		if !c.acceptData(h, frame[len(h):]) {
			binary.BigEndian.PutUint32(frame[5:], unusedStream)
		}
	case kind == http2.FrameHeaders || kind == http2.FrameContinuation:
		if kind == http2.FrameHeaders {
			c.opening, c.openingSize = h, 0
		}
		c.openingSize += h.length()
		if h.has(http2.FlagHeadersEndHeaders) {
			c.owed.Store(h.stream()) // If the call is admitted, open takes this back.
		}
	case kind == http2.FrameSettings && !h.has(http2.FlagSettingsAck):
		c.owed.Store(settingsReply)
	case kind == http2.FrameRSTStream:
		if !c.acceptReset(h.stream()) {
			frame[3] = byte(http2.FrameWindowUpdate) // An increment of 0 is an error of the stream.
			clear(frame[len(h):])
		}
	}
	return nil
}

// acceptData charges a DATA frame to its call. It returns false if the frame must be dropped.
func (c *connection) acceptData(h frameHeader, payload []byte) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.calls[h.stream()]
	return s == nil || s.acceptData(h, payload)
}

// acceptReset notes that the client has reset a stream. It returns false if the stream has unsent answers.
func (c *connection) acceptReset(stream uint32) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.calls[stream]
	if s == nil {
		return true
	}
	if len(s.unsent) > 0 {
		return false
	}
	// The call stays charged until its handler has run, so that rapid resets cannot pile up goroutines.
	s.closed = true
	s.releaseIfOver()
	c.scheduleCheck()
	return true
}

// Write implements [net.Conn].
func (c *connection) Write(p []byte) (int, error) {
	_ = c.SetWriteDeadline(time.Now().Add(web.AnswerTimeout)) // A broken connection fails the write too.
	n, err := c.Conn.Write(p)
	if err != nil {
		_ = c.Close() // Package grpc leaves that to its reader, which may be waiting for this write.
		return n, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.out.scan(p, c.frameSent)
	return n, nil
}

// frameSent releases what was held for a frame that was written. The caller holds mu.
func (c *connection) frameSent(h frameHeader) {
	switch kind, s := h.kind(), c.calls[h.stream()]; {
	case kind == http2.FrameData && s != nil:
		s.dataSent(h.length())
	case kind == http2.FrameRSTStream || (kind == http2.FrameHeaders && h.has(http2.FlagHeadersEndStream)):
		if s != nil {
			s.close()
		}
		c.replySent(h.stream())
	case kind == http2.FrameSettings && h.has(http2.FlagSettingsAck):
		c.replySent(settingsReply)
	case kind == http2.FrameGoAway:
		c.goAways.Add(1)
		c.replied.Ring()
	}
}

// replySent lets Read go on, if it waits for this reply.
func (c *connection) replySent(reply uint32) {
	if c.owed.CompareAndSwap(reply, 0) {
		c.replied.Ring()
	}
}

// scheduleCheck makes sure that checkCalls runs soon. The caller holds mu.
func (c *connection) scheduleCheck() {
	if c.check == nil && c.ctx.Err() == nil {
		c.check = time.AfterFunc(checkInterval, c.checkCalls)
	}
}

// checkCalls aborts the calls that take too long. It closes the connection of a stranger that does not read its answer.
func (c *connection) checkCalls() {
	c.mu.Lock()
	c.check = nil
	unread := false
	for _, s := range c.calls {
		switch {
		case s.closed:
			s.close() // Package grpc has answered some calls without a handler.
		case s.isStranger():
			if time.Since(s.began) >= loginTimeout {
				s.cancel(context.DeadlineExceeded)
			}
			unread = unread || time.Since(s.began) >= 2*loginTimeout
			c.scheduleCheck()
		case s.whole == 0 && s.partial.isOverdue():
			s.cancel(context.DeadlineExceeded)
		case s.partial.read > 0:
			c.scheduleCheck()
		}
	}
	c.mu.Unlock()
	if unread {
		_ = c.Close() // It may be closed already.
	}
}

// Close implements [net.Conn].
func (c *connection) Close() error {
	c.cancel()
	c.mu.Lock()
	for _, s := range c.calls {
		s.close()
	}
	if c.check != nil {
		c.check.Stop()
	}
	c.mu.Unlock()
	return c.Conn.Close()
}

// frameHeader is the beginning of a frame: its length (3 bytes), type, flags, and the id of its stream (4 bytes).
type frameHeader [9]byte

func (f frameHeader) length() int               { return int(f[0])<<16 | int(f[1])<<8 | int(f[2]) }
func (f frameHeader) kind() http2.FrameType     { return http2.FrameType(f[3]) }
func (f frameHeader) has(flag http2.Flags) bool { return http2.Flags(f[4]).Has(flag) }
func (f frameHeader) stream() uint32            { return binary.BigEndian.Uint32(f[5:]) &^ (1 << 31) }

// frameScanner finds the frames in bytes that come in pieces of any size.
type frameScanner struct {
	header frameHeader
	read   int // the bytes of the current frame that were scanned, with its header
}

// scan consumes b, and calls ended for each frame that ends in it.
func (f *frameScanner) scan(b []byte, ended func(frameHeader)) {
	for len(b) > 0 {
		var n int
		if f.read < len(f.header) {
			n = copy(f.header[f.read:], b)
		} else {
			n = min(len(b), len(f.header)+f.header.length()-f.read)
		}
		f.read += n
		b = b[n:]
		if f.read == len(f.header)+f.header.length() {
			f.read = 0
			ended(f.header)
		}
	}
}
