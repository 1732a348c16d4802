package etcdapi

import (
	"bytes"
	"encoding/binary"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

// A message that is too large is refused, and its client neither sends the rest nor ends the stream. Its
// connection stays.
func TestARefusedMessageLeavesTheConnection(t *testing.T) {
	inBubble(t, func(t *testing.T, s *fixture) {
		w := s.watch()
		w.create(key("a"))
		require.Equal(t, "0@1 created", w.next())
		_, err := s.Put(t.Context(), &pb.PutRequest{Key: []byte("b"), Value: make([]byte, 2*maxRequest)})
		require.Equal(t, codes.ResourceExhausted, status.Code(err))
		time.Sleep(10 * web.BodyTimeout)
		s.put("a=b")
		require.Contains(t, w.next(), "a")
	})
}

// message returns a message of gRPC with so many bytes.
func message(size int) string {
	return string(binary.BigEndian.AppendUint32([]byte{0}, uint32(size))) + strings.Repeat("m", size)
}

// unfinishedOf returns what counts of all that a stream has sent.
func unfinishedOf(sent string) int64 {
	for len(sent) >= 5 {
		size := int(binary.BigEndian.Uint32([]byte(sent[1:])))
		sent = sent[5:]
		if len(sent) < size {
			return int64(len(sent)) + partialMessageCost
		}
		sent = sent[size:]
	}
	if sent != "" {
		return partialMessageCost
	}
	return 0
}

// A client sends messages on many streams at once, in frames of any size, which arrive in pieces of any
// size. What counts is always the part of each message that is here while the rest is not.
func TestUnfinishedMessagesAreCounted(t *testing.T) {
	for seed := range uint64(50) {
		random := rand.New(rand.NewPCG(seed, 1))
		var wire bytes.Buffer
		wire.WriteString(http2.ClientPreface)
		out := http2.NewFramer(&wire, nil)
		require.NoError(t, out.WriteSettings())
		f := frameScanner{reserve: func(int64) bool { return true }}
		sent, left, known := map[uint32]string{}, map[uint32]string{}, map[uint32]bool{}
		for range 500 {
			stream := 1 + 2*uint32(random.IntN(20))
			begins := !known[stream]
			if begins {
				known[stream] = true
				require.NoError(t, out.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: []byte("fields"), EndHeaders: true}))
			}
			if left[stream] == "" {
				left[stream] = message(random.IntN(300)) + message(random.IntN(3))
			}
			n := 1 + random.IntN(len(left[stream]))
			part, ended := []byte(left[stream][:n]), false
			switch random.IntN(10) {
			case 0:
				ended = true
				require.NoError(t, out.WriteRSTStream(stream, http2.ErrCodeCancel))
			case 1:
				ended = true
				require.NoError(t, out.WriteData(stream, true, part))
			case 2:
				require.NoError(t, out.WriteDataPadded(stream, false, part, make([]byte, random.IntN(255))))
			case 3:
				require.NoError(t, out.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: part, EndHeaders: true, EndStream: true}))
				ended = true
			default:
				require.NoError(t, out.WriteData(stream, false, part))
			}
			sent[stream] += string(part)
			left[stream] = left[stream][n:]
			if ended {
				delete(sent, stream)
				delete(left, stream)
				delete(known, stream)
			}
			for wire.Len() > 0 {
				for part := wire.Next(1 + random.IntN(100)); len(part) > 0; {
					part = part[f.scan(part):]
					if begins && f.headerRead == 0 && f.kind() == http2.FrameHeaders {
						f.track(t.Context())
						begins = false
					}
				}
			}
			var want int64
			for _, text := range sent {
				want += unfinishedOf(text)
			}
			require.Equal(t, want, f.held, "seed %d", seed)
		}
	}
}

// begin begins a call that puts a value. The first is stream 1.
func (c *rawConn) begin(call int) {
	require.NoError(c.t, c.frame(frameHeaders, endHeaders, uint32(2*call+1), fields(":method", "POST", ":scheme", "http", ":path", pb.KV_Put_FullMethodName,
		":authority", "x", "content-type", "application/grpc")))
}

// Messages of one user that never end take that user's share of the memory, and no more. Further messages are
// refused, and the connection goes on.
func TestUnfinishedMessagesTakeAShare(t *testing.T) {
	inBubble(t, func(t *testing.T, s *fixture) {
		budget := s.api.opts.Budget
		c := s.client(access.Peer{})
		part := strings.Repeat("m", 16<<10-5)
		calls := 0
		for ; len(c.arrived) == 0; calls++ {
			c.begin(calls)
			require.NoError(t, c.frame(frameData, 0, uint32(2*calls+1), "\x00\x00\x10\x00\x00"+part))
			synctest.Wait() // the server allows the rest
			for range 60 {
				require.NoError(t, c.frame(frameData, 0, uint32(2*calls+1), part))
			}
			synctest.Wait()
		}
		require.InDelta(t, quota.DefaultBudget/2/(1<<20), calls, 10)
		require.LessOrEqual(t, budget.Used(), int64(quota.DefaultBudget/2))
		require.Equal(t, "h", <-c.arrived)
		require.Equal(t, "r", <-c.arrived)
		c.begin(calls)
		require.NoError(t, c.frame(frameData, 1, uint32(2*calls+1), message(0)))
		require.Equal(t, "h", <-c.arrived, "an answer")
		s.put("a=b")
		require.NoError(t, c.Close())
		synctest.Wait()
		require.Zero(t, budget.Used(), "the connection has ended")
	})
}

// A client puts more large values at once than it can have memory for. Those for which there is no room are
// refused with a reason, and nothing else on the connection ends.
func TestMoreLargeMessagesThanThereIsRoomFor(t *testing.T) {
	s := newFixture(t)
	s.api.opts.Budget = quota.NewBudget(16<<20, access.ClientOf)
	watch, err := s.Watch(t.Context())
	require.NoError(t, err)
	require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("last")}}}))
	_, err = watch.Recv()
	require.NoError(t, err)
	value := bytes.Repeat([]byte("v"), 1500<<10)
	const puts = 20
	outcomes := make(chan error, puts)
	for range puts {
		go func() {
			_, err := s.Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: value})
			outcomes <- err
		}()
	}
	done := 0
	for range puts {
		switch err := <-outcomes; {
		case err == nil:
			done++
		case !strings.Contains(err.Error(), errNoMemory.Error()):
			require.ErrorIs(t, err, rpctypes.ErrGRPCRequestTooManyRequests)
		}
	}
	require.Positive(t, done)
	s.put("last=1")
	res, err := watch.Recv()
	require.NoError(t, err)
	require.Len(t, res.Events, 1)
	// An answer arrives before its memory is given back.
	require.Eventually(t, func() bool { return s.api.opts.Budget.Used() == 0 }, 10*time.Second, time.Millisecond)
}

// An empty message has no body whose end would reset the clock. The next message must not inherit its time.
func TestAnEmptyMessageEndsWithItsPrefix(t *testing.T) {
	var m partialMessage
	m.consume([]byte{0, 0})
	m.began = time.Now()
	m.consume([]byte{0, 0, 0})
	require.Zero(t, m)
}

// A message must come in time, as the body of a request over HTTP. Its call ends otherwise.
func TestMessagesThatDoNotEndAreRefused(t *testing.T) {
	inBubble(t, func(t *testing.T, s *fixture) {
		c := s.client(access.Peer{})
		c.begin(0)
		require.NoError(t, c.frame(frameData, 0, 1, "\x00\x00\x00\x10\x00part"))
		time.Sleep(web.BodyTimeout - time.Second)
		synctest.Wait()
		require.NotZero(t, s.api.opts.Budget.Used())
		require.NoError(t, c.frame(frameData, 0, 1, "part"))
		require.Empty(t, c.arrived)
		time.Sleep(2 * time.Second)
		synctest.Wait()
		require.Zero(t, s.api.opts.Budget.Used())
		require.Equal(t, "h", <-c.arrived)
		require.Equal(t, "r", <-c.arrived)
		c.begin(1)
		require.NoError(t, c.frame(frameData, 1, 3, message(0)))
		require.Equal(t, "h", <-c.arrived, "an answer")
	})
}

// Package grpc refuses a message that is too large as soon as it begins. Many clients then just stop sending.
// That does not count as a message that is late.
func TestRefusedMessagesAreForgotten(t *testing.T) {
	inBubble(t, func(t *testing.T, s *fixture) {
		c := s.client(access.Peer{})
		for i := range 1000 {
			c.begin(i)
			require.NoError(t, c.frame(frameData, 0, uint32(2*i+1), "\x00\x00\x30\x00\x00part"))
			require.Equal(t, "h", <-c.arrived)
			require.Equal(t, "r", <-c.arrived)
		}
		time.Sleep(2 * web.BodyTimeout)
		synctest.Wait()
		require.Zero(t, s.api.opts.Budget.Used())
		c.begin(1000)
		require.NoError(t, c.frame(frameData, 1, 2001, message(0)))
		require.Equal(t, "h", <-c.arrived, "an answer")
	})
}
