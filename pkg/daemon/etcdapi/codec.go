package etcdapi

import (
	"context"
	"runtime"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	_ "google.golang.org/grpc/encoding/proto" // registers the codec below
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"understudy.example/pkg/sys/quota"
)

// answer is a message for a client, with the context of its call.
type answer struct {
	proto.Message
	ctx context.Context
}

// answering is a stream that sends each [answer] with its context.
type answering struct{ grpc.ServerStream }

// SendMsg implements [grpc.ServerStream].
func (s answering) SendMsg(m any) error {
	return s.ServerStream.SendMsg(answer{m.(proto.Message), s.Context()})
}

// codec encodes messages. Large answers take memory from the budget until they are sent: a client
// that reads slowly must not gather any number of them here.
type codec struct {
	encoding.CodecV2
	budget *quota.Budget
}

func newCodec(b *quota.Budget) codec { return codec{encoding.GetCodecV2("proto"), b} }

// Marshal implements [encoding.CodecV2].
func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	a, ok := v.(answer)
	if !ok {
		return c.CodecV2.Marshal(v)
	}
	m := a.Message
	if proto.Size(m) <= quota.SmallRequest {
		return c.CodecV2.Marshal(m)
	}
	taken := c.budget.Memory()
	if err := takeFor(a.ctx, &taken, m, int64(proto.Size(m))); err != nil {
		return nil, err
	}
	text, err := proto.MarshalOptions{}.MarshalAppend(make([]byte, 0, taken.Size()), m)
	if err != nil {
		taken.Release()
		return nil, err
	}
	s := &sent{sync.OnceFunc(taken.Release)}
	runtime.AddCleanup(s, func(giveBack func()) { giveBack() }, s.giveBack) // package grpc forgets what a closed connection had not sent
	return mem.BufferSlice{mem.NewBuffer(&text, s)}, nil
}

// takeFor takes memory for the text of an answer. A watch has taken it together with that for its events:
// otherwise many watches of a large value would each have their events, and all would wait for each other.
func takeFor(ctx context.Context, m *quota.Memory, answer proto.Message, size int64) error {
	if _, ok := answer.(*pb.WatchResponse); ok {
		m.ForceAcquire(ctx, size)
		return nil
	}
	return m.Acquire(ctx, size)
}

// sent gives memory back when an answer was sent.
type sent struct{ giveBack func() }

// Get implements [mem.BufferPool].
func (*sent) Get(length int) *[]byte { return new(make([]byte, length)) }

// Put implements [mem.BufferPool].
func (s *sent) Put(*[]byte) { s.giveBack() }
