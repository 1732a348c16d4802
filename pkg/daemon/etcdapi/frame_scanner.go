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

// connection is a connection with what its calls know of it. It counts the messages that arrive: package
// grpc keeps the beginning of a message until the rest is here, and bounds only the size of each. A call is
// refused whose message takes too much or too long. All others on the connection go on.
type connection struct {
	net.Conn
	info peerInfo
	ctx  context.Context // has the client, for its share of the memory; ends with the connection
	end  context.CancelFunc
	rest []byte // was read, and comes next. Only Read uses it

	mu     sync.Mutex // guards what follows
	frames frames
	memory quota.Memory // for unfinished messages
	late   *time.Timer  // looks after them; nil: there are none
}

func (a *API) newConnection(ctx context.Context, conn net.Conn, used func()) *connection {
	c := &connection{Conn: conn, memory: a.opts.Budget.Memory()}
	c.info, c.frames.fits = peerInfo{access.PeerOf(ctx), used, c, web.Leaving(ctx)}, c.fits
	ctx = access.WithAddress(access.WithPeer(context.Background(), c.info.Peer), conn.RemoteAddr().String())
	c.ctx, c.end = context.WithCancel(ctx)
	return c
}

// Read implements [net.Conn]. It returns at the end of a call's header fields. So package grpc calls begin
// for that call before anything of its message is counted.
func (c *connection) Read(p []byte) (n int, err error) {
	again := len(c.rest) > 0
	if again {
		n = copy(p, c.rest)
	} else {
		n, err = c.Conn.Read(p)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	passed := c.frames.scan(p[:n])
	switch {
	case again:
		c.rest = c.rest[passed:]
	case passed < n:
		c.rest, err = bytes.Clone(p[passed:n]), nil // the next read of the connection has the error again
	}
	if len(c.rest) == 0 {
		c.rest = nil
	}
	c.memory.ShrinkTo(c.frames.held)
	if c.frames.held > 0 && c.late == nil && c.ctx.Err() == nil {
		c.late = time.AfterFunc(web.BodyPatience, c.look)
	}
	return passed, err
}

// fits takes memory for what unfinished messages take now. It returns false if there is no room. mu is held.
func (c *connection) fits(held int64) bool {
	return c.ctx.Err() != nil || c.memory.TryAcquire(c.ctx, held-c.memory.Size())
}

// look refuses the calls whose message does not come in time. The limits are those for the body of a
// request over HTTP.
func (c *connection) look() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.late = nil
	for stream, m := range c.frames.calls {
		if m.ctx.Err() != nil || m.cost() > 0 && time.Since(m.began) >= web.BodyPatience+time.Duration(m.bytes)*time.Second/web.BodyRate {
			c.frames.refuse(stream, context.DeadlineExceeded)
		}
	}
	if c.ctx.Err() != nil {
		return
	}
	c.memory.ShrinkTo(c.frames.held)
	if c.frames.held > 0 {
		c.late = time.AfterFunc(web.BodyPatience/10, c.look)
	}
}

// Close implements [net.Conn].
func (c *connection) Close() error {
	c.end()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.memory.Release()
	if c.late != nil {
		c.late.Stop()
	}
	return c.Conn.Close()
}

// begin decides whether a call may begin, as admit does. The messages of the call count from now on.
func (a *API) begin(ctx context.Context, call *tap.Info) (context.Context, error) {
	ctx, err := a.admit(ctx, call)
	if err != nil {
		return ctx, err
	}
	ctx = reasoned{ctx}
	p, _ := peer.FromContext(ctx)
	c := p.AuthInfo.(peerInfo).conn
	c.mu.Lock()
	defer c.mu.Unlock()
	c.frames.open(ctx)
	return ctx, nil
}

// reasoned is the context of a call. Its error is the reason for its end: package grpc sends that to the
// client if the message was not whole.
type reasoned struct{ context.Context }

// Err implements [context.Context].
func (r reasoned) Err() error { return context.Cause(r.Context) }

// errNoRoom is why a message is refused before it is whole.
var errNoRoom = errors.New("the requests under way take all the memory that there is for large ones, or for those of one client: send fewer at a time")

// frames follows the frames that a client of HTTP/2 sends, to know how much of unfinished messages is
// here.
type frames struct {
	begun   int // bytes of the preface that were read
	head    [9]byte
	got     int                 // bytes of head
	left    int                 // bytes of the payload that are to come
	padded  bool                // the next byte of the payload is the length of its padding
	padding int                 // the last bytes of the payload
	ended   bool                // the newest call has no message
	calls   map[uint32]*sending // by stream
	most    int                 // at so many calls, those that have ended are forgotten
	held    int64               // what their unfinished messages take
	fits    func(held int64) bool
}

// sending is a call whose client is still sending.
type sending struct {
	unfinished
	ctx context.Context // ends with the call
}

// scan reads the next bytes of the connection. It returns how many: it stops after header fields.
func (f *frames) scan(b []byte) (read int) {
	for read < len(b) {
		n, next := 0, b[read:]
		switch {
		case f.begun < len(http2.ClientPreface):
			n = min(len(next), len(http2.ClientPreface)-f.begun)
			f.begun += n
		case f.got < len(f.head):
			n = copy(f.head[f.got:], next)
			if f.got += n; f.got == len(f.head) {
				f.begin()
			}
		default:
			n = f.payload(next)
			f.left -= n
		}
		read += n
		if f.got == len(f.head) && f.left == 0 {
			f.finish()
			if f.kind() == http2.FrameHeaders || f.kind() == http2.FrameContinuation {
				break
			}
		}
	}
	return read
}

func (f *frames) kind() http2.FrameType     { return http2.FrameType(f.head[3]) }
func (f *frames) has(flag http2.Flags) bool { return http2.Flags(f.head[4]).Has(flag) }
func (f *frames) stream() uint32            { return binary.BigEndian.Uint32(f.head[5:]) &^ (1 << 31) }

// begin is called when the head of a frame is here.
func (f *frames) begin() {
	f.left = int(f.head[0])<<16 | int(f.head[1])<<8 | int(f.head[2])
	f.padded, f.padding = f.kind() == http2.FrameData && f.has(http2.FlagDataPadded), 0
}

// payload reads a part of the payload, and returns how many bytes it has.
func (f *frames) payload(b []byte) int {
	if f.padded {
		f.padded, f.padding = false, int(b[0])
		return 1
	}
	b = b[:min(len(b), f.left)]
	data := min(len(b), f.left-f.padding)
	if data <= 0 || f.kind() != http2.FrameData {
		return len(b)
	}
	if m := f.calls[f.stream()]; m != nil {
		before := m.cost()
		m.read(b[:data])
		f.held += m.cost() - before
		if m.cost() > 0 && m.began.IsZero() {
			m.began = time.Now()
		}
		if m.cost() > before && !f.fits(f.held) {
			f.refuse(f.stream(), errNoRoom)
		}
	}
	return data
}

// finish is called at the end of a frame.
func (f *frames) finish() {
	f.got = 0
	kind := f.kind()
	sends := kind == http2.FrameHeaders || kind == http2.FrameData
	if sends {
		f.ended = f.has(http2.FlagDataEndStream) // headers have the same flag
	}
	if kind == http2.FrameRSTStream || sends && f.ended {
		f.forget(f.stream())
	}
}

// open is called when a call was admitted, whose header fields came last.
func (f *frames) open(ctx context.Context) {
	if f.ended {
		return
	}
	if len(f.calls) >= f.most { // some clients do not end a call that has its answer
		maps.DeleteFunc(f.calls, func(_ uint32, m *sending) bool { return m.cost() == 0 && m.ctx.Err() != nil })
		f.most = 2*len(f.calls) + 100
	}
	if f.calls == nil {
		f.calls = map[uint32]*sending{}
	}
	f.calls[f.stream()] = &sending{ctx: ctx}
}

// refuse ends a call whose message is not whole.
func (f *frames) refuse(stream uint32, why error) {
	refuse(f.calls[stream].ctx, why)
	f.forget(stream)
}

// forget ends the counting of a call's messages.
func (f *frames) forget(stream uint32) {
	if m := f.calls[stream]; m != nil {
		f.held -= m.cost()
		delete(f.calls, stream)
	}
}

// unfinishedCost is about what an unfinished message takes beside its bytes.
const unfinishedCost = 100

// unfinished is the message of gRPC that a stream is sending.
type unfinished struct {
	head  [5]byte // the last four are the length of the rest
	got   int     // bytes of head
	left  int     // bytes of the rest that are to come
	bytes int64   // that are here
	began time.Time
}

// cost returns what the message takes; 0: there is none.
func (u *unfinished) cost() int64 {
	if u.got == 0 && u.left == 0 {
		return 0
	}
	return u.bytes + unfinishedCost
}

// read reads a part of what the stream sends: any number of messages.
func (u *unfinished) read(b []byte) {
	for len(b) > 0 {
		if u.left == 0 {
			n := copy(u.head[u.got:], b)
			b = b[n:]
			if u.got += n; u.got == len(u.head) {
				*u = unfinished{left: int(binary.BigEndian.Uint32(u.head[1:])), began: u.began}
			}
			continue
		}
		n := min(len(b), u.left)
		b = b[n:]
		u.bytes += int64(n)
		if u.left -= n; u.left == 0 {
			*u = unfinished{} // it is whole
		}
	}
}
