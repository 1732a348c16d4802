package reroute

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/rpc"
)

// playRPC is play with real connections to the nodes a and b. Their reads have so many
// entries.
func playRPC(t *testing.T, entries int, fn func(t *testing.T, s *scene, net *memnet.Net)) {
	t.Helper()
	var end []func()
	var net *memnet.Net
	play(t, func(s *scene, o *Options) {
		net = memnet.New(1)
		o.Connect, o.Dial = nil, net.Host("client").Dial
		for _, name := range []string{"a", "b"} {
			end = append(end, serve(s.t, net, name, &paging{s.nodes[name], entries}))
		}
	}, func(t *testing.T, s *scene) {
		defer net.Close()
		defer func() {
			s.names("")
			for _, fn := range end {
				fn()
			}
		}()
		fn(t, s, net)
	})
}

// serve has a host answer calls until the end.
func serve(t *testing.T, net *memnet.Net, host string, n *paging) (end func()) {
	ln, err := net.Host(host).Listen(t.Context(), host+":80")
	require.NoError(t, err)
	calls := rpc.NewServer(rpc.Services{Local: n, Serves: func(ctx context.Context, _ protocol.MapID, _ bool) error { return n.Serves(ctx) }}, nil, zerolog.Nop())
	srv := &http.Server{Handler: calls, ReadHeaderTimeout: time.Second}
	var wait sync.WaitGroup
	wait.Go(func() { _ = srv.Serve(ln) })
	return func() {
		calls.Close()
		_ = srv.Close()
		wait.Wait()
	}
}

// moves makes a node the primary of the next epoch, at its real address.
func (s *scene) moves(name string) {
	s.change(func() { s.target = Target{Name: name, Address: name + ":80", Epoch: s.target.Epoch + 1} })
}

// paging is a node that answers reads with many entries.
type paging struct {
	*node
	entries int
}

// Range implements [kv.Service].
func (p *paging) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	res, err := p.node.Range(ctx, r)
	if err != nil {
		return nil, err
	}
	for i := range p.entries {
		if key := fmt.Sprintf("%05d", i); key >= r.Key {
			if res.More = len(res.Entries) == 50; res.More {
				break
			}
			res.Entries = append(res.Entries, &kv.Entry{Key: key, Value: string(make([]byte, 1000)), Version: 1})
		}
	}
	return res, nil
}

// A long answer is whole, although the hold ends and the primary is replaced while it is read.
func TestALongAnswerIsNotCut(t *testing.T) {
	const entries = 3000
	playRPC(t, entries, func(t *testing.T, s *scene, _ *memnet.Net) {
		s.moves("a")
		long, err := s.Range(t.Context(), &kv.RangeRequest{End: kv.NoEnd})
		require.NoError(t, err)
		defer long.Close()
		time.Sleep(s.Hold() + time.Second)
		s.moves("b")
		synctest.Wait()
		began := time.Now()
		node, err := s.put("v")
		require.NoError(t, err)
		require.Equal(t, "b", node)
		require.Less(t, time.Since(began), 10*ms)
		require.Equal(t, "a", long.Node)
		got := 0
		for {
			page, err := long.Next(t.Context())
			require.NoError(t, err)
			if len(page) == 0 {
				break
			}
			got += len(page)
		}
		require.Equal(t, entries, got)
	})
}

// A write whose connection breaks is sent again on another one, and carried out once.
func TestAWriteWhoseConnectionBreaks(t *testing.T) {
	playRPC(t, 0, func(t *testing.T, s *scene, net *memnet.Net) {
		s.does("a", inTurn(func(ctx context.Context, apply func() error) error {
			err := apply()
			net.Reset("client", "a")
			<-ctx.Done()
			return err
		}, answers))
		s.moves("a")
		_, err := s.put("v")
		require.NoError(t, err)
		ids := s.asked("a")
		require.Len(t, ids, 2)
		require.Equal(t, ids[0], ids[1])
		require.Equal(t, 1, s.ledger.count("v"))
	})
}

// A primary that loses its power is given up as soon as another one is named.
func TestAPrimaryThatLosesItsPower(t *testing.T) {
	playRPC(t, 0, func(t *testing.T, s *scene, net *memnet.Net) {
		s.does("a", hangs)
		s.moves("a")
		time.AfterFunc(time.Second, func() { net.PowerOff("a") })
		time.AfterFunc(2*time.Second, func() { s.moves("b") })
		began := time.Now()
		node, err := s.put("v")
		require.NoError(t, err)
		require.Equal(t, "b", node)
		require.InDelta(t, 2*time.Second, time.Since(began), float64(10*ms))
	})
}
