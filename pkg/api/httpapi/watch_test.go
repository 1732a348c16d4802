package httpapi

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/api/httpd"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// watchFixture serves the API on an in-memory network in virtual time.
type watchFixture struct {
	*fixture
	host *memnet.Host
}

func withWatchFixture(t *testing.T, pairs []string, test func(t *testing.T, f *watchFixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, pairs...)
		net := memnet.New(1)
		ln, err := net.Host("m1").Listen(t.Context(), "m1:1")
		require.NoError(t, err)
		ctx, stop := context.WithCancel(t.Context())
		var serving sync.WaitGroup
		serving.Go(func() {
			if err := httpd.Serve(ctx, ln, httpd.Options{Handler: f.api, HostNames: []string{"m1"}, Log: zerolog.Nop(), GracePeriod: time.Second}); err != nil {
				t.Error(err)
			}
		})
		defer net.Close()
		defer serving.Wait()
		defer stop()
		test(t, &watchFixture{f, net.Host("reader")})
		synctest.Wait()
		require.Zero(t, f.api.Watches(), "every watch is closed")
	})
}

// watchReader is the client side of an open watch.
type watchReader struct {
	*httpx.EventReader
	t        *testing.T
	response *http.Response
	close    func()
}

// open starts a watch and consumes the initial retry block, which is meant for browsers.
func (f *watchFixture) open(query string, headers ...string) *watchReader {
	f.t.Helper()
	transport := &http.Transport{DialContext: f.host.Dial, DisableKeepAlives: true}
	r, err := http.NewRequestWithContext(f.t.Context(), http.MethodGet, "http://m1:1/v1/watch"+query, http.NoBody)
	require.NoError(f.t, err)
	for _, line := range headers {
		name, value, _ := strings.Cut(line, ": ")
		r.Header.Add(name, value)
	}
	response, err := transport.RoundTrip(r)
	require.NoError(f.t, err)
	require.Equal(f.t, http.StatusOK, response.StatusCode)
	out := &watchReader{httpx.NewEventReader(response.Body, 64<<20), f.t, response, func() {
		_ = response.Body.Close()
		transport.CloseIdleConnections()
	}}
	first, err := out.Next()
	require.NoError(f.t, err)
	require.Equal(f.t, "retry: 100\n\n", string(first.Raw))
	return out
}

// event reads the next block and formats it as "id name data", omitting empty parts.
func (r *watchReader) event() string {
	r.t.Helper()
	e, err := r.Next()
	require.NoError(r.t, err)
	if strings.HasPrefix(string(e.Raw), ":") {
		return strings.TrimSpace(string(e.Raw))
	}
	return strings.TrimSpace(e.ID + " " + e.Name + " " + string(e.Data))
}

// fakeWatcher replays scripted events.
type fakeWatcher struct {
	kv.Service
	steps []step
	calls atomic.Int32 // calls to Next
}

// step is a result that fakeWatcher returns after a delay.
type step struct {
	after time.Duration
	event kv.Event
	err   error
}

// Watch implements [kv.Service].
func (f *fakeWatcher) Watch(context.Context, *kv.WatchRequest) (kv.Watcher, error) { return f, nil }

// Next implements [kv.Watcher].
func (f *fakeWatcher) Next(ctx context.Context, timeout time.Duration) (kv.Event, error) {
	f.calls.Add(1)
	next := step{after: time.Hour}
	if len(f.steps) > 0 {
		next = f.steps[0]
	}
	select {
	case <-time.After(min(next.after, timeout)):
	case <-ctx.Done():
		return kv.Event{}, ctx.Err()
	}
	if next.after > timeout {
		if len(f.steps) > 0 {
			f.steps[0].after -= timeout
		}
		return kv.Event{Revision: 1}, nil
	}
	f.steps = f.steps[1:]
	return next.event, next.err
}

// Close implements [kv.Watcher].
func (*fakeWatcher) Close() {}

func TestWatch_StartsWithSnapshot(t *testing.T) {
	withWatchFixture(t, []string{"b", "\xff", "a/1", "x", "a/2", "y"}, func(t *testing.T, f *watchFixture) {
		r := f.open("?prefix=a/")
		defer r.close()
		for name, want := range map[string]string{
			"Content-Type": "text/event-stream", "Cache-Control": "no-cache", wire.HeaderNode: "app1", wire.HeaderRevision: "4",
		} {
			require.Equal(t, want, r.response.Header.Get(name), name)
		}
		require.Equal(t,
			`4 snapshot {"first":true,"last":true,"items":[{"key":"a/1","value":"x","etag":"\"3\""},{"key":"a/2","value":"y","etag":"\"4\""}]}`,
			r.event())

		f.set("b", "z")
		f.set("a/1", "<1>\n", "b", "3", "a/3", "\xfe")
		require.Equal(t, `6 batch {"revision":"6","changes":[{"key":"a/1","value":"<1>\n"},{"key":"a/3","base64":"/g=="}]}`, r.event())
		require.Equal(t, http.StatusNoContent, f.do("DELETE", "/v1/kv/a/2", "").Code)
		require.Equal(t, `7 batch {"revision":"7","changes":[{"key":"a/2","deleted":true}]}`, r.event())
	})
}

func TestWatch_EmptySnapshot(t *testing.T) {
	withWatchFixture(t, nil, func(t *testing.T, f *watchFixture) {
		r := f.open("")
		defer r.close()
		require.Equal(t, `1 snapshot {"first":true,"last":true,"items":[]}`, r.event())
		f.set("k", "v")
		require.Equal(t, `2 batch {"revision":"2","changes":[{"key":"k","value":"v"}]}`, r.event())
	})
}

// Only the last page has an ID, so a client that received a partial snapshot starts over.
func TestWatch_PaginatesSnapshot(t *testing.T) {
	withWatchFixture(t, nil, func(t *testing.T, f *watchFixture) {
		f.response = (&fakePages{
			remaining: [][]*kv.Entry{
				{{Key: "a", Mod: 1, Version: 1}},
				{{Key: "b", Mod: 1, Version: 1}},
				{{Key: "c", Mod: 1, Version: 1}},
			},
		}).begin
		r := f.open("")
		defer r.close()
		require.Equal(t, `snapshot {"first":true,"items":[{"key":"a","value":"","etag":"\"1\""}]}`, r.event())
		require.Equal(t, `snapshot {"items":[{"key":"b","value":"","etag":"\"1\""}]}`, r.event())
		require.Equal(t, `1 snapshot {"last":true,"items":[{"key":"c","value":"","etag":"\"1\""}]}`, r.event())
	})
}

// A reconnecting browser requests the original URL with the ID of the last event.
func TestWatch_Resumes(t *testing.T) {
	withWatchFixture(t, []string{"a", "1", "b", "2", "c", "3"}, func(t *testing.T, f *watchFixture) {
		for _, c := range [][2]string{
			{"?since=3", "Accept: text/event-stream"},
			{"?since=1", "Last-Event-ID: 3"},
			{"", "Last-Event-ID: 3"},
			{"?since=3", "Last-Event-ID: "},
		} {
			r := f.open(c[0], c[1])
			require.Equal(t, "3", r.response.Header.Get(wire.HeaderRevision))
			require.Equal(t, `4 batch {"revision":"4","changes":[{"key":"c","value":"3"}]}`, r.event())
			r.close()
		}
	})
}

func TestWatch_RejectsInvalidRequests(t *testing.T) {
	f := newFixture(t)
	for target, detail := range map[string]string{
		"?since=":          "since: invalid revision \"\"",
		"?since=3.1":       `since: invalid revision "3.1": expected a number such as 1042`,
		"?since=1&since=2": "duplicate query parameter since",
		"?from=app2":       `unknown query parameter "from": this request accepts prefix, since`,
	} {
		requireError(t, f.do("GET", "/v1/watch"+target, ""), http.StatusBadRequest, problem.BadRequest, detail)
	}
	requireError(t, f.do("GET", "/v1/watch?since=9", ""), http.StatusBadRequest, problem.FutureRevision, "revision 9 is in the future: the map is at 1")
	requireError(t, f.do("GET", "/v1/watch", "", "Last-Event-ID: x"), http.StatusBadRequest, problem.BadRequest, `Last-Event-ID: invalid revision "x"`)
	require.Zero(t, f.api.Watches())
}

// A watch on idle keys receives progress updates, or keepalives if the whole map is idle.
func TestWatch_SendsProgressAndKeepalives(t *testing.T) {
	withWatchFixture(t, []string{"a", "1"}, func(t *testing.T, f *watchFixture) {
		r := f.open("?since=2&prefix=a")
		defer r.close()
		start := time.Now()
		require.Equal(t, ": nothing new", r.event())
		require.Equal(t, keepAliveInterval, time.Since(start))
		for range 10 {
			f.set("b", "x")
		}
		require.Equal(t, "12", r.event(), "no event, but an id")
		require.Equal(t, keepAliveInterval+progressInterval, time.Since(start))
		f.set("a", "2")
		require.Equal(t, `13 batch {"revision":"13","changes":[{"key":"a","value":"2"}]}`, r.event())
	})
}

func TestIdleWatch_WakesOnlyForKeepalives(t *testing.T) {
	withWatchFixture(t, nil, func(t *testing.T, f *watchFixture) {
		source := &fakeWatcher{Service: f.fakeService}
		f.api.Service = source
		r := f.open("?since=1")
		defer r.close()
		for range 3 {
			require.Equal(t, ": nothing new", r.event())
		}
		synctest.Wait()
		require.EqualValues(t, 4, source.calls.Load())
	})
}

// A large transaction arrives in parts with arbitrary delays, but is sent as a single event.
func TestWatch_JoinsPartialEvents(t *testing.T) {
	withWatchFixture(t, nil, func(t *testing.T, f *watchFixture) {
		part := func(key string, more bool) kv.Event {
			return kv.Event{Revision: 2, Offset: int(key[0] - 'a'), Entries: []*kv.Entry{{Key: key, Mod: 2}}, Partial: more}
		}
		f.api.Service = &fakeWatcher{
			Service: f.fakeService,
			steps:   []step{{event: part("a", true)}, {after: time.Minute, event: part("b", true)}, {event: part("c", false)}},
		}
		r := f.open("?since=1")
		defer r.close()
		require.Equal(t, `2 batch {"revision":"2","changes":[{"key":"a","deleted":true},{"key":"b","deleted":true},{"key":"c","deleted":true}]}`, r.event())
	})
}

// The final error is a separate event, even if part of the previous event was still buffered.
func TestWatch_SendsFinalError(t *testing.T) {
	withWatchFixture(t, nil, func(t *testing.T, f *watchFixture) {
		large := &kv.Entry{Key: "a", Value: strings.Repeat("v", chunkSize+chunkSize/2), Mod: 2, Version: 1}
		compacted := problem.Errorf(problem.Compacted, "revision compacted")
		f.api.Service = &fakeWatcher{Service: f.fakeService, steps: []step{{event: kv.Event{Revision: 2, Entries: []*kv.Entry{large}}}, {err: compacted}}}
		r := f.open("?since=1")
		defer r.close()
		require.Equal(t, fmt.Sprintf(`2 batch {"revision":"2","changes":[{"key":"a","value":"%s"}]}`, large.Value), r.event())
		e, err := r.Next()
		require.NoError(t, err)
		require.Equal(t, "error", e.Name)
		require.False(t, e.HasID)
		var body httpx.ErrorBody
		require.NoError(t, json.Unmarshal(e.Data, &body))
		require.Equal(t, httpx.NewErrorBody(compacted), body)
		_, err = r.Next()
		require.Equal(t, io.EOF, err)
	})
}

func TestWatch_EndsOnDrain(t *testing.T) {
	withWatchFixture(t, nil, func(t *testing.T, f *watchFixture) {
		r := f.open("?since=1")
		defer r.close()
		synctest.Wait()
		require.EqualValues(t, 1, f.api.Watches())
		f.api.Drain()
		_, err := r.Next()
		require.Equal(t, io.EOF, err, "without a reason, so that the client reconnects elsewhere")
	})
}

// After a clean close, a client could mistake the partial event for a complete one.
func TestWatch_AbortsConnectionMidEvent(t *testing.T) {
	large := []*kv.Entry{{Key: "a", Value: strings.Repeat("v", chunkSize+chunkSize/2), Mod: 2, Version: 1}}
	for name, last := range map[string]step{"the source fails": {err: errLost}, "the process stops": {after: time.Hour}} {
		t.Run(name, func(t *testing.T) {
			withWatchFixture(t, nil, func(t *testing.T, f *watchFixture) {
				f.api.Service = &fakeWatcher{Service: f.fakeService, steps: []step{{event: kv.Event{Revision: 2, Entries: large, Partial: true}}, last}}
				r := f.open("?since=1")
				defer r.close()
				defer time.AfterFunc(time.Second, f.api.Drain).Stop()
				_, err := io.ReadAll(r.response.Body)
				require.ErrorIs(t, err, io.ErrUnexpectedEOF)
			})
		})
	}
}

func TestWatch_DisconnectsStalledReader(t *testing.T) {
	withWatchFixture(t, nil, func(t *testing.T, f *watchFixture) {
		r := f.open("?since=1")
		defer r.close()
		f.set("a", strings.Repeat("v", 1<<20)) // more than the network buffers
		time.Sleep(chunkTimeout - time.Second)
		require.EqualValues(t, 1, f.api.Watches())
		time.Sleep(2 * time.Second)
		require.Zero(t, f.api.Watches())
		_, err := r.Next()
		require.Error(t, err, "the last event is incomplete")
	})
}

// Events that a slow reader has not consumed remain at the source, regardless of their size.
func TestWatch_SlowReaderMissesNoEvents(t *testing.T) {
	withWatchFixture(t, nil, func(t *testing.T, f *watchFixture) {
		r := f.open("?since=1")
		defer r.close()
		for range 60 {
			f.set("a", strings.Repeat("v", 100<<10))
		}
		for range 60 {
			require.Contains(t, r.event()[:10], "batch")
			time.Sleep(time.Second)
		}
	})
}
