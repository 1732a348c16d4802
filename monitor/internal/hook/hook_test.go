package hook

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
)

// fakeHistory is an append-only event history.
type fakeHistory struct {
	mu      sync.Mutex // guards the fields below
	history []registry.HistoryEvent
	changed chan struct{}
	closed  bool
}

func newFakeHistory(kinds ...registry.EventKind) *fakeHistory {
	n := &fakeHistory{changed: make(chan struct{})}
	for _, k := range kinds {
		n.history = append(n.history, registry.HistoryEvent{ID: uint64(len(n.history) + 1), Kind: k, Node: "app1"})
	}
	return n
}

func (f *fakeHistory) add(kind registry.EventKind, node string) {
	f.addEvent(registry.HistoryEvent{Kind: kind, Node: node, FormerPrimary: "app1", Epoch: 3})
}

// addForMap appends an event about a move of one of fakeMaps from app1 to app2.
func (f *fakeHistory) addForMap(id protocol.MapID, kind registry.EventKind) {
	f.addEvent(registry.HistoryEvent{Kind: kind, Map: id, MapName: fakeMaps[id], Node: "app2", FormerPrimary: "app1", Epoch: 3})
}

// fakeMaps holds the names by ID. The history records the default map's name as empty.
var fakeMaps = []string{"", "shop", "blog"}

func (f *fakeHistory) addEvent(e registry.HistoryEvent) {
	f.mu.Lock()
	defer f.mu.Unlock()

	e.ID = uint64(len(f.history) + 1)
	e.At = time.Now()
	f.history = append(f.history, e)
	close(f.changed)
	f.changed = make(chan struct{})
}

func (f *fakeHistory) close() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.closed = true
	close(f.changed)
}

func (f *fakeHistory) latest() (string, []registry.HistoryEvent, <-chan struct{}) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.closed {
		return "c-1", f.history, nil
	}
	return "c-1", f.history, f.changed
}

func alwaysLeader() bool { return true }

func options(t *testing.T, n *fakeHistory) Options {
	t.Helper()
	return Options{
		Latest: n.latest, MapCount: func() int { return 1 }, IsLeader: alwaysLeader,
		Dial: new(net.Dialer).DialContext, Metrics: newTestMetrics(t), Log: zerolog.Nop(),
	}
}

func newTestMetrics(t *testing.T) *Metrics {
	t.Helper()
	m, err := NewMetrics(prometheus.NewRegistry(), true, true)
	require.NoError(t, err)
	return m
}

// start runs a hook until the test ends.
func start(t *testing.T, o Options) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { require.NoError(t, New(o).Run(ctx)) })
	t.Cleanup(wg.Wait)
	t.Cleanup(cancel)
}

func TestWebhook_ReceivesEvents(t *testing.T) {
	got := make(chan Event, 10)
	srv := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		var e Event
		if err == nil && r.Header.Get(HeaderSignature) == Sign([]byte("secret"), body) && json.Unmarshal(body, &e) == nil {
			got <- e
		}
	}))
	defer srv.Close()
	n := newFakeHistory(registry.KindFailover) // predates this monitor's leadership
	o := options(t, n)
	o.URL, o.Secret = srv.URL, []byte("secret")
	start(t, o)
	n.add("joined", "app9")
	n.add(registry.KindNoSpare, "app2")
	n.add(registry.KindFailover, "app2")
	next := func() (e Event) {
		select {
		case e = <-got:
		case <-time.After(10 * time.Second):
			require.FailNow(t, "timed out waiting for the webhook")
		}
		return e
	}
	first := next()
	require.WithinDuration(t, time.Now(), first.At, time.Minute)
	first.At = time.Time{}
	require.Equal(t, Event{
		V: 1, ID: 4, Event: "failover", Cluster: "c-1", Map: "default", Maps: []string{"default"}, Epoch: 3, Node: "app2",
		Detail: "failover from app1 to app2 complete",
		Text: "Understudy: failover from app1 to app2 complete, for map default. " +
			"Another message follows only if the cluster is still unhealthy in a minute.",
	}, first)
	require.Empty(t, got)
}

// roundTripper is a webhook that needs no network.
type roundTripper func(*http.Request)

func (f roundTripper) RoundTrip(r *http.Request) (*http.Response, error) {
	f(r)
	return &http.Response{StatusCode: http.StatusOK, Body: http.NoBody}, r.Context().Err()
}

// deliveredAfter returns the kind, the map and the list of maps of each event that scenario causes. The receiver takes
// the given time for each.
func deliveredAfter(t *testing.T, receiveTime time.Duration, scenario func(*fakeHistory)) (got []string) {
	synctest.Test(t, func(t *testing.T) {
		n := newFakeHistory()
		o := options(t, n)
		o.URL = "http://hook/"
		o.MapCount = func() int { return len(fakeMaps) }

		h := New(o)
		h.client.Transport = roundTripper(func(r *http.Request) {
			var e Event
			require.NoError(t, json.NewDecoder(r.Body).Decode(&e))
			got = append(got, fmt.Sprint(e.Event, " ", e.Map, " ", e.Maps))
			time.Sleep(receiveTime)
		})

		go func() {
			scenario(n)
			time.Sleep(10 * time.Minute)
			n.close()
		}()
		require.NoError(t, h.Run(t.Context()))
	})
	return got
}

func TestRun_CombinesMapsThatMoveTogether(t *testing.T) {
	// move records a promotion, and its completion after a delay.
	move := func(n *fakeHistory, id protocol.MapID, delay time.Duration) {
		n.addForMap(id, registry.KindPromoted)
		time.AfterFunc(delay, func() { n.addForMap(id, registry.KindFailover) })
	}

	for name, test := range map[string]struct {
		scenario func(*fakeHistory)
		want     []string
	}{
		"completed at different times": {func(n *fakeHistory) {
			move(n, 0, 5*time.Second)
			move(n, 1, 0)
			move(n, 2, time.Second)
		}, []string{"failover default [default blog shop]"}},

		"promoted in turn": {func(n *fakeHistory) {
			for id := range fakeMaps {
				move(n, protocol.MapID(id), 0)
				time.Sleep(moveDelay / 2)
			}
		}, []string{"failover default [default blog shop]"}},

		"one follows later": {func(n *fakeHistory) {
			move(n, 1, 0)
			time.Sleep(2 * moveDelay)
			move(n, 2, 0)
		}, []string{"failover shop [shop]", "failover blog [blog]"}},

		"only one is forced": {func(n *fakeHistory) {
			n.addForMap(1, registry.KindForcedFailover)
			move(n, 2, time.Millisecond)
			n.addForMap(1, registry.KindForcedFailover) // its completion
		}, []string{"forced-failover shop [shop]", "failover blog [blog]"}},
	} {
		require.Equal(t, test.want, deliveredAfter(t, 0, test.scenario), name)
	}
}

func TestRun_KeepsMovesBackAndForthApart(t *testing.T) {
	got := deliveredAfter(t, 20*time.Second, func(n *fakeHistory) {
		nodes := []string{"app1", "app2"}
		for epoch := range protocol.Epoch(4) {
			for id, name := range fakeMaps {
				n.addEvent(registry.HistoryEvent{
					Kind: registry.KindSwitchover, Map: protocol.MapID(id), MapName: name, Epoch: epoch + 1,
					FormerPrimary: nodes[epoch%2], Node: nodes[1-epoch%2],
				})
			}
			time.Sleep(5 * time.Second)
		}
	})
	require.Equal(t, slices.Repeat([]string{"switchover default [default blog shop]"}, 4), got)
}

// The recipes allow curl 20 s. Events that wait behind such deliveries must not be dropped for their age.
func TestRun_DeliversOnceToSlowReceiver(t *testing.T) {
	got := deliveredAfter(t, 25*time.Second, func(n *fakeHistory) {
		for epoch := range protocol.Epoch(8) {
			n.addEvent(registry.HistoryEvent{Kind: registry.KindSwitchover, Epoch: epoch + 1})
			time.Sleep(2 * time.Second)
		}
	})
	require.Len(t, got, 8)
}

// The URL must not be logged, because many services use its path as a credential.
func TestWebhook_ErrorOmitsURL(t *testing.T) {
	o := options(t, newFakeHistory())
	o.URL = "http://127.0.0.1:1/services/token"
	err := New(o).callWebhook(t.Context(), nil)
	require.Error(t, err)
	require.NotContains(t, err.Error(), "token")
}

func TestWebhook_UsesProxy(t *testing.T) {
	requests := make(chan string, 1)
	proxy := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { requests <- r.RequestURI }))
	defer proxy.Close()
	o := options(t, newFakeHistory())
	o.URL = "http://127.0.0.1:1/alerts"
	o.Proxy = http.ProxyURL(&url.URL{Scheme: "http", Host: proxy.Listener.Addr().String()})
	require.NoError(t, New(o).callWebhook(t.Context(), nil))
	require.Equal(t, o.URL, <-requests)
}

func TestSign_MatchesRFC4231(t *testing.T) {
	// RFC 4231, test case 2.
	require.Equal(t, "sha256=5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843", Sign([]byte("Jefe"), []byte("what do ya want for nothing?")))
}

func TestCommand_ReceivesEvent(t *testing.T) {
	dir := t.TempDir()
	n := newFakeHistory()
	o := options(t, n)
	o.Command = `cat > "` + dir + `/new" && echo "$UNDERSTUDY_EVENT of $UNDERSTUDY_MAP in $UNDERSTUDY_MAPS at $UNDERSTUDY_NODE" >> "` + dir +
		`/new" && mv "` + dir + `/new" "` + dir + `/told"`
	start(t, o)
	n.add(registry.KindSwitchover, "app2")
	var text []byte
	require.Eventually(t, func() (found bool) {
		var err error
		text, err = os.ReadFile(filepath.Join(dir, "told"))
		return err == nil
	}, time.Minute, 5*time.Millisecond)
	require.Contains(t, string(text), `"event":"switchover"`)
	require.Contains(t, string(text), "switchover of default in default at app2\n")
}

// The kernel rejects a command whose environment contains a NUL byte or an oversized value.
func TestCommand_AcceptsAnyDetail(t *testing.T) {
	for _, text := range []string{strings.Repeat("<", 1<<20), "a\x00b", "a\xffb\nc"} {
		reg, err := registry.Registry{}.Apply(registry.Command{RecordEvent: &registry.HistoryEvent{Kind: registry.KindForcedFailover, Note: text}})
		require.NoError(t, err)
		e := newEvent("c", reg.History)
		h := New(Options{Command: `cat > /dev/null && test -n "$UNDERSTUDY_DETAIL"`})
		require.NoError(t, h.runCommand(t.Context(), e, []byte("{}")))
	}
}

func TestCommand_ReportsFailure(t *testing.T) {
	h := New(Options{Command: "echo it is broken >&2; exit 3"})
	err := h.runCommand(t.Context(), Event{}, nil)
	require.ErrorContains(t, err, "exit status 3: it is broken")
	h.opts.Command = "sleep 60"
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	require.ErrorIs(t, h.runCommand(ctx, Event{}, nil), context.DeadlineExceeded)
}

func TestOutputPrefix_IsBounded(t *testing.T) {
	var out outputPrefix
	for range 1000 {
		n, err := out.Write([]byte("0123456789"))
		require.NoError(t, err)
		require.Equal(t, 10, n)
	}
	require.Len(t, out.text, 500)
}

func TestRun_DeliversOnlyOnLeader(t *testing.T) {
	var requests atomic.Int32
	srv := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { requests.Add(1) }))
	defer srv.Close()
	n := newFakeHistory()
	o := options(t, n)
	o.URL = srv.URL
	o.IsLeader = func() bool { return false }
	n.add(registry.KindFailover, "app2")
	n.close()
	require.NoError(t, New(o).Run(t.Context()), "Run must return when the history is closed")
	require.Zero(t, requests.Load())
	o.URL = ""
	require.NoError(t, New(o).Run(t.Context()), "no hook is configured")
}

// A delivery is retried three times, after 1, 2 and 4 s. The event is then dropped in favor of the next one.
func TestRetry_IsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := New(Options{Metrics: newTestMetrics(t), Log: zerolog.Nop()})
		requireCounts := func(ok, failed, retries float64) {
			require.InDelta(t, ok, testutil.ToFloat64(h.opts.Metrics.events.WithLabelValues("test", resultOK)), 0)
			require.InDelta(t, failed, testutil.ToFloat64(h.opts.Metrics.events.WithLabelValues("test", resultFailed)), 0)
			require.InDelta(t, retries, testutil.ToFloat64(h.opts.Metrics.retries.WithLabelValues("test")), 0)
		}
		var attemptTimes []time.Duration
		startedAt := time.Now()
		h.retry(t.Context(), Event{}, "test", func(ctx context.Context) error {
			attemptTimes = append(attemptTimes, time.Since(startedAt))
			<-ctx.Done()
			return ctx.Err()
		})
		require.Equal(t, []time.Duration{0, 31 * time.Second, 63 * time.Second, 97 * time.Second}, attemptTimes)
		requireCounts(0, 1, 3)
		n := 0
		h.retry(t.Context(), Event{}, "test", func(context.Context) error {
			n++
			if n < 3 {
				return errors.New("not yet")
			}
			return nil
		})
		require.Equal(t, 3, n)
		requireCounts(1, 1, 5)
		stopped, stop := context.WithCancel(t.Context())
		h.retry(stopped, Event{}, "test", func(context.Context) error {
			stop()
			return errors.New("the monitor stops")
		})
		requireCounts(1, 1, 5)
	})
}

// A configured hook's counters exist from the start. An unconfigured hook has none.
func TestMetrics_CoverOnlyConfiguredHooks(t *testing.T) {
	for hooks, series := range map[[2]bool]int{{}: 0, {true, false}: 3, {false, true}: 3, {true, true}: 6} {
		reg := prometheus.NewRegistry()
		_, err := NewMetrics(reg, hooks[0], hooks[1])
		require.NoError(t, err)
		n, err := testutil.GatherAndCount(reg)
		require.NoError(t, err)
		require.Equal(t, series, n, hooks)
	}
}

func TestWebhook_ReportsFailure(t *testing.T) {
	srv := httptest.NewServer(http.NotFoundHandler())
	defer srv.Close()
	h := New(Options{URL: srv.URL, Dial: new(net.Dialer).DialContext})
	require.ErrorContains(t, h.callWebhook(t.Context(), nil), "404")
	h.opts.URL = "http://127.0.0.1:1"
	require.Error(t, h.callWebhook(t.Context(), nil))
	h.opts.URL = ":"
	require.Error(t, h.callWebhook(t.Context(), nil))
}

func TestNewEvent_DerivesDurationFromTimeline(t *testing.T) {
	e := registry.HistoryEvent{Kind: registry.KindFailover, TimelineMS: map[string]float64{"declared": 80, "serving": 96.5, "first_response": 700}}
	require.EqualValues(t, 97, newEvent("c", []registry.HistoryEvent{e}).DurationMS)
}

// The child holds a FIFO open, so reading the FIFO ends only when the child has exited.
func TestCommand_KillsChildrenOnTimeout(t *testing.T) {
	fifo := filepath.Join(t.TempDir(), "fifo")
	require.NoError(t, syscall.Mkfifo(fifo, 0o600))
	h := New(Options{Command: `(sleep 20; echo survived) >"` + fifo + `" & wait`})
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- h.runCommand(ctx, Event{}, nil) }()

	f, err := os.Open(fifo)
	require.NoError(t, err)
	defer f.Close()
	cancel()

	output, err := io.ReadAll(f)
	require.NoError(t, err)
	require.Empty(t, output)
	require.ErrorIs(t, <-done, context.Canceled)
}

func TestCommand_MayLeaveChildRunning(t *testing.T) {
	testsize.FullOnly(t)
	h := New(Options{Command: `sleep 2 & test "$UNDERSTUDY_TEXT" = hello`})
	require.NoError(t, h.runCommand(t.Context(), Event{Text: "hello"}, nil))
}

func TestWebhook_FollowsOnlyRedirectsThatKeepEvent(t *testing.T) {
	for status, isDelivered := range map[int]bool{http.StatusFound: false, http.StatusPermanentRedirect: true} {
		srv := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/" {
				http.Redirect(w, r, "/elsewhere", status)
			}
		}))
		err := New(Options{URL: srv.URL}).callWebhook(t.Context(), []byte("{}"))
		srv.Close()
		require.Equal(t, isDelivered, err == nil, err)
	}
}
