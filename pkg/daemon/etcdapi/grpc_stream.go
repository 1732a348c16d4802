package etcdapi

import (
	"context"
	"encoding/binary"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/proto"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

const (
	// frameCost is what package grpc needs to keep a frame or a header field, in addition to its bytes.
	frameCost = 64
	// prefixSize is the size of what comes before each message: a flag for compression, and the length.
	prefixSize = 5
	// proofSize is how much of a longer message must have arrived before its memory is reserved. So a client cannot take
	// memory by only announcing messages. It is less than [streamWindow].
	proofSize = 8 << 10
	// expectedParts is how many parts are paid for together with such a message. Few requests have more.
	expectedParts = 32
)

// grpcStream is a gRPC call of any kind, as its handler and its [connection] see it.
//
// A client may send [streamWindow] bytes of a call without being asked. These frames are charged as they arrive, and
// the call is aborted if the account has no room. For the rest of a longer message the client needs a larger window,
// which package grpc gives when the handler receives. So RecvMsg first waits for the memory of the whole message, and
// the client waits meanwhile. Other calls of the connection go on.
type grpcStream struct {
	grpc.ServerStream // set when the handler begins
	call
	method *method
	conn   *connection
	id     uint32
	ctx    context.Context // ends with the call
	began  time.Time       // only for a stranger
	input  quota.Charge    // see [payForStream]; it belongs to the goroutine that has set receiving

	// conn.mu guards the fields below.
	handler   handlerState
	receiving bool           // a goroutine is in RecvMsg, which may last longer than the handler
	closed    bool           // the stream has ended, and package grpc has no answers for it
	held      quota.Charge   // the call itself, its header fields, and its frames
	frames    int64          // the bytes of held that are for frames
	buffered  int64          // the data in the frames that RecvMsg has not received
	prepaid   int64          // the cost of the next frames that RecvMsg has paid already
	whole     int            // the whole messages that RecvMsg has not received
	partial   partialMessage // the message after those
	allSent   bool           // the client has ended its side of the stream
	refused   bool           // a frame was dropped, so all later ones must be
	arrived   wake.Bell      // wakes RecvMsg; nil until that has to wait
	unsent    []unsentAnswer // oldest first
}

// handlerState says whether the handler of a call runs.
type handlerState uint8

const (
	handlerAwaited handlerState = iota
	handlerRunning
	handlerEnded // or it will never run
)

// unsentAnswer is a message that package grpc has not written to its end.
type unsentAnswer struct {
	memory quota.Charge
	left   int
}

// beginCall admits a new call by its header fields: it finds the user, checks the right, and charges the call. Package
// grpc calls it on the goroutine that reads the connection, so it must not wait. It drops the data of a refused call.
func (a *API) beginCall(ctx context.Context, info *tap.Info) (context.Context, error) {
	c, m := connectionOf(ctx), a.methods[info.FullMethodName]
	if m == nil {
		return ctx, explainUnimplemented(info.FullMethodName, status.Error(codes.Unimplemented, ""))
	}
	ctx = c.withPeer(ctx)
	user, err := a.authenticateCall(ctx, info.Header)
	switch {
	case err == nil:
		ctx = user
		err = c.used(ctx)
	case m.right == noRight:
		err = nil
	}
	if err == nil {
		err = a.checkRight(ctx, m)
	}
	if err == nil {
		ctx, err = c.open(ctx, m, info)
	}
	if m.manyRequests {
		return ctx, streamError(toEtcdError(err))
	}
	return ctx, toEtcdError(err)
}

// open charges the call whose header fields were read last, and adds it to the connection.
func (c *connection) open(ctx context.Context, m *method, info *tap.Info) (context.Context, error) {
	cost := 4 * int64(c.openingSize) // Package grpc quotes some fields in its errors.
	for name, values := range info.Header {
		for _, value := range values {
			cost += int64(len(name) + len(value) + frameCost)
		}
	}
	if !access.IsUnauthenticated(ctx) {
		c.noteLogin(ctx)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	s := &grpcStream{method: m, conn: c, id: c.opening.stream(), allSent: c.opening.has(http2.FlagHeadersEndStream)}
	s.call = call{account: c.user, stream: s, memory: c.user.Charge(), inPieces: m.name == pb.KV_Range_FullMethodName}
	s.held, s.input = c.user.Charge(), c.user.Charge()
	if c.ctx.Err() != nil || (s.isStranger() && c.logins == maxLogins) {
		return ctx, errBusy
	}
	err := s.held.TryAdd(quota.Calls, 1)
	if err == nil {
		err = s.hold(cost)
	}
	if err != nil {
		s.held.Release()
		return ctx, err
	}
	if s.isStranger() {
		c.logins++
		s.began = time.Now()
		c.scheduleCheck()
	}
	ctx, s.cancel = context.WithCancelCause(ctx) // The parent ends with the call, so this cannot leak.
	s.ctx = causeContext{context.WithValue(ctx, callKey{}, &s.call)}
	c.calls[s.id] = s
	c.owed.Store(0)
	return s.ctx, nil
}

// causeContext is a context whose Err returns the cause of its end. If a call ends while its message is arriving,
// package grpc sends the text of Err to the client. Without this type, that would only be "context canceled".
type causeContext struct{ context.Context }

// Err implements [context.Context].
func (c causeContext) Err() error { return context.Cause(c.Context) }

func (s *grpcStream) isStranger() bool { return s.account.Caller().Kind == quota.Stranger }

// hold charges bytes that package grpc keeps for the call. The caller holds conn.mu.
func (s *grpcStream) hold(bytes int64) error {
	if s.isStranger() && s.held.Held(quota.Bytes)+bytes > maxLoginFrames {
		return rpctypes.ErrGRPCRequestTooLarge
	}
	return toEtcdError(s.held.TryAdd(quota.Bytes, bytes))
}

// acceptData charges a DATA frame, or returns false if it must be dropped. The caller holds conn.mu.
func (s *grpcStream) acceptData(h frameHeader, payload []byte) bool {
	if s.refused || s.handler == handlerEnded {
		return false
	}
	if len(payload) > 0 {
		cost := int64(len(payload)) + frameCost
		paid := min(cost, s.prepaid)
		if err := s.hold(cost - paid); err != nil {
			s.refused = true
			s.cancel(err)
			return false
		}
		s.prepaid -= paid
		s.frames += cost - paid
		if h.has(http2.FlagDataPadded) {
			payload = payload[1:max(1, len(payload)-int(payload[0]))]
		}
		s.buffered += int64(len(payload))
		s.whole += s.partial.consume(payload)
		if s.partial.read > 0 {
			s.conn.scheduleCheck()
		}
	}
	s.allSent = s.allSent || h.has(http2.FlagDataEndStream)
	if s.arrived != nil {
		s.arrived.Ring()
	}
	return true
}

// dataSent notes that a DATA frame was written. Package grpc never puts two messages into one. The caller holds conn.mu.
func (s *grpcStream) dataSent(bytes int) {
	if len(s.unsent) == 0 {
		return
	}
	oldest := &s.unsent[0]
	oldest.left -= bytes
	if oldest.left > 0 {
		return
	}
	oldest.memory.Release()
	if len(s.unsent) == 1 {
		s.unsent = s.unsent[:0] // The next answer uses the same array.
	} else {
		s.unsent = s.unsent[1:]
	}
}

// close notes that package grpc has given up the stream. The caller holds conn.mu.
func (s *grpcStream) close() {
	s.closed = true
	for i := range s.unsent {
		s.unsent[i].memory.Release()
	}
	s.unsent = nil
	if s.handler == handlerAwaited {
		s.handler = handlerEnded
	}
	s.releaseIfOver()
}

// releaseIfOver releases the call if nothing uses it any more. The caller holds conn.mu.
func (s *grpcStream) releaseIfOver() {
	if !s.closed || s.handler != handlerEnded || s.receiving || s.conn.calls[s.id] != s {
		return
	}
	delete(s.conn.calls, s.id)
	if s.isStranger() {
		s.conn.logins--
	}
	s.input.Release()
	s.held.Release()
}

// serveGRPC is the handler of all methods, for package grpc.
func serveGRPC(_ any, stream grpc.ServerStream) error {
	s := callOf(stream.Context()).stream.(*grpcStream)
	s.ServerStream = stream
	defer s.endHandler()
	if !s.beginHandler() {
		return rpctypes.ErrGRPCCanceled
	}
	m := s.method
	if m.unary != nil {
		answer, err := m.unary(m.service, s.ctx, s.RecvMsg, nil)
		if err != nil {
			return explainUnimplemented(m.name, err)
		}
		return s.send(answer.(proto.Message), &s.memory)
	}
	err := m.stream(m.service, s)
	if cause := s.ctx.Err(); m.manyRequests && cause != nil && !errors.Is(cause, context.Canceled) {
		return streamError(toEtcdError(cause)) // The handler knows only that its context has ended.
	}
	return explainUnimplemented(m.name, err)
}

// beginHandler returns false if the stream has ended before its handler could run.
func (s *grpcStream) beginHandler() bool {
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()
	if !s.closed {
		s.handler = handlerRunning
	}
	return !s.closed
}

func (s *grpcStream) endHandler() {
	s.memory.Release()
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()
	s.handler = handlerEnded
	s.releaseIfOver()
}

// RecvMsg implements [grpc.ServerStream].
func (s *grpcStream) RecvMsg(to any) error {
	announced, err := s.awaitMessage()
	if err != nil {
		return err
	}
	var frames mem.BufferSlice
	err = s.reserve(announced)
	if err == nil {
		err = s.ServerStream.RecvMsg(&frames)
		if err != nil { // Package grpc has sent the error, or it is the end of the requests.
			s.received(0)
			return err
		}
		err = s.decode(frames, to.(proto.Message))
	}
	s.received(int64(frames.Len()) + prefixSize)
	frames.Free()
	if err != nil {
		s.cancel(err)
	}
	return err
}

// awaitMessage waits until the next message has arrived, or [proofSize] bytes of it. In the second case it returns the
// size of the message. After a success the caller must call received.
func (s *grpcStream) awaitMessage() (announced int64, err error) {
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()
	for s.ctx.Err() == nil && s.handler == handlerRunning {
		if s.whole > 0 || s.allSent {
			s.receiving = true
			return 0, nil
		}
		if s.partial.read >= proofSize || s.partial.size() > maxRequest {
			s.receiving = true
			return s.partial.size(), nil
		}
		if s.arrived == nil {
			s.arrived = wake.NewBell()
		}
		s.conn.mu.Unlock()
		select {
		case <-s.arrived:
		case <-s.ctx.Done():
		}
		s.conn.mu.Lock()
	}
	if err := s.ctx.Err(); err != nil {
		return 0, toEtcdError(err)
	}
	return 0, rpctypes.ErrGRPCCanceled
}

// reserve waits for the memory of a message that is still arriving.
func (s *grpcStream) reserve(announced int64) error {
	if announced == 0 || announced > maxRequest { // Package grpc refuses a message that is too large, unread.
		return nil
	}
	if err := s.pay(announced, expectedParts); err != nil {
		return err
	}
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()
	s.prepaid = announced + announced/32 // That is enough for frames of 2 KiB.
	s.partial.restartClock()
	return nil
}

// pay waits for the memory of a request.
func (s *grpcStream) pay(size, parts int64) error {
	switch {
	case s.method.right == noRight && size > maxLogin:
		return rpctypes.ErrGRPCRequestTooLarge
	case s.method.manyRequests:
		return payForStream(s.ctx, &s.input, size, parts)
	}
	return s.payForRequest(s.ctx, size, parts)
}

// decode pays for a request, and parses it.
func (s *grpcStream) decode(frames mem.BufferSlice, to proto.Message) error {
	size := int64(frames.Len())
	if err := s.pay(size, 1); err != nil {
		return err
	}
	text := frames.MaterializeToBuffer(mem.NopBufferPool{})
	defer text.Free()
	return decodeProto(text.ReadOnlyData(), to, func(parts int64) error { return s.pay(size, parts) })
}

// received ends what awaitMessage has begun. It releases the frames of so many bytes of data.
func (s *grpcStream) received(bytes int64) {
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()
	if bytes > 0 && s.whole > 0 && s.buffered >= bytes {
		freed := s.frames * bytes / s.buffered
		s.held.ShrinkTo(quota.Bytes, s.held.Held(quota.Bytes)-freed)
		s.frames -= freed
		s.buffered -= bytes
		s.whole--
	}
	s.partial.restartClock()
	s.receiving, s.prepaid = false, 0
	s.releaseIfOver()
}

// SendMsg implements [grpc.ServerStream].
func (s *grpcStream) SendMsg(answer any) error { return s.sendPaid(answer) }

// send implements [sender].
func (s *grpcStream) send(answer proto.Message, paid *quota.Charge) error {
	size := proto.Size(answer)
	cost := int64(size) + encodingCost
	memory := paid.Split(quota.Bytes, cost)
	defer memory.Release()
	if err := growTo(s.ctx, &memory, cost); err != nil {
		return err
	}
	text, err := encode(answer, size)
	if err != nil {
		return err
	}
	s.conn.mu.Lock()
	closed := s.closed
	if !closed {
		s.unsent = append(s.unsent, unsentAnswer{memory.Split(quota.Bytes, cost), prefixSize + size})
	}
	s.conn.mu.Unlock()
	if closed {
		return rpctypes.ErrGRPCCanceled
	}
	return s.ServerStream.SendMsg(text)
}

// encode returns the encoded form of an answer whose size was just computed.
//
// A long list is encoded in pieces of at most [kv.PageBytes] or one entry, and loses the entries of each piece. So it is
// not in memory twice. Encoded messages that follow each other are read as one, with all their entries.
func encode(answer proto.Message, size int) (text mem.BufferSlice, err error) {
	list, isList := answer.(*pb.RangeResponse)
	if !isList || size <= kv.PageBytes {
		whole, err := proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(make([]byte, 0, size), answer)
		return mem.BufferSlice{mem.SliceBuffer(whole)}, err
	}
	rest := list.Kvs
	list.Kvs = nil
	for {
		piece, err := proto.Marshal(list) // The first piece has all fields but the entries.
		clear(list.Kvs)
		text = append(text, mem.SliceBuffer(piece))
		if err != nil || len(rest) == 0 {
			return text, err
		}
		n, bytes := 1, proto.Size(rest[0])
		for ; n < len(rest); n++ {
			bytes += proto.Size(rest[n])
			if bytes > kv.PageBytes {
				break
			}
		}
		list, rest = &pb.RangeResponse{Kvs: rest[:n]}, rest[n:]
	}
}

// partialMessage is the progress of the message that a client is sending. The borders of messages need not be those of
// frames. The zero value is the state between two messages.
type partialMessage struct {
	prefix [prefixSize]byte
	read   int64     // the bytes that have arrived, with the prefix
	began  time.Time // since when the client could send it
}

// size returns the length that the prefix announces, or 0 if that is not known yet.
func (m *partialMessage) size() int64 {
	if m.read < prefixSize {
		return 0
	}
	return int64(binary.BigEndian.Uint32(m.prefix[1:]))
}

// restartClock is called when the server has made the client wait.
func (m *partialMessage) restartClock() {
	if m.read > 0 {
		m.began = time.Now()
	}
}

// isOverdue reports whether the message arrives too slowly. It has as much time as the body of an HTTP request.
func (m *partialMessage) isOverdue() bool {
	allowed := web.BodyTimeout + time.Duration(m.read)*time.Second/web.MinBodyRate
	return m.read > 0 && time.Since(m.began) >= allowed
}

// consume advances over the next data of the stream, and returns how many messages end in it.
func (m *partialMessage) consume(b []byte) (ended int) {
	for len(b) > 0 {
		var n int64
		if m.read < prefixSize {
			n = int64(copy(m.prefix[m.read:], b))
		} else {
			n = min(int64(len(b)), prefixSize+m.size()-m.read)
		}
		m.read += n
		b = b[n:]
		if m.read == prefixSize+m.size() {
			*m = partialMessage{}
			ended++
		}
	}
	if m.began.IsZero() {
		m.restartClock()
	}
	return ended
}
