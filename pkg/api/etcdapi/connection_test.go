package etcdapi

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
)

// After an oversized message is rejected, the client neither sends the rest nor closes the stream. The connection stays
// open.
func TestConnection_SurvivesOversizedMessage(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		w := f.watch()
		w.create(watchKey("a"))
		require.Equal(t, "0@1 created", w.next())
		_, err := f.Put(t.Context(), &pb.PutRequest{Key: []byte("b"), Value: make([]byte, 2*maxRequestBytes)})
		require.Equal(t, codes.ResourceExhausted, status.Code(err))
		time.Sleep(10 * httpx.BodyTimeout)
		f.put("a=b")
		require.Contains(t, w.next(), "a")
	})
}

// prefixSize is the size of a gRPC message header.
const prefixSize = 5

// grpcMessage returns a length-prefixed gRPC message with size bytes of payload.
func grpcMessage(size int) string {
	return string(binary.BigEndian.AppendUint32([]byte{0}, uint32(size))) + strings.Repeat("m", size)
}

// call starts a call with a single request and returns its stream ID. A nil r sends an empty request.
func (c *rawConn) call(call int, method string, r proto.Message) uint32 {
	id := uint32(2*call + 1)
	require.NoError(c.t, c.frame(frameHeaders, endHeaders, id, encodeHeaders(":method", "POST", ":scheme", "http", ":path", method,
		":authority", "x", "content-type", "application/grpc")))
	text, err := proto.Marshal(r)
	require.NoError(c.t, err)
	require.NoError(c.t, c.frame(frameData, 0, id, grpcMessage(len(text))[:prefixSize]+string(text)))
	if method != pb.Watch_Watch_FullMethodName {
		require.NoError(c.t, c.frame(frameData, 1, id, ""))
	}
	return id
}

// closeWindows sets the flow-control window to zero, so that the server cannot send data.
func (c *rawConn) closeWindows() {
	require.NoError(c.t, c.frame(frameSettings, 0, 0, "\x00\x04\x00\x00\x00\x00"))
}

func TestConnection_ChargesUnreadResponses(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.put("a=" + strings.Repeat("v", 2000))
		c := f.client(access.Peer{})
		c.closeWindows()
		for i := range 20 {
			c.call(i, pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: []byte("a")})
		}
		synctest.Wait()
		require.Greater(t, f.used(quota.Bytes), 20*(2000+encodingCost))
		require.NoError(t, c.frame(frameSettings, 0, 0, "\x00\x04\x00\x01\x00\x00"))
		synctest.Wait()
		require.Zero(t, f.used(quota.Calls))
		require.Zero(t, f.used(quota.Bytes))
	})
}

// stalledClient connects a client that stops reading after the handshake, until resume is called.
func (f *fixture) stalledClient() (c *rawConn, resume func()) {
	client, server := net.Pipe()
	f.t.Cleanup(func() { _ = client.Close() })
	f.api.ServeConn(access.WithPeer(f.t.Context(), access.Peer{}), server, admitAll)
	resume = func() { go func() { _, _ = io.Copy(io.Discard, client) }() } // exits when the connection closes
	resume()
	c = &rawConn{t: f.t, Conn: client}
	_, err := io.WriteString(c, http2.ClientPreface)
	require.NoError(f.t, err)
	require.NoError(f.t, c.frame(frameSettings, 0, 0, ""))
	synctest.Wait()
	require.NoError(f.t, client.SetReadDeadline(time.Now()))
	synctest.Wait()
	require.NoError(f.t, client.SetReadDeadline(time.Time{}))
	return c, resume
}

// Package grpc retains the response to a reset stream while its writer is blocked.
func TestConnection_ChargesUnsentResponseAfterReset(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.put("a=" + strings.Repeat("v", 1<<20))
		c, resume := f.stalledClient()
		id := c.call(0, pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: []byte("a")})
		synctest.Wait()
		require.NoError(t, c.frame(frameReset, 0, id, "\x00\x00\x00\x08"))
		synctest.Wait()
		require.Greater(t, f.used(quota.Bytes), 1<<20)
		resume()
		synctest.Wait()
		require.Zero(t, f.used(quota.Bytes))
		require.NoError(t, c.frame(frameSettings, 0, 0, ""), "the connection stays open")
	})
}

func TestConnection_RapidResetsReleaseCalls(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		c := f.client(access.Peer{})
		for i := range 200 {
			c.startPut(i)
			require.NoError(t, c.frame(frameReset, 0, uint32(2*i+1), "\x00\x00\x00\x08"))
		}
		synctest.Wait()
		require.Zero(t, f.used(quota.Calls))
	})
}

// startPut sends the headers of a Put call. Call 0 uses stream 1.
func (c *rawConn) startPut(call int) {
	require.NoError(c.t,
		c.frame(frameHeaders, endHeaders, uint32(2*call+1),
			encodeHeaders(":method", "POST", ":scheme", "http", ":path", pb.KV_Put_FullMethodName,
				":authority", "x", "content-type", "application/grpc")))
}

// One client sends more calls and more bytes than its share. They queue, and its watch is unaffected.
func TestConnection_QueuesCallsBeyondQuota(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newSmallFixture(t)
		f.api.opts.Service = slowService{f.data}
		w := f.watch()
		w.create(watchKey("last"))
		require.Equal(t, "0@1 created", w.next())
		value := make([]byte, 200<<10)
		outcomes := make(chan error, 30)
		for range cap(outcomes) {
			go func() {
				_, err := f.Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: value})
				outcomes <- err
			}()
		}
		for range cap(outcomes) {
			require.NoError(t, <-outcomes)
		}
		f.put("last=1")
		require.Equal(t, "0@32 put last=1", w.next())
	})
}

func TestConnection_LimitsBytesBeforeLogin(t *testing.T) {
	users, tokens := usersWithPermissions()
	for name, token := range map[string]string{"no token": "", "invalid token": "reader.x", "valid token": tokens["reader"]} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newFixtureFor(t, access.Peer{Encrypted: true}, users).unauthenticatedClient()
				require.NoError(t, c.login(1, encodeHeaders("token", token)))
				const ignoredFrame = 0xff
				send := func(kib int) (err error) {
					for i := 0; i < kib && err == nil; i++ {
						err = c.frame(ignoredFrame, 0, 0, strings.Repeat("x", 1<<10))
					}
					return err
				}
				require.NoError(t, send(31))
				if token == tokens["reader"] {
					require.NoError(t, send(100))
				} else {
					require.ErrorIs(t, send(1), io.ErrClosedPipe)
				}
			})
		})
	}
}

// A few bytes from an unauthenticated peer can make package grpc queue far more. The peer stays below its input limit.
func TestConnection_LimitsResponsesBeforeLogin(t *testing.T) {
	for name, send := range map[string]func(c *rawConn, stream uint32) error{
		"unread member lists": func(c *rawConn, stream uint32) error {
			return errors.Join(
				c.frame(frameHeaders, endHeaders, stream, encodeHeaders(":method", "POST", ":scheme", "http",
					":path", pb.Cluster_MemberList_FullMethodName, ":authority", "x", "content-type", "application/grpc")),
				c.frame(frameData, 1, stream, grpcMessage(0)))
		},
		"quoted headers": func(c *rawConn, stream uint32) error {
			const literalContentType, latestEntry = "\x5f\x7f\xc9\x0e", "\xbe" // HPACK for a value of 1,992 bytes
			block := latestEntry
			if stream == 1 {
				block = literalContentType + strings.Repeat("\xff", 1992)
			}
			return c.frame(frameHeaders, endHeaders, stream, block)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				c := f.unauthenticatedClient()
				c.closeWindows()
				calls := uint32(0)
				for calls < 100 && send(c, 2*calls+1) == nil {
					synctest.Wait()
					calls++
				}
				require.Greater(t, calls, uint32(2))
				require.LessOrEqual(t, calls, uint32(maxBytesBeforeLogin/memberListCost))
			})
		})
	}
}

// Time spent waiting for memory does not count against the receive timeout.
func TestRequest_WaitsForMemory(t *testing.T) {
	for name, c := range map[string]struct {
		deadline, freeAfter, took time.Duration
		want                      codes.Code
	}{
		"until it is free":   {time.Hour, receiveTimeout + time.Second, receiveTimeout + time.Second, codes.OK},
		"until its deadline": {time.Second, time.Hour, time.Second, codes.DeadlineExceeded},
		"until the timeout":  {time.Hour, time.Hour, quota.WaitTimeout, codes.ResourceExhausted},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				defer time.AfterFunc(c.freeAfter, f.occupy(f.account(testCaller), quota.Bytes, 0)).Stop()
				ctx, cancel := context.WithTimeout(t.Context(), c.deadline)
				defer cancel()
				start := time.Now()
				_, err := f.Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 100<<10)})
				require.Equal(t, c.took, time.Since(start))
				if c.want == codes.DeadlineExceeded { // Either side may notice the deadline first.
					require.Error(t, err)
				} else {
					require.Equal(t, c.want, status.Code(err))
				}
			})
		})
	}
}

// The response is larger than the client's whole share, so the read must not retry until all of it fits.
func TestTxn_ResponseLargerThanQuota(t *testing.T) {
	f := newSmallFixture(t)
	f.fill(30, 50<<10)
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	res, err := f.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{opGet(filledRange())}})
	require.NoError(t, err)
	require.Len(t, res.Responses[0].GetResponseRange().Kvs, 30)
}

// Each list is larger than the client's whole share. While the first is unread, the second waits and small calls proceed.
func TestRange_LongListsRunOneAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newSmallFixture(t)
		f.fill(50, 50<<10)
		stalled := f.client(access.Peer{})
		stalled.closeWindows()
		stalled.call(0, pb.KV_Range_FullMethodName, filledRange())
		synctest.Wait()
		require.EqualValues(t, f.account(testCaller).MaxCharge(), f.used(quota.Bytes))

		listed := make(chan int, 1)
		go func() {
			res, _ := f.Range(t.Context(), filledRange())
			listed <- len(res.GetKvs())
		}()
		synctest.Wait()
		require.Empty(t, listed)
		f.put("a=1")
		require.NoError(t, stalled.Close())
		require.Equal(t, 50, <-listed)
	})
}

// Like an HTTP request body, a message must arrive within a timeout, or its call is aborted.
func TestRequest_IncompleteMessageTimesOut(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		c := f.client(access.Peer{})
		c.startPut(0)
		require.NoError(t, c.frame(frameData, 0, 1, "\x00\x00\x00\x10\x00part"))
		time.Sleep(receiveTimeout / 2)
		require.NoError(t, c.frame(frameData, 0, 1, "part")) // This client does not acknowledge pings.
		synctest.Sleep(receiveTimeout/2 - time.Second)
		require.NotZero(t, f.used(quota.Receives))
		require.NoError(t, c.frame(frameData, 0, 1, "part"))
		require.Empty(t, c.arrived)
		synctest.Sleep(2 * time.Second)
		require.Zero(t, f.used(quota.Receives))
		require.Equal(t, "h", <-c.arrived)
		require.Equal(t, "r", <-c.arrived)
		c.startPut(1)
		require.NoError(t, c.frame(frameData, 1, 3, grpcMessage(0)))
		require.Equal(t, "h", <-c.arrived, "expected a response")
	})
}

// Package grpc rejects an oversized message as soon as it reads the header, and many clients then stop sending. That
// must not trigger the receive timeout.
func TestRequest_OversizedMessageReleasesResources(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		c := f.client(access.Peer{})
		for i := range 1000 {
			c.startPut(i)
			require.NoError(t, c.frame(frameData, 0, uint32(2*i+1), "\x00\x00\x30\x00\x00part"))
			require.Equal(t, "h", <-c.arrived)
			require.Equal(t, "r", <-c.arrived)
		}
		synctest.Sleep(2 * httpx.BodyTimeout)
		require.Zero(t, f.used(quota.Bytes))
		c.startPut(1000)
		require.NoError(t, c.frame(frameData, 1, 2001, grpcMessage(0)))
		require.Equal(t, "h", <-c.arrived, "expected a response")
	})
}

// A transaction holds its first results while it waits for memory, which similar transactions may never release.
func TestTxn_HistoricalReadsTimeOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newSmallFixture(t)
		f.fill(4, 50<<10)
		defer f.occupy(f.account(testCaller), quota.Bytes, 800<<10)()
		past := filledRange()
		past.Revision = 2
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		start := time.Now()
		_, err := f.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{opGet(past), opGet(past), opGet(past)}})
		require.Equal(t, codes.ResourceExhausted, status.Code(err))
		require.Equal(t, quota.WaitTimeout, time.Since(start))
	})
}
