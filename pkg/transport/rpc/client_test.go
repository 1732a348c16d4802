package rpc

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/httpx"
)

func TestCall_RoundTripsMessages(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		entries := []*kv.Entry{{Key: "a", Value: "\x00\xff", Create: 1, Mod: 1 << 60, Version: 3}, {Key: "b", Mod: 4}}
		header := kv.Header{Node: "app1", Revision: 42, Seq: 1042}
		txn := &kv.Txn{
			Map: 1, ID: kv.ID{Key: "mine"}, If: []kv.Cond{kv.Absent("a")},
			Then: []kv.Op{{Kind: kv.OpPut, Key: "a", Value: "1", Prev: true}}, Else: []kv.Op{{Kind: kv.OpRange, Key: "a", End: "b", Limit: 3}},
		}
		done := &kv.TxnResult{Header: header, Ops: []kv.OpResult{{Entries: entries, More: true}}, Replicas: 2, Duplicate: true}
		f.service.txn = func(_ context.Context, got *kv.Txn) (*kv.TxnResult, error) {
			require.Equal(t, txn, got)
			return done, nil
		}
		res, err := f.Txn(t.Context(), txn)
		require.NoError(t, err)
		require.Equal(t, done, res)

		read := &kv.RangeRequest{Map: 1, Key: "a", End: "c", Limit: 2, Consistency: kv.Session, MinRevision: 41}
		f.service.read = func(_ context.Context, got *kv.RangeRequest) (*kv.RangeResult, error) {
			require.Equal(t, read, got)
			return &kv.RangeResult{Header: header, Entries: entries, More: true}, nil
		}
		found, err := f.Range(t.Context(), read)
		require.NoError(t, err)
		defer found.Close()
		require.Equal(t, kv.RangeResult{Header: header, Entries: entries, More: true},
			kv.RangeResult{Header: found.Header, Entries: found.Entries, More: found.More})
	})
}

func TestCall_RoundTripsErrors(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		rejected := error(&problem.Error{Code: problem.OutcomeUnknown, Detail: "perhaps", Key: "us1.x", RetryAfter: time.Second, Seq: 9})
		f.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) { return nil, rejected }
		f.service.read = func(context.Context, *kv.RangeRequest) (*kv.RangeResult, error) { return nil, rejected }
		f.service.watch = func(context.Context, *kv.WatchRequest) (kv.Watcher, error) { return nil, rejected }
		f.service.checkServing = func(context.Context, bool) error { return rejected }
		errs := func() []error {
			_, txn := f.Txn(t.Context(), &kv.Txn{})
			_, read := f.Range(t.Context(), &kv.RangeRequest{})
			_, watch := f.Watch(t.Context(), &kv.WatchRequest{})
			return []error{txn, read, watch, f.CheckServing(t.Context())}
		}
		for _, err := range errs() {
			require.Equal(t, rejected, err)
		}
		rejected = errors.New("plain")
		for _, err := range errs() {
			require.Equal(t, problem.OutcomeUnknown, problem.CodeOf(err), "a failed call may have executed")
			require.EqualError(t, err, "plain")
		}
	})
}

// This covers the sizes at which a message takes a different code path or fills a part exactly.
func TestCall_HandlesBoundarySizes(t *testing.T) {
	sizes := []int{0, 1, kv.MaxValue}
	for _, edge := range []int{maxInlineCall, maxPart, 2 * maxPart} {
		for n := edge - 300; n < edge+10; n += 7 {
			sizes = append(sizes, n)
		}
	}
	withFixture(t, func(t *testing.T, f *fixture) {
		f.service.read = func(_ context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
			return &kv.RangeResult{Entries: []*kv.Entry{{Value: pattern(r.Limit)}}}, nil
		}
		for _, n := range sizes {
			require.NoError(t, f.put(t.Context(), "k", pattern(n)), n)
			// Large conditions must work like large values.
			txn := putTxn("k", "v")
			txn.If = []kv.Cond{{Key: "k", Target: kv.TargetValue, Value: pattern(n)}}
			_, err := f.Txn(t.Context(), txn)
			require.NoError(t, err, n)

			res, err := f.Range(t.Context(), &kv.RangeRequest{Limit: n})
			require.NoError(t, err, n)
			entries, err := res.Next(t.Context())
			require.NoError(t, err, n)
			require.Equal(t, []*kv.Entry{{Value: pattern(n)}}, entries, n)
			entries, err = res.Next(t.Context())
			require.NoError(t, err, n)
			require.Empty(t, entries, n)
			res.Close()
		}
		require.True(t, f.settled())
	})
}

// A response that fills its last part exactly is terminated by an empty part.
func TestResponse_HandlesExactMultipleOfPartSize(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		extra := 0
		f.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			return &kv.TxnResult{Node: pattern(extra)}, nil
		}
		for _, parts := range []int{1, 2, 5} {
			for extra = parts*maxPart - 12; extra < parts*maxPart+2; extra++ {
				res, err := f.Txn(t.Context(), &kv.Txn{})
				require.NoError(t, err, extra)
				require.Equal(t, pattern(extra), res.Node)
			}
		}
	})
}

func TestTxn_EnforcesSizeLimit(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		txn := &kv.Txn{ID: kv.ID{Key: strings.Repeat("k", kv.MaxIDKey)}}
		for i := range 8 {
			txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint(i), Value: pattern(1<<20 - 100)})
		}
		require.NoError(t, txn.Check())
		res, err := f.Txn(t.Context(), txn)
		require.NoError(t, err)
		require.Equal(t, txn.Then[7].Value, res.Ops[7].Entries[0].Value)

		txn.Then = append(txn.Then, txn.Then...)
		_, err = f.Txn(t.Context(), txn)
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorContains(t, err, "limit 9437184")
		require.NoError(t, f.CheckServing(t.Context()), "the connection is still usable")
	})
}

// The caller decides whether a call may be forwarded to the primary.
func TestForward_SelectsService(t *testing.T) {
	namedService := func(name string) *fakeService {
		return &fakeService{txn: func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			return &kv.TxnResult{Node: name}, nil
		}}
	}
	server := NewServer(Services{
		Local: namedService("local"), Any: namedService("any"),
		CheckServing: func(_ context.Context, _ protocol.MapID, forward bool) error {
			if forward {
				return nil
			}
			return problem.Errorf(problem.NotPrimary, "no")
		},
	}, nil, zerolog.Nop())
	srv := httptest.NewServer(server)
	defer srv.Close()
	defer server.Close()
	for _, forward := range []bool{false, true} {
		c := NewClient(ClientOptions{Dial: new(net.Dialer).DialContext, Address: srv.Listener.Addr().String(), Forward: forward})
		res, err := c.Txn(t.Context(), &kv.Txn{})
		require.NoError(t, err)
		require.Equal(t, map[bool]string{false: "local", true: "any"}[forward], res.Node)
		require.Equal(t, forward, c.CheckServing(t.Context()) == nil)
		c.Close()
	}
}

// A process of the previous release may be on the way until the upgrade has been finalized.
func TestForward_AsksForStatusOnlyAtItsLevel(t *testing.T) {
	for level, wantsStatus := range map[protocol.FeatureLevel]bool{protocol.MinLevel: false, protocol.LevelApplications: true} {
		service := &fakeService{txn: func(_ context.Context, txn *kv.Txn) (*kv.TxnResult, error) {
			return &kv.TxnResult{Succeeded: txn.WantsStatus, Level: uint32(level)}, nil
		}}
		server := NewServer(Services{Any: service}, nil, zerolog.Nop())
		srv := httptest.NewServer(server)
		c := NewClient(ClientOptions{Dial: new(net.Dialer).DialContext, Address: srv.Listener.Addr().String(), Forward: true})

		for _, want := range []bool{false, wantsStatus} {
			res, err := c.Txn(t.Context(), &kv.Txn{WantsStatus: true})
			require.NoError(t, err)
			require.Equal(t, want, res.Succeeded)
		}
		c.Close()
		server.Close()
		srv.Close()
	}
}

// Responses are sent in completion order, not call order.
func TestResponse_ArrivesOutOfOrder(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		release := map[string]chan struct{}{}
		for i := range 50 {
			release[fmt.Sprint(i)] = make(chan struct{})
		}
		f.service.txn = func(_ context.Context, t *kv.Txn) (*kv.TxnResult, error) {
			<-release[t.Then[0].Key]
			return &kv.TxnResult{}, nil
		}
		responded := make(chan string)
		var wg sync.WaitGroup
		for key := range release {
			wg.Go(func() {
				require.NoError(t, f.put(t.Context(), key, ""))
				responded <- key
			})
			time.Sleep(extraConnDelay / 10) // overlapping calls trigger the second connection
		}
		for key, ready := range release {
			close(ready)
			require.Equal(t, key, <-responded)
		}
		wg.Wait()
		require.Equal(t, defaultConns, f.net.OpenConnections(), "the client stays within its connection limit")
	})
}

func TestClient_UsesOneConnectionForSequentialCalls(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		for range 5 {
			require.NoError(t, f.put(t.Context(), "k", "v"))
		}
		require.Equal(t, 1, f.net.OpenConnections())
	})
}

func TestServer_RejectsUnknownUpgrade(t *testing.T) {
	w := httptest.NewRecorder()
	NewServer(Services{}, nil, zerolog.Nop()).ServeHTTP(w, httptest.NewRequest(http.MethodGet, Path, nil))
	require.Equal(t, problem.UnsupportedVersion, httpx.ParseError(w.Code, w.Header(), w.Body.Bytes()).Code)
}

func TestCall_PropagatesCancellation(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		errC := f.service.blockTxns()
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(time.Second, cancel)
		err := f.put(ctx, "k", "v")
		require.ErrorIs(t, err, ErrLost)
		require.ErrorIs(t, err, context.Canceled)
		require.Equal(t, context.Canceled, <-errC)
		synctest.Wait()
		require.True(t, f.settled(), "the call number is released")
	})
}

func TestCall_PropagatesDeadline(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		errC := f.service.blockTxns()
		start := time.Now()
		// Delay the cancel frame.
		time.AfterFunc(500*time.Millisecond, func() { f.net.CutBoth("a", "b") })
		err := f.put(timeoutContext(t, time.Second), "k", "v")
		require.ErrorIs(t, err, ErrLost)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, context.DeadlineExceeded, <-errC)
		require.Equal(t, time.Second, time.Since(start))
		f.net.HealBoth("a", "b")
	})
}

func TestCall_HasNoImplicitDeadline(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.service.checkServing = func(ctx context.Context, _ bool) error {
			_, hasDeadline := ctx.Deadline()
			require.False(t, hasDeadline)
			return nil
		}
		require.NoError(t, f.CheckServing(t.Context()))
		err := f.CheckServing(timeoutContext(t, -time.Second))
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorIs(t, err, context.DeadlineExceeded)
	})
}

func TestCall_ClampsTimeout(t *testing.T) {
	for timeout, want := range map[time.Duration]time.Duration{
		-time.Second:         time.Microsecond,
		time.Millisecond * 7: time.Millisecond * 7,
		1 << 61:              maxTimeout,
	} {
		synctest.Test(t, func(t *testing.T) {
			var call clientCall
			call.encode(timeoutContext(t, timeout), &callSpec{method: methodCheckServing, appendBody: func(b []byte) []byte { return b }})
			header, err := parseCallHeader(call.frame[callHeaderOffset:])
			require.NoError(t, err)
			require.Equal(t, want, header.timeout)
		})
	}
}

// A call that is canceled before it is sent never executes, even if the peer resumes reading later.
func TestCall_CanceledBeforeSendIsNeverExecuted(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		var mu sync.Mutex
		calls := map[string]bool{}
		f.service.txn = func(_ context.Context, t *kv.Txn) (*kv.TxnResult, error) {
			mu.Lock()
			defer mu.Unlock()
			calls[t.Then[0].Key] = true
			return &kv.TxnResult{}, nil
		}
		f.connect(1)
		require.NoError(t, f.put(t.Context(), "first", ""))
		f.net.Freeze("b")
		large := make(chan error, 1)
		go func() { // larger than the socket buffers
			txn := putTxn("large", pattern(kv.MaxValue))
			txn.Then = append(txn.Then, txn.Then[0], txn.Then[0])
			_, err := f.Txn(timeoutContext(t, 2*time.Second), txn)
			large <- err
		}()
		for key, size := range map[string]int{"small": 10, "medium": 100 << 10} {
			go func() { _ = f.put(timeoutContext(t, 2*time.Second), key, pattern(size)) }()
		}
		time.Sleep(time.Second)
		queuedErr := f.put(timeoutContext(t, time.Second), "behind", "v")
		for _, err := range []error{queuedErr, <-large} {
			require.ErrorIs(t, err, ErrNotSent)
			require.ErrorIs(t, err, context.DeadlineExceeded)
		}
		synctest.Wait()
		f.net.Unfreeze("b")
		require.NoError(t, f.put(t.Context(), "last", ""))
		synctest.Wait()
		mu.Lock()
		defer mu.Unlock()
		require.NotContains(t, calls, "large")
		require.NotContains(t, calls, "behind")
		require.True(t, f.settled(), "the server has completed every call")
	})
}

func TestCall_ToleratesResponseAtDeadline(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			time.Sleep(time.Second)
			return &kv.TxnResult{}, nil
		}
		for range 20 {
			if err := f.put(timeoutContext(t, time.Second), "k", "v"); err != nil {
				require.ErrorIs(t, err, ErrLost)
			}
		}
		synctest.Wait()
		require.True(t, f.settled())
	})
}

// A response to an abandoned call is ignored.
func TestClient_DiscardsLateResponse(t *testing.T) {
	withRawServer(t, func(conn net.Conn, in *bufio.Reader) {
		number := readCallNumber(in)
		_, _, _ = frame.Read(in, nil) // the cancel frame
		_, _ = conn.Write(okFrame(frameLast, number, "too late"))
		_, _ = conn.Write(okFrame(frameLast, readCallNumber(in), ""))
		_, _ = io.Copy(io.Discard, in)
	}, func(t *testing.T, f *fixture) {
		f.connect(1)
		require.ErrorIs(t, f.CheckServing(timeoutContext(t, tick/4)), ErrLost) // before the first ping
		require.NoError(t, f.CheckServing(t.Context()))
	})
}

func TestClient_ReportsUnreachableServerAsNotSent(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.net.Cut("a", "b")
		start := time.Now()
		err := f.CheckServing(t.Context())
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, defaultDialTimeout, time.Since(start))
		require.ErrorIs(t, f.CheckServing(timeoutContext(t, time.Millisecond)), ErrNotSent)

		f.net.Crash("b") // before healing, because a dial is still pending
		f.net.Heal("a", "b")
		err = f.CheckServing(t.Context())
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorIs(t, err, syscall.ECONNREFUSED)
	})
}

func TestClient_ReportsFailedUpgradeAsNotSent(t *testing.T) {
	withHandler(t, func(*fixture) http.Handler { return http.NotFoundHandler() }, func(t *testing.T, f *fixture) {
		err := f.CheckServing(t.Context())
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorContains(t, err, "server returned status 404")
	})
}

func oppositeOutcome(err error) error {
	if err == ErrLost { //nolint:errorlint // one of the two, itself
		return ErrNotSent
	}
	return ErrLost
}

// At whatever stage the connection breaks, the error tells the caller whether the call may have executed.
func TestClient_ClassifiesConnectionLossAtEveryStage(t *testing.T) {
	for name, tc := range map[string]struct {
		server func(conn net.Conn, in *bufio.Reader)
		size   int
		err    error
	}{
		"after the call":                {func(_ net.Conn, in *bufio.Reader) { readCallNumber(in) }, 0, ErrLost},
		"in the middle of the call":     {func(_ net.Conn, in *bufio.Reader) { _, _ = in.Peek(5) }, 0, ErrLost},
		"in the middle of a large call": {func(_ net.Conn, in *bufio.Reader) { _, _ = io.CopyN(io.Discard, in, 1<<20) }, 7 << 20, ErrNotSent},
		"after the size": {func(conn net.Conn, in *bufio.Reader) {
			_, _ = conn.Write(longFrame(readCallNumber(in), 100))
		}, 0, ErrLost},
		"after a part": {func(conn net.Conn, in *bufio.Reader) {
			number := readCallNumber(in)
			_, _ = conn.Write(longFrame(number, 100))
			readCallNumber(in)
			_, _ = conn.Write(okFrame(framePart, number, "begun"))
		}, 0, ErrLost},
		"by a rejection": {func(conn net.Conn, in *bufio.Reader) {
			_, _ = conn.Write(reasonFrame(frameReject, readCallNumber(in), "no"))
		}, 0, ErrNotSent},
		"by a rejection of a large call": {func(conn net.Conn, in *bufio.Reader) {
			_, _ = conn.Write(reasonFrame(frameReject, readCallNumber(in), "no"))
			_, _ = io.Copy(io.Discard, in)
		}, 7 << 20, ErrNotSent},
		"by a bye frame": {func(conn net.Conn, in *bufio.Reader) {
			readCallNumber(in)
			_, _ = conn.Write(frame.Append(nil, frameBye, 0, []byte("enough")))
		}, 0, ErrLost},
	} {
		t.Run(name, func(t *testing.T) {
			withRawServer(t, tc.server, func(t *testing.T, f *fixture) {
				_, err := f.Txn(t.Context(), putTxn("k", pattern(tc.size)))
				require.ErrorIs(t, err, tc.err)
				require.NotErrorIs(t, err, oppositeOutcome(tc.err))
				synctest.Wait()
				require.True(t, f.settled())
			})
		})
	}
}

func TestClient_ReportsTruncatedResponseAsLost(t *testing.T) {
	response := okFrame(frameLast, 1, string(kv.AppendResult(nil, &kv.TxnResult{Node: "app1"})))
	for n := range response {
		withRawServer(t, func(conn net.Conn, in *bufio.Reader) {
			readCallNumber(in)
			_, _ = conn.Write(response[:n])
		}, func(t *testing.T, f *fixture) {
			_, err := f.Txn(t.Context(), &kv.Txn{})
			require.ErrorIs(t, err, ErrLost, "cut at %d", n)
		})
	}
}

// A truncated call is not executed, and its reserved memory is released.
func TestServer_NeverExecutesTruncatedCall(t *testing.T) {
	text := encodedTxn(putTxn("k", "value"))
	encoded := append(callFrame(1, methodTxn, text, 2), appendPart(nil, frameMore, 1, []byte(text[2:]))...)
	withFixture(t, func(t *testing.T, f *fixture) {
		calls := 0
		f.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) { calls++; return &kv.TxnResult{}, nil }
		for n := range encoded {
			p := f.dialRaw()
			p.write(encoded[:n])
			require.NoError(t, p.conn.Close())
		}
		synctest.Wait()
		require.Zero(t, f.serverLedger.Used(quota.Bytes))
		p := f.dialRaw()
		p.write(encoded)
		response, _ := p.read()
		require.Equal(t, frameLast, response)
		require.NoError(t, p.conn.Close())
		require.Equal(t, 1, calls)
	})
}

func TestCall_IsCanceledOnConnectionReset(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		errC := f.service.blockTxns()
		time.AfterFunc(time.Second, func() { f.net.Reset("a", "b") })
		require.ErrorIs(t, f.put(t.Context(), "k", "v"), ErrLost)
		require.Equal(t, context.Canceled, <-errC)
	})
}

func TestClient_Reconnects(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		for range 3 {
			require.NoError(t, f.CheckServing(t.Context()))
			f.net.Reset("a", "b")
			synctest.Wait()
		}
	})
}

// Many callers send messages of all sizes, and some cancel early. Each gets its own response or an accurate error, and
// nothing is left in flight.
func TestClient_SupportsManyConcurrentCallers(t *testing.T) {
	const size, entries = 900, 3000
	memory := newLedger()
	s := &fakeService{read: (&series{entries: entries, size: size}).read}
	server := NewServer(Services{Local: s, Any: s, CheckServing: s.CheckServing}, memory, zerolog.Nop())
	srv := httptest.NewServer(server)
	defer srv.Close()
	c := NewClient(ClientOptions{Dial: new(net.Dialer).DialContext, Address: strings.TrimPrefix(srv.URL, "http://"), Ledger: memory})
	var wg sync.WaitGroup
	var responded atomic.Int32
	for i := range 500 {
		wg.Go(func() {
			rng := rand.New(rand.NewPCG(uint64(i), 7))
			for range 5 {
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				if rng.IntN(4) == 0 {
					time.AfterFunc(time.Duration(rng.IntN(int(20*time.Millisecond))), cancel)
				}
				err := callOnce(ctx, t, c, rng)
				cancel()
				if err == nil {
					responded.Add(1)
					continue
				}
				require.ErrorIs(t, err, context.Canceled)
				require.NotEqual(t, errors.Is(err, ErrLost), errors.Is(err, ErrNotSent))
			}
		})
	}
	wg.Wait()
	require.NotZero(t, responded.Load())
	require.Eventually(t, func() bool { return settled(c) && idle(server) }, 10*time.Second, time.Millisecond)
	c.Close()
	server.Close()
	require.Zero(t, memory.Used(quota.Bytes))
}

// callOnce makes a call of random kind and size.
func callOnce(ctx context.Context, t *testing.T, c *Client, rng *rand.Rand) error {
	size := rng.IntN(2000)
	switch rng.IntN(200) {
	case 0:
		size = rng.IntN(kv.MaxValue)
	case 1, 2, 3, 4, 5:
		size = rng.IntN(150 << 10)
	case 6, 7:
		res, err := c.Range(ctx, &kv.RangeRequest{End: kv.NoEnd})
		if err == nil && rng.IntN(3) > 0 {
			_, err = drain(ctx, t, res, 900)
		}
		if err == nil {
			res.Close()
		}
		return err
	}
	return put(ctx, c, "k", patternData[rng.IntN(len(patternData)-size):][:size])
}

// idle reports whether the server has no calls in flight.
func idle(s *Server) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for conn := range s.conns {
		conn.mu.Lock()
		pending := len(conn.calls) + conn.callCount + conn.bytesInFlight
		conn.mu.Unlock()
		if pending != 0 {
			return false
		}
	}
	return true
}
