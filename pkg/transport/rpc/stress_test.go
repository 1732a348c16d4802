package rpc

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
)

// Many callers, with texts of all sizes, of whom some leave early: each gets its own answer
// or the truth, and nothing is left in flight.
func TestManyCallers(t *testing.T) {
	const size, entries = 900, 3000
	memory := quota.NewBudget(quota.DefaultBudget, nil)
	s := &service{read: (&series{entries: entries, size: size}).read}
	server := NewServer(Services{Local: s, Any: s, Serves: s.Serves}, memory, zerolog.Nop())
	srv := httptest.NewServer(server)
	defer srv.Close()
	c := NewClient(ClientOptions{Dial: new(net.Dialer).DialContext, Address: strings.TrimPrefix(srv.URL, "http://"), Budget: memory})
	var wait sync.WaitGroup
	var answered atomic.Int32
	for i := range 500 {
		wait.Go(func() {
			rng := rand.New(rand.NewPCG(uint64(i), 7))
			for range 5 {
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				if rng.IntN(4) == 0 {
					time.AfterFunc(time.Duration(rng.IntN(int(20*time.Millisecond))), cancel)
				}
				err := callOnce(ctx, t, c, rng)
				cancel()
				if err == nil {
					answered.Add(1)
					continue
				}
				require.ErrorIs(t, err, context.Canceled)
				require.NotEqual(t, errors.Is(err, ErrLost), errors.Is(err, ErrNotSent))
			}
		})
	}
	wait.Wait()
	require.NotZero(t, answered.Load())
	require.Eventually(t, func() bool { return settled(c) && idle(server) }, 10*time.Second, time.Millisecond)
	c.Close()
	server.Close()
	require.Zero(t, memory.Used())
}

// callOnce makes one call.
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
	return put(ctx, c, "k", source[rng.IntN(len(source)-size):][:size])
}

// idle tells whether no job is left at the server.
func idle(s *Server) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for conn := range s.conns {
		conn.mu.Lock()
		left := len(conn.jobs) + conn.count + conn.held
		conn.mu.Unlock()
		if left != 0 {
			return false
		}
	}
	return true
}
