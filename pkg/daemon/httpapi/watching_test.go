package httpapi

import (
	"context"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon/httpd"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/web"
)

// watchScene is the API on a network in memory, in a bubble.
type watchScene struct {
	*scene
	host *memnet.Host
}

func inWatch(t *testing.T, pairs []string, test func(t *testing.T, s *watchScene)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		s := newScene(t, pairs...)
		net := memnet.New(1)
		ln, err := net.Host("m1").Listen(t.Context(), "m1:1")
		require.NoError(t, err)
		ctx, stop := context.WithCancel(t.Context())
		var serving sync.WaitGroup
		serving.Go(func() {
			if err := httpd.Serve(ctx, ln, httpd.Options{Handler: s.api, Names: []string{"m1"}, Log: zerolog.Nop(), Grace: time.Second}); err != nil {
				t.Error(err)
			}
		})
		defer net.Close()
		defer serving.Wait()
		defer stop()
		test(t, &watchScene{s, net.Host("reader")})
		synctest.Wait()
		require.Zero(t, s.api.Watches(), "every watch is closed")
	})
}

// reading is an open watch as its reader sees it.
type reading struct {
	*web.EventReader
	t      *testing.T
	answer *http.Response
	close  func()
}

// open begins to watch, and reads the first block, which is for browsers.
func (s *watchScene) open(query string, headers ...string) *reading {
	s.t.Helper()
	transport := &http.Transport{DialContext: s.host.Dial, DisableKeepAlives: true}
	r, err := http.NewRequestWithContext(s.t.Context(), http.MethodGet, "http://m1:1/v1/watch"+query, http.NoBody)
	require.NoError(s.t, err)
	for _, line := range headers {
		name, value, _ := strings.Cut(line, ": ")
		r.Header.Add(name, value)
	}
	answer, err := transport.RoundTrip(r)
	require.NoError(s.t, err)
	require.Equal(s.t, http.StatusOK, answer.StatusCode)
	out := &reading{web.NewEventReader(answer.Body, 64<<20), s.t, answer, func() {
		_ = answer.Body.Close()
		transport.CloseIdleConnections()
	}}
	first, err := out.Next()
	require.NoError(s.t, err)
	require.Equal(s.t, "retry: 100\n\n", string(first.Raw))
	return out
}

// event returns the next block as "id name data", without empty parts.
func (r *reading) event() string {
	r.t.Helper()
	e, err := r.Next()
	require.NoError(r.t, err)
	if strings.HasPrefix(string(e.Raw), ":") {
		return strings.TrimSpace(string(e.Raw))
	}
	return strings.TrimSpace(e.ID + " " + e.Name + " " + string(e.Data))
}

// script is a source of events that are known in advance.
type script struct {
	kv.Service
	steps []step
}

// step is what the source returns after a while.
type step struct {
	after time.Duration
	event kv.Event
	err   error
}

// Watch implements [kv.Service].
func (s *script) Watch(context.Context, *kv.WatchRequest) (kv.Watcher, error) { return s, nil }

// Next implements [kv.Watcher].
func (s *script) Next(ctx context.Context, quiet time.Duration) (kv.Event, error) {
	next := step{after: time.Hour}
	if len(s.steps) > 0 {
		next = s.steps[0]
	}
	select {
	case <-time.After(min(next.after, quiet)):
	case <-ctx.Done():
		return kv.Event{}, ctx.Err()
	}
	if next.after > quiet {
		if len(s.steps) > 0 {
			s.steps[0].after -= quiet
		}
		return kv.Event{Revision: 1}, nil
	}
	s.steps = s.steps[1:]
	return next.event, next.err
}

// Close implements [kv.Watcher].
func (*script) Close() {}
