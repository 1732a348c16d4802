package etcdapi

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/proto"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/httpx"
)

// receiveTimeout is the time allowed for the largest request to arrive, the same as for an HTTP body.
const receiveTimeout = httpx.BodyTimeout + maxRequestBytes/httpx.MinBodyRate*time.Second

// grpcStream is a gRPC call of any kind. It charges requests and responses to the caller's account.
type grpcStream struct {
	grpc.ServerStream // set when the handler starts
	call
	method *method
	conn   *connection
	ctx    context.Context // canceled when the call finishes
}

// beginCall authenticates and authorizes a call by its headers. Package grpc runs it on the goroutine that reads the
// connection, so it must not block.
func (a *API) beginCall(ctx context.Context, info *tap.Info) (context.Context, error) {
	c, m := connectionFromContext(ctx), a.methods[info.FullMethodName]
	if m == nil {
		return ctx, explainUnimplemented(info.FullMethodName, status.Error(codes.Unimplemented, ""))
	}
	ctx, account := c.withPeer(ctx), c.user.Load()
	user, err := a.authenticateCall(ctx, m, info.Header)
	switch {
	case err == nil:
		ctx, account = user, c.recordLogin(user)
		if err = a.authorize(ctx, m); err == nil && m.permission != noPermission {
			err = c.admit(ctx)
		}
	case m.permission == noPermission:
		err = nil
	}
	if err != nil {
		return ctx, m.rejectionError(err)
	}
	if account == nil { // Unauthenticated calls need no account: they are limited per connection.
		if c.anonymousCalls.Load() >= maxAnonymousCalls {
			return ctx, errBusy
		}
		if m.name == pb.Cluster_MemberList_FullMethodName {
			c.received += memberListCost
		}
		c.anonymousCalls.Add(1)
		context.AfterFunc(ctx, func() { c.anonymousCalls.Add(-1) })
		account = new(quota.Account)
	}
	s := &grpcStream{method: m, conn: c}
	s.call = call{account: *account, stream: s, memory: account.Charge(), chunked: m.name == pb.KV_Range_FullMethodName}
	ctx, s.cancel = context.WithCancelCause(ctx) // The parent is canceled with the call, so this cannot leak.
	s.ctx = context.WithValue(ctx, callKey{}, &s.call)
	return s.ctx, nil
}

// rejectionError converts an error that rejects a call to m into an etcd error.
func (m *method) rejectionError(err error) error {
	if m.clientStreams {
		return streamError(toEtcdError(err))
	}
	return toEtcdError(err)
}

// serveGRPC is the handler for every method.
func serveGRPC(_ any, stream grpc.ServerStream) error {
	s := callFromContext(stream.Context()).stream.(*grpcStream)
	s.ServerStream = stream
	m := s.method
	if err := s.memory.TryAdd(quota.Calls, 1); err != nil {
		return m.rejectionError(err)
	}
	defer s.memory.Release()
	if m.isLongLived() { // If lock waiters took every stream, the client could never send the unlock.
		defer s.conn.longLived.Add(-1)
		if s.conn.longLived.Add(1) > s.conn.api.opts.Ledger.Share(quota.Calls)/4*3 {
			return errBusy
		}
	}
	if m.unary != nil {
		response, err := m.unary(m.service, s.ctx, s.RecvMsg, nil)
		if err != nil {
			return explainUnimplemented(m.name, err)
		}
		return s.send(response.(proto.Message), &s.memory)
	}
	err := m.stream(m.service, s)
	if cause := context.Cause(s.ctx); m.clientStreams && cause != nil && !errors.Is(cause, context.Canceled) {
		return m.rejectionError(cause) // The handler only sees that its context was canceled.
	}
	return explainUnimplemented(m.name, err)
}

// RecvMsg implements [grpc.ServerStream]. The requests of watch and keepalive streams are not charged.
//
// Package grpc does not reveal the size of a message before it has buffered all of it, so a call holds a receive slot
// until its request is charged. While a call waits for a slot, flow control stops the client at [streamWindow] bytes.
// The connection's semaphore keeps one stalled client from holding all of its user's slots.
func (s *grpcStream) RecvMsg(dst any) error {
	if s.method.clientStreams {
		return s.receive(dst, func(_, _ int64) error { return nil })
	}
	timeout := loginTimeout
	if s.method.permission != noPermission {
		select {
		case s.conn.recvSem <- struct{}{}:
			defer func() { <-s.conn.recvSem }()
		case <-s.ctx.Done():
			return toEtcdError(s.ctx.Err())
		}
		if err := s.memory.Await(s.ctx, quota.Receives, 1); err != nil {
			return toEtcdError(err)
		}
		defer s.memory.ShrinkTo(quota.Receives, 0)
		timeout = receiveTimeout
	}
	timer := time.AfterFunc(timeout, func() { s.cancel(context.DeadlineExceeded) })
	defer timer.Stop()
	return s.receive(dst, func(size, parts int64) error {
		timer.Stop() // The request has arrived; waiting for memory must not count against the client.
		return s.chargeRequest(s.ctx, size, parts)
	})
}

// receive reads the next message, calls reserve, and decodes the message.
func (s *grpcStream) receive(dst any, reserve func(size, parts int64) error) error {
	var frames mem.BufferSlice
	if err := s.ServerStream.RecvMsg(&frames); err != nil {
		return err
	}
	defer frames.Free()
	size := int64(frames.Len())
	if s.method.permission == noPermission && size > maxLoginBytes {
		return rpctypes.ErrGRPCRequestTooLarge
	}
	if err := reserve(size, 1); err != nil {
		return err
	}
	data := frames.MaterializeToBuffer(mem.NopBufferPool{})
	defer data.Free()
	err := decodeProto(data.ReadOnlyData(), dst.(proto.Message), func(parts int64) error { return reserve(size, parts) })
	if err != nil {
		s.cancel(err)
	}
	return err
}

// SendMsg implements [grpc.ServerStream].
func (s *grpcStream) SendMsg(response any) error { return s.sendCharged(response) }

// send implements [sender]. A response of more than 1 KiB stays charged until package grpc has written or dropped it.
func (s *grpcStream) send(response proto.Message, reserved *quota.Charge) error {
	size := proto.Size(response)
	cost := int64(size) + encodingCost
	memory := reserved.Split(quota.Bytes, cost)
	defer memory.Release()
	if err := growTo(s.ctx, &memory, cost); err != nil {
		return err
	}
	data, err := encode(response, size)
	if err != nil {
		return err
	}
	for i := len(data) - 1; i >= 0; i-- {
		chunk := data[i].ReadOnlyData()
		if mem.IsBelowBufferPoolingThreshold(cap(chunk)) {
			continue
		}
		u := &pendingResponse{memory: memory.Split(quota.Bytes, cost)}
		u.stop = context.AfterFunc(s.conn.ctx, u.memory.Release)
		data[i] = mem.NewBuffer(&chunk, u)
		defer func() {
			if s.ctx.Err() != nil { // Package grpc does not free a message that races with a stream reset.
				u.Put(nil)
			}
		}()
		break
	}
	return s.ServerStream.SendMsg(data)
}

// pendingResponse holds the charge of a queued response. It is the [mem.BufferPool] of the response's last buffer.
type pendingResponse struct {
	mem.NopBufferPool
	memory quota.Charge
	stop   func() bool // cancels the release scheduled for connection close
}

// Put implements [mem.BufferPool].
func (r *pendingResponse) Put(*[]byte) {
	if r.stop() {
		r.memory.Release()
	}
}

// encode marshals a response whose size was just computed.
//
// A long list is encoded in chunks of at most [kv.PageBytes] or one entry, and each chunk's entries are cleared once
// encoded, so the list is never in memory twice. This relies on protobuf merging concatenated messages into one.
func encode(response proto.Message, size int) (data mem.BufferSlice, err error) {
	list, isList := response.(*pb.RangeResponse)
	if !isList || size <= kv.PageBytes {
		buf, err := proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(make([]byte, 0, size), response)
		return mem.BufferSlice{mem.SliceBuffer(buf)}, err
	}
	rest := list.Kvs
	list.Kvs = nil
	for {
		chunk, err := proto.Marshal(list) // The first chunk holds every field except the entries.
		clear(list.Kvs)
		data = append(data, mem.SliceBuffer(chunk))
		if err != nil || len(rest) == 0 {
			return data, err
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
