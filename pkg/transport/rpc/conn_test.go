package rpc

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/frame"
)

// requireTicks checks that about ticks keepalive ticks have elapsed since start.
func requireTicks(t *testing.T, ticks int, start time.Time) {
	t.Helper()
	elapsed := time.Since(start)
	require.GreaterOrEqual(t, elapsed, time.Duration(ticks)*tick-tick)
	require.LessOrEqual(t, elapsed, time.Duration(ticks)*tick+tick+100*time.Millisecond)
}

func TestKeepalive_DetectsUnresponsiveServer(t *testing.T) {
	withRawServer(t, func(_ net.Conn, in *bufio.Reader) { _, _ = io.Copy(io.Discard, in) }, func(t *testing.T, f *fixture) {
		start := time.Now()
		err := f.CheckServing(t.Context())
		require.ErrorIs(t, err, ErrLost)
		require.ErrorIs(t, err, errUnresponsive)
		requireTicks(t, unresponsiveTicks, start)
	})
}

func TestKeepalive_DetectsPoweredOffServer(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.service.blockTxns()
		time.AfterFunc(100*time.Millisecond, func() { f.net.PowerOff("b") })
		start := time.Now()
		require.ErrorIs(t, f.put(t.Context(), "k", "v"), errUnresponsive)
		requireTicks(t, unresponsiveTicks, start)
	})
}

// A slow call does not fail as long as the server responds to pings.
func TestKeepalive_ToleratesSlowCall(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.service.checkServing = func(context.Context, bool) error { time.Sleep(time.Minute); return nil }
		require.NoError(t, f.CheckServing(t.Context()))
	})
}

func TestKeepalive_DetectsUnresponsiveClient(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		errC := f.service.blockTxns()
		text := encodedTxn(putTxn("k", "v"))
		f.dialRaw().write(callFrame(1, methodTxn, text, len(text)))
		start := time.Now()
		require.ErrorIs(t, <-errC, context.Canceled)
		requireTicks(t, unresponsiveTicks, start)
	})
}

// A client that writes but never reads is disconnected.
func TestKeepalive_DetectsStuckClient(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			return &kv.TxnResult{Node: pattern(maxPart - 1000)}, nil
		}
		p, text := f.dialRaw(), encodedTxn(&kv.Txn{})
		for i := range uint64(100) {
			p.write(callFrame(i, methodTxn, text, len(text)))
		}
		start := time.Now()
		for {
			time.Sleep(50 * time.Millisecond)
			if _, err := p.conn.Write(frame.Append(nil, framePong, 0, nil)); err != nil {
				break
			}
		}
		requireTicks(t, stuckTicks, start)
	})
}

func TestKeepalive_SkipsIdleConnection(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		require.NoError(t, f.CheckServing(t.Context()))
		framesBefore := f.slots[0].conn.framesRead.Load()
		time.Sleep(time.Minute)
		require.Equal(t, framesBefore, f.slots[0].conn.framesRead.Load())
		require.NoError(t, f.CheckServing(t.Context()))
		require.Equal(t, 1, f.net.OpenConnections(), "the idle connection stays open")
	})
}

// On a slow link, small calls overtake a large one.
func TestConn_InterleavesSmallCallsWithLarge(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.connect(1)
		require.NoError(t, f.CheckServing(t.Context()))
		f.net.SetLink("a", "b", memnet.Link{Rate: 1 << 20})
		large := f.putAsync("k", pattern(kv.MaxValue))
		time.Sleep(100 * time.Millisecond)
		start := time.Now()
		require.NoError(t, f.CheckServing(t.Context()))
		require.Less(t, time.Since(start), 700*time.Millisecond, "the small call must not wait for 1 MiB, which takes a second")
		require.NoError(t, <-large)
		require.GreaterOrEqual(t, time.Since(start), 800*time.Millisecond)
	})
}

func TestConn_BlocksAtCallLimit(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		release := make(chan struct{})
		f.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			<-release
			return &kv.TxnResult{}, nil
		}
		f.connect(1)
		var wg sync.WaitGroup
		for range MaxInFlight {
			wg.Go(func() { require.NoError(t, f.put(t.Context(), "k", "v")) })
		}
		synctest.Wait()
		err := f.put(timeoutContext(t, time.Second), "k", "v")
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorContains(t, err, "8192 requests are in flight")
		queued := f.putAsync("k", "v")
		synctest.Wait()
		close(release)
		wg.Wait()
		require.NoError(t, <-queued)
		require.True(t, f.settled())
	})
}

func TestConn_BlocksAtByteLimit(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.connect(1)
		require.NoError(t, f.CheckServing(t.Context()))
		conn := f.slots[0].conn
		addInFlight := func(bytes int) {
			conn.mu.Lock()
			defer conn.mu.Unlock()
			conn.bytesInFlight += bytes
			conn.wakeWaiters()
		}
		addInFlight(MaxBytesInFlight)
		require.ErrorIs(t, f.put(timeoutContext(t, time.Second), "k", "v"), ErrNotSent)
		pending := f.putAsync("k", "v")
		synctest.Wait()
		require.Empty(t, pending)
		addInFlight(-MaxBytesInFlight)
		require.NoError(t, <-pending)
	})
}

// When the server's memory quota is exhausted, large calls are rejected unread while small ones succeed.
func TestServer_RejectsLargeCallsWithoutMemory(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		other := f.reserve(f.serverLedger, largeBytes)
		err := f.put(t.Context(), "k", pattern(kv.MaxValue))
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorIs(t, err, ErrNoMemory)
		require.ErrorContains(t, err, "bytes of memory in use")
		require.NoError(t, f.put(t.Context(), "k", "v"))
		other.Release()
		require.NoError(t, f.put(t.Context(), "k", pattern(kv.MaxValue)))
	})
}

// callFrames returns the initial frames of n calls that each announce size bytes.
func callFrames(n, size int) (frames []byte) {
	for i := range n {
		frames = append(frames, callFrame(uint64(i+1), methodTxn, pattern(size), 0)...)
	}
	return frames
}

func TestServer_DisconnectsOnProtocolViolation(t *testing.T) {
	more := func(text string) []byte { return appendPart(nil, frameMore, 1, []byte(text)) }
	garbled := callFrames(1, 3)
	garbled[callHeaderOffset+1] = 0xff
	for name, tc := range map[string]struct {
		frames   []byte
		wantText string
	}{
		"in flight":      {callFrames(MaxInFlight+1, 1), "too many requests in flight"},
		"number":         {append(callFrames(1, 3), callFrames(1, 3)...), "duplicate call number"},
		"type":           {frame.Append(nil, 99, 0, make([]byte, 8)), "frame of type 99 from a client"},
		"response frame": {appendPart(nil, framePart, 1, nil), "from a client"},
		"no number":      {frame.Append(nil, frameCancel, 0, []byte("seven b")), "malformed frame"},
		"no head":        {frame.Append(nil, frameCall, 0, make([]byte, 11)), "malformed frame"},
		"head":           {garbled, "malformed frame"},
		"long frame":     {frame.AppendHeader(nil, frameCall, 0, maxPayload+1), "exceeds the size limit"},
		"excess body":    {append(callFrames(1, 3), more("abcd")...), "exceeds its announced length"},
		"empty part":     {append(callFrames(1, 3), more("")...), "exceeds its announced length"},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				p := f.dialRaw()
				p.write(tc.frames)
				got, payload := p.read()
				require.Equal(t, frameBye, got)
				require.Contains(t, string(payload), tc.wantText)
				_, err := io.Copy(io.Discard, p.in)
				require.NoError(t, err, "the server closes the connection")
				require.NoError(t, p.conn.Close())
			})
		})
	}
}

// A repeated last part must neither restart the call nor release its memory twice.
func TestServer_IgnoresRepeatedLastPart(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		started, unblock := 0, make(chan struct{})
		f.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			started++
			<-unblock
			return &kv.TxnResult{}, nil
		}
		text := encodedTxn(putTxn("k", pattern(1000)))
		last := appendPart(nil, frameMore, 1, []byte(text[10:]))
		p := f.dialRaw()
		p.write(callFrame(1, methodTxn, text, 10))
		p.write(last)
		synctest.Wait()
		p.write(last)
		synctest.Wait()
		close(unblock)
		got, _ := p.read()
		require.Equal(t, frameLast, got)
		synctest.Wait()
		require.Equal(t, 1, started)
		require.Zero(t, f.serverLedger.Used(quota.Bytes))
		require.NoError(t, p.conn.Close())
	})
}

// Announced bytes are charged but not allocated, and are limited per connection.
func TestServer_LimitsAnnouncedBytes(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		p := f.dialRaw()
		before := heapInUse()
		p.write(callFrames(MaxBytesInFlight/MaxCall, MaxCall))
		synctest.Wait()
		require.EqualValues(t, MaxBytesInFlight/MaxCall*(MaxCall+smallResponse), f.serverLedger.Used(quota.Bytes))
		require.Less(t, heapInUse()-before, int64(1<<20))
		p.write(callFrame(99, methodTxn, pattern(MaxCall), 0))
		got, payload := p.read()
		require.Equal(t, frameBye, got)
		require.Contains(t, string(payload), "too many bytes in flight")
		require.NoError(t, f.put(t.Context(), "k", "v"), "other connections are unaffected")
		require.NoError(t, p.conn.Close())
	})
}

// If a client responds to pings but never completes its calls, their memory is reclaimed.
func TestServer_TimesOutIncompleteCalls(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		p := f.dialRaw()
		const sent = maxPart / 2
		for i := range uint64(3) {
			p.write(callFrame(i, methodTxn, pattern(kv.MaxValue), 0))
			p.write(appendPart(nil, frameMore, i, []byte(pattern(sent))))
		}
		synctest.Wait()
		require.EqualValues(t, 3*(kv.MaxValue+smallResponse), f.serverLedger.Used(quota.Bytes))
		start := time.Now()
		for rejected := 0; rejected < 3; {
			switch got, payload := p.read(); got {
			case framePing:
				p.write(frame.Append(nil, framePong, 0, nil))
			case frameReject:
				require.Contains(t, string(payload), "timed out waiting for the call body")
				rejected++
			}
		}
		require.Less(t, time.Since(start), 30*time.Second)
		require.Zero(t, f.serverLedger.Used(quota.Bytes))
		p.write(appendPart(nil, frameMore, 1, []byte("late"))) // ignored
		text := encodedTxn(putTxn("k", "v"))
		p.write(callFrame(9, methodTxn, text, len(text)))
		got, _ := p.read()
		require.Equal(t, frameLast, got, "the connection is still usable")
		require.NoError(t, p.conn.Close())
	})
}

func TestServer_RejectsMalformedCall(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		p := f.dialRaw()
		for i, m := range []Method{methodRange, methodTxn, methodWatch, 99} {
			p.write(callFrame(uint64(i), m, "\xff", 1))
			got, payload := p.read()
			require.Equal(t, frameLast, got)
			require.Contains(t, string(payload), "do all processes run the same release?")
		}
		require.NoError(t, p.conn.Close())
	})
}

func TestClient_DisconnectsOnProtocolViolation(t *testing.T) {
	for name, tc := range map[string]struct {
		frames   []byte
		wantText string
	}{
		"unsolicited part":    {appendPart(nil, frameLast, 7, []byte("x")), "unsolicited response"},
		"not fetched":         {append(longFrame(1, maxPart), okFrame(frameLast, 1, "1")...), "unsolicited response"},
		"unsolicited abort":   {reasonFrame(frameAbort, 7, ""), "not in flight"},
		"type":                {appendPart(nil, 99, 1, nil), "frame of type 99 from a server"},
		"call":                {callFrames(1, 1), "from a server"},
		"size twice":          {append(longFrame(1, 9), longFrame(1, 9)...), "unsolicited response"},
		"no size":             {longFrame(1, 0), "invalid response size"},
		"large size":          {longFrame(1, MaxResponse+1), "invalid response size"},
		"size length":         {appendPart(nil, frameLong, 1, []byte("abc")), "malformed frame"},
		"part without a size": {okFrame(framePart, 1, "x"), "does not match its announced size"},
		"too short":           {okFrame(frameLast, 1, "1234567"), "does not match its announced size"},
		"too long":            {okFrame(framePart, 1, "123456789"), "does not match its announced size"},
		"long frame":          {frame.AppendHeader(nil, framePart, 0, maxPayload+1), "exceeds the size limit"},
	} {
		t.Run(name, func(t *testing.T) {
			byeReason := make(chan string, 1)
			withRawServer(t, func(conn net.Conn, in *bufio.Reader) {
				readCallNumber(in)
				if strings.HasPrefix(name, "too ") { // wait for the fetch of the long response
					_, _ = conn.Write(longFrame(1, 9))
					readCallNumber(in)
				}
				_, _ = conn.Write(tc.frames)
				for h, payload, err := frame.Read(in, nil); err == nil; h, payload, err = frame.Read(in, nil) {
					if h.Type == frameBye {
						byeReason <- string(payload)
					}
				}
			}, func(t *testing.T, f *fixture) {
				if name == "not fetched" { // withhold memory until the part has arrived
					all := f.reserve(f.clientLedger, fixtureBytes)
					time.AfterFunc(time.Millisecond, all.Release)
				}
				_, err := f.Txn(t.Context(), &kv.Txn{})
				require.ErrorIs(t, err, ErrLost)
				require.ErrorContains(t, err, tc.wantText)
				time.Sleep(time.Second) // let the server read the reason before the client closes
			})
			require.Contains(t, <-byeReason, tc.wantText)
		})
	}
}

// A complete but undecodable response counts as lost, because the call was executed.
func TestClient_ReportsMalformedResponseAsLost(t *testing.T) {
	for name, response := range map[string]string{
		"empty":      "",
		"first byte": "\x07",
		"text":       "\x00\xff",
		"error":      "\x01\xff",
		"more":       "\x00" + strings.Repeat("\x00", 99),
	} {
		t.Run(name, func(t *testing.T) {
			withRawServer(t, func(conn net.Conn, in *bufio.Reader) {
				_, _ = conn.Write(appendPart(nil, frameLast, readCallNumber(in), []byte(response)))
				_, _ = io.Copy(io.Discard, in)
			}, func(t *testing.T, f *fixture) {
				_, txn := f.Txn(t.Context(), &kv.Txn{})
				require.ErrorIs(t, txn, ErrLost)
				require.ErrorContains(t, txn, fmt.Sprintf("from %s: malformed response", address))
			})
		})
	}
}

// For any client input, the server eventually closes the connection and releases its memory.
func FuzzServer(f *testing.F) {
	text := encodedTxn(putTxn("k", "value"))
	encoded := callFrame(1, methodTxn, text, len(text))
	f.Add(append(bytes.Clone(encoded), appendPart(nil, frameCancel, 1, nil)...))
	f.Add(append(bytes.Clone(encoded), appendPart(nil, frameFetch, 1, nil)...))
	f.Add(append(callFrame(1, methodTxn, text, 2), appendPart(nil, frameMore, 1, []byte(text[2:]))...))
	f.Add(append(callFrame(1, methodTxn, text, 2), appendPart(nil, frameCancel, 1, nil)...))
	f.Add(appendPart(frame.Append(nil, framePing, 0, nil), frameVoid, 1, nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		withFixture(t, func(t *testing.T, s *fixture) {
			s.serveFeed()
			p := s.dialRaw()
			_, _ = p.conn.Write(b) // the server may have disconnected
			_ = p.conn.(interface{ CloseWrite() error }).CloseWrite()
			_, _ = io.Copy(io.Discard, p.in)
			_ = p.conn.Close()
		})
	})
}

// For any server output, a call ends with a response, ErrLost or ErrNotSent.
func FuzzClient(f *testing.F) {
	f.Add(okFrame(frameLast, 1, string(kv.AppendText(nil, string(kv.AppendResult(nil, &kv.TxnResult{Replicas: 2}))))))
	f.Add(append(append(longFrame(1, 7), okFrame(framePart, 1, "\x03\x00")...), appendPart(nil, frameLast, 1, []byte("\x05\x01\x01"))...))
	f.Add(append(longFrame(1, 9), reasonFrame(frameAbort, 1, "no")...))
	f.Add(reasonFrame(frameReject, 1, "no"))
	f.Add(frame.Append(frame.Append(nil, frameGoAway, 0, nil), frameBye, 0, []byte("enough")))
	f.Fuzz(func(t *testing.T, b []byte) {
		withRawServer(t, func(conn net.Conn, in *bufio.Reader) {
			readCallNumber(in)
			_, _ = conn.Write(b)
		}, func(t *testing.T, s *fixture) {
			_, err := s.Txn(t.Context(), &kv.Txn{})
			requireOutcome(t, err)
			res, err := s.rangeAll()
			for entries := []*kv.Entry{nil}; err == nil && len(entries) > 0; {
				entries, err = res.Next(t.Context())
			}
			requireOutcome(t, err)
			if res != nil {
				res.Close()
			}
			w, err := s.Watch(t.Context(), &kv.WatchRequest{})
			for polls := 0; err == nil && polls < 100; polls++ { // every new connection gets b, which may be a valid response
				_, err = w.Next(t.Context(), time.Minute)
			}
			requireOutcome(t, err)
			if w != nil {
				w.Close()
			}
		})
	})
}

func requireOutcome(t *testing.T, err error) {
	t.Helper()
	if _, rejected := errors.AsType[*problem.Error](err); err != nil && !rejected {
		require.NotEqual(t, errors.Is(err, ErrLost), errors.Is(err, ErrNotSent), "%v", err)
	}
}

// A write is sent into a partition, which heals after the client has closed the connection.
func TestAbandonedConn_DiscardsUnsentCalls(t *testing.T) {
	for name, closeAfter := range map[string]time.Duration{"unresponsive": time.Minute, "client closed": tick / 4} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				received := f.service.blockTxns()
				require.NoError(t, f.CheckServing(t.Context()))

				f.net.CutBoth("a", "b")
				result := f.putAsync("k", "late")
				time.Sleep(closeAfter)
				f.Close()
				require.ErrorIs(t, <-result, ErrLost)

				f.net.HealAll()
				time.Sleep(time.Minute)
				require.Empty(t, received)
			})
		})
	}
}

func TestIdleConn_ClosesWithoutReset(t *testing.T) {
	readErr := errors.New("still open")
	serve := func(conn net.Conn, in *bufio.Reader) {
		_, _ = conn.Write(okFrame(frameLast, readCallNumber(in), ""))
		_, readErr = io.Copy(io.Discard, in)
	}

	withRawServer(t, serve, func(t *testing.T, f *fixture) {
		require.NoError(t, f.CheckServing(t.Context()))
		f.Close()
		synctest.Wait()
		require.NoError(t, readErr)
	})
}
