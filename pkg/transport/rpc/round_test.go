package rpc

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/web"
)

func TestCallsAndAnswersArriveAsTheyWere(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		entries := []*kv.Entry{{Key: "a", Value: "\x00\xff", Create: 1, Mod: 1 << 60, Version: 3}, {Key: "b", Mod: 4}}
		header := kv.Header{Node: "app1", Revision: 42, Seq: 1042}
		txn := &kv.Txn{
			Map: 1, ID: kv.ID{Key: "mine"}, If: []kv.Cond{kv.Absent("a")},
			Then: []kv.Op{{Kind: kv.OpPut, Key: "a", Value: "1", Prev: true}}, Else: []kv.Op{{Kind: kv.OpRange, Key: "a", End: "b", Limit: 3}},
		}
		done := &kv.TxnResult{Header: header, Outcome: kv.Outcome{Ops: []kv.OpResult{{Entries: entries, More: true}}}, Copies: 2, Repeated: true}
		s.service.txn = func(_ context.Context, got *kv.Txn) (*kv.TxnResult, error) {
			require.Equal(t, txn, got)
			return done, nil
		}
		res, err := s.Txn(t.Context(), txn)
		require.NoError(t, err)
		require.Equal(t, done, res)

		read := &kv.RangeRequest{Map: 1, Key: "a", End: "c", Limit: 2, Level: kv.Session, Least: 41}
		s.service.read = func(_ context.Context, got *kv.RangeRequest) (*kv.RangeResult, error) {
			require.Equal(t, read, got)
			return &kv.RangeResult{Header: header, Entries: entries, More: true}, nil
		}
		found, err := s.Range(t.Context(), read)
		require.NoError(t, err)
		require.Equal(t, kv.RangeResult{Header: header, Entries: entries, More: true}, kv.RangeResult{Header: found.Header, Entries: found.Entries, More: found.More})
	})
}

func TestErrorsArriveAsTheyWere(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		refused := error(&problem.Error{Code: problem.OutcomeUnknown, Detail: "perhaps", Key: "us1.x", RetryAfter: time.Second, Seq: 9})
		s.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) { return nil, refused }
		s.service.read = func(context.Context, *kv.RangeRequest) (*kv.RangeResult, error) { return nil, refused }
		s.service.watch = func(context.Context, *kv.WatchRequest) (kv.Watcher, error) { return nil, refused }
		s.service.serves = func(context.Context, bool) error { return refused }
		errs := func() []error {
			_, txn := s.Txn(t.Context(), &kv.Txn{})
			_, read := s.Range(t.Context(), &kv.RangeRequest{})
			_, watch := s.Watch(t.Context(), &kv.WatchRequest{})
			return []error{txn, read, watch, s.Serves(t.Context())}
		}
		for _, err := range errs() {
			require.Equal(t, refused, err)
		}
		refused = errors.New("plain")
		for _, err := range errs() {
			require.Equal(t, problem.OutcomeUnknown, problem.CodeOf(err), "a call that failed may have been carried out")
			require.EqualError(t, err, "plain")
		}
	})
}

// Sizes at which a text goes another way, or fills a part to the last byte.
func TestTextsOfAllSizes(t *testing.T) {
	sizes := []int{0, 1, kv.MaxValue}
	for _, edge := range []int{maxInline, maxPart, 2 * maxPart} {
		for n := edge - 300; n < edge+10; n += 7 {
			sizes = append(sizes, n)
		}
	}
	play(t, func(t *testing.T, s *scene) {
		s.service.read = func(_ context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
			return &kv.RangeResult{Entries: []*kv.Entry{{Value: pattern(r.Limit)}}}, nil
		}
		for _, n := range sizes {
			require.NoError(t, s.put(t.Context(), "k", pattern(n)), n)
			// A condition travels as well as a value does.
			txn := writing("k", "v")
			txn.If = []kv.Cond{{Key: "k", Target: kv.TargetValue, Value: pattern(n)}}
			_, err := s.Txn(t.Context(), txn)
			require.NoError(t, err, n)

			res, err := s.Range(t.Context(), &kv.RangeRequest{Limit: n})
			require.NoError(t, err, n)
			entries, err := res.Next(t.Context())
			require.NoError(t, err, n)
			require.Equal(t, []*kv.Entry{{Value: pattern(n)}}, entries, n)
			entries, err = res.Next(t.Context())
			require.NoError(t, err, n)
			require.Empty(t, entries, n)
			res.Close()
		}
		require.True(t, s.settled())
	})
}

// An answer that is a whole number of parts is followed by an empty one.
func TestAnswersThatFillTheirParts(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		extra := 0
		s.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			return &kv.TxnResult{Header: kv.Header{Node: pattern(extra)}}, nil
		}
		for _, parts := range []int{1, 2, 5} {
			for extra = parts*maxPart - 12; extra < parts*maxPart+2; extra++ {
				res, err := s.Txn(t.Context(), &kv.Txn{})
				require.NoError(t, err, extra)
				require.Equal(t, pattern(extra), res.Node)
			}
		}
	})
}

func TestLargestTransaction(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		txn := &kv.Txn{ID: kv.ID{Key: strings.Repeat("k", kv.MaxIDKey)}}
		for i := range 8 {
			txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint(i), Value: pattern(1<<20 - 100)})
		}
		require.NoError(t, txn.Check())
		res, err := s.Txn(t.Context(), txn)
		require.NoError(t, err)
		require.Equal(t, txn.Then[7].Value, res.Ops[7].Entries[0].Value)

		txn.Then = append(txn.Then, txn.Then...)
		_, err = s.Txn(t.Context(), txn)
		require.ErrorIs(t, err, ErrNotSent)
		require.ErrorContains(t, err, "at most 9437184 can be sent")
		require.NoError(t, s.Serves(t.Context()), "the connection goes on")
	})
}

// Who asks says whether a call may go on to the primary.
func TestForward(t *testing.T) {
	said := func(name string) *service {
		return &service{txn: func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			return &kv.TxnResult{Header: kv.Header{Node: name}}, nil
		}}
	}
	server := NewServer(Services{Local: said("local"), Any: said("any"), Serves: func(_ context.Context, _ protocol.MapID, forward bool) error {
		if forward {
			return nil
		}
		return problem.Errorf(problem.NotPrimary, "no")
	}}, nil, zerolog.Nop())
	srv := httptest.NewServer(server)
	defer srv.Close()
	defer server.Close()
	for _, forward := range []bool{false, true} {
		c := NewClient(ClientOptions{Dial: new(net.Dialer).DialContext, Address: srv.Listener.Addr().String(), Forward: forward})
		res, err := c.Txn(t.Context(), &kv.Txn{})
		require.NoError(t, err)
		require.Equal(t, map[bool]string{false: "local", true: "any"}[forward], res.Node)
		require.Equal(t, forward, c.Serves(t.Context()) == nil)
		c.Close()
	}
}

// Answers come as they are ready, not in the order of the calls.
func TestAnswersInAnyOrder(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		release := map[string]chan struct{}{}
		for i := range 50 {
			release[fmt.Sprint(i)] = make(chan struct{})
		}
		s.service.txn = func(_ context.Context, t *kv.Txn) (*kv.TxnResult, error) {
			<-release[t.Then[0].Key]
			return &kv.TxnResult{}, nil
		}
		answered := make(chan string)
		var wait sync.WaitGroup
		for key := range release {
			wait.Go(func() {
				require.NoError(t, s.put(t.Context(), key, ""))
				answered <- key
			})
			time.Sleep(moreAfter / 10) // later calls while one is in flight have the other connection made
		}
		for key, ready := range release {
			close(ready)
			require.Equal(t, key, <-answered)
		}
		wait.Wait()
		require.Equal(t, defaultConns, s.net.Open(), "all on the connections that the client may have")
	})
}

func TestLoneCallerUsesOneConnection(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		for range 5 {
			require.NoError(t, s.put(t.Context(), "k", "v"))
		}
		require.Equal(t, 1, s.net.Open())
	})
}

func TestUpgradeToSomethingElseIsRefused(t *testing.T) {
	w := httptest.NewRecorder()
	NewServer(Services{}, nil, zerolog.Nop()).ServeHTTP(w, httptest.NewRequest(http.MethodGet, Path, nil))
	require.Equal(t, problem.UnsupportedVersion, web.ParseError(w.Code, w.Header(), w.Body.Bytes()).Code)
}
