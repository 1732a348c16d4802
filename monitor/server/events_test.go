package server

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/api/httpd"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// fakeEvents is the event source of a fakeCoordinator.
type fakeEvents struct {
	mu        sync.Mutex // guards the fields below
	primaries []wire.PrimaryEvent
	history   []registry.HistoryEvent
	changed   chan struct{}
	calls     int
}

// Latest implements [apiCoordinator].
func (f *fakeEvents) Latest() ([]wire.PrimaryEvent, []registry.HistoryEvent, <-chan struct{}) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.calls++
	return f.primaries, f.history, f.changed
}

// update applies change and notifies subscribers.
func (f *fakeEvents) update(change func(f *fakeEvents)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	last := f.changed
	f.changed = make(chan struct{})
	change(f)
	if last != nil {
		close(last)
	}
}

func appendEvents(ids ...uint64) func(*fakeEvents) {
	return func(f *fakeEvents) {
		for _, id := range ids {
			f.history = append(slices.Clip(f.history), registry.HistoryEvent{ID: id, Kind: "note"})
		}
	}
}

func setPrimary(name string, epoch protocol.Epoch) func(*fakeEvents) {
	return func(f *fakeEvents) {
		f.primaries = []wire.PrimaryEvent{{Cluster: "c1", MapName: "default", Name: name, Address: name + ":8081", Epoch: epoch, Version: 7, Serving: true}}
	}
}

// fixture is a server under synctest whose coordinator reports app1 as the primary and has events 1 to 3.
type fixture struct {
	t        *testing.T
	net      *memnet.Net
	fake     *fakeCoordinator
	serveErr chan error
	stop     context.CancelFunc
}

func withFixture(t *testing.T, fn func(t *testing.T, f *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t: t, net: memnet.New(1), fake: new(fakeCoordinator), serveErr: make(chan error, 1)}
		f.fake.update(setPrimary("app1", 1))
		f.fake.update(appendEvents(1, 2, 3))
		ln, err := f.net.Host("m1").Listen(t.Context(), "m1:8080")
		require.NoError(t, err)
		ctx, cancel := context.WithCancel(t.Context())
		f.stop = cancel
		go func() {
			f.serveErr <- httpd.Serve(ctx, ln, httpd.Options{Handler: newAPI(f.fake), HostNames: []string{"m1"}, Log: zerolog.Nop(), GracePeriod: time.Second})
		}()
		defer func() {
			f.fake.update(func(f *fakeEvents) { f.changed = nil })
			cancel()
			require.NoError(t, <-f.serveErr)
			f.net.Close()
		}()
		fn(t, f)
	})
}

// subscriber reads an event stream.
type subscriber struct {
	t    *testing.T
	conn net.Conn
	body *httpx.EventReader
}

func (f *fixture) subscribe(query string, header ...string) *subscriber {
	f.t.Helper()
	conn, err := f.net.Host("client").Dial(f.t.Context(), "tcp", "m1:8080")
	require.NoError(f.t, err)
	text := "GET /v1/events" + query + " HTTP/1.1\r\nHost: m1\r\n"
	for i := 0; i < len(header); i += 2 {
		text += header[i] + ": " + header[i+1] + "\r\n"
	}
	_, err = fmt.Fprint(conn, text+"\r\n")
	require.NoError(f.t, err)
	res, err := http.ReadResponse(bufio.NewReader(conn), nil)
	require.NoError(f.t, err)
	require.Equal(f.t, http.StatusOK, res.StatusCode)
	require.Equal(f.t, httpx.EventsType, res.Header.Get("Content-Type"))
	return &subscriber{f.t, conn, httpx.NewEventReader(res.Body, 1<<20)}
}

// next returns the next event as "id name data", or "" for a comment.
func (s *subscriber) next() string {
	s.t.Helper()
	e, err := s.body.Next()
	require.NoError(s.t, err)
	return strings.TrimSpace(e.ID + " " + e.Name + " " + string(e.Data))
}

const app1 = `{"cluster":"c1","map":0,"map_name":"default","name":"app1","address":"app1:8081","epoch":1,"version":7,"serving":true}`

func TestEvents_SendCurrentStateThenChanges(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		s := f.subscribe("")
		require.Equal(t, "3 primary "+app1, s.next(), "earlier history must not be sent")
		f.fake.update(appendEvents(4))
		require.Contains(t, s.next(), "4 history {\"id\":4,")
		f.fake.update(func(f *fakeEvents) {
			appendEvents(5, 6)(f)
			setPrimary("app2", 2)(f)
		})
		require.Contains(t, s.next(), "5 history ")
		require.Contains(t, s.next(), "6 history ")
		require.Equal(t, "6 primary "+strings.NewReplacer("app1", "app2", `"epoch":1`, `"epoch":2`).Replace(app1), s.next())
		require.NoError(t, s.conn.Close())
	})
}

// A subscriber first receives every map's primary, and then only those that change.
func TestEvents_CoverAllMaps(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		setOtherMaps := func(peerReports ...wire.PrimaryEvent) func(*fakeEvents) {
			return func(f *fakeEvents) { f.primaries = append(f.primaries[:1:1], peerReports...) }
		}
		orders := wire.PrimaryEvent{Cluster: "c1", Map: 7, MapName: "orders", Name: "app2", Epoch: 1}
		users := wire.PrimaryEvent{Cluster: "c1", Map: 8, MapName: "users", Name: "app1", Epoch: 1}
		f.fake.update(setOtherMaps(orders))
		s := f.subscribe("")
		require.Equal(t, "3 primary "+app1, s.next())
		require.Contains(t, s.next(), `"map":7,"map_name":"orders","name":"app2"`)
		f.fake.update(setOtherMaps(orders, users))
		require.Contains(t, s.next(), `"map_name":"users"`)
		orders.Epoch = 2
		f.fake.update(setOtherMaps(orders, users))
		require.Contains(t, s.next(), `"map_name":"orders","name":"app2","address":"","epoch":2`)
		f.fake.update(setOtherMaps(orders)) // The registry is replaced by an older one, then a newer one.
		synctest.Wait()
		f.fake.update(setOtherMaps(orders, users))
		f.fake.update(func(f *fakeEvents) {
			f.history = append(slices.Clip(f.history), registry.HistoryEvent{ID: 4, Kind: "map-deleted", Map: 7, MapName: "orders"})
			setOtherMaps(users)(f)
		})
		require.Contains(t, s.next(), `4 history {"id":4,`)
		require.Equal(t,
			`4 primary {"cluster":"c1","map":7,"map_name":"orders","name":"","address":"","epoch":0,"version":0,"serving":false,"dropped":true}`,
			s.next())
		f.fake.update(appendEvents(5))
		require.Contains(t, s.next(), "5 history ", "the deletion must be sent only once")
		require.NoError(t, s.conn.Close())
	})
}

func TestEvents_ResumeFromID(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		for _, s := range []*subscriber{f.subscribe("?since=1"), f.subscribe("?since=3", httpx.HeaderLastEventID, "1")} {
			require.Equal(t, "1 primary "+app1, s.next())
			require.Contains(t, s.next(), "2 history ")
			require.Contains(t, s.next(), "3 history ")
			require.NoError(t, s.conn.Close())
		}
		// This monitor lags behind the one that sent event 5.
		ahead := f.subscribe("?since=5")
		require.Equal(t, "5 primary "+app1, ahead.next())
		f.fake.update(appendEvents(4, 5, 6))
		require.Contains(t, ahead.next(), "6 history ")
		require.NoError(t, ahead.conn.Close())
	})
}

func TestEvents_SendKeepalives(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		for query, interval := range map[string]time.Duration{"": 10 * time.Second, "?keepalive=500ms": 500 * time.Millisecond} {
			s := f.subscribe(query)
			s.next()
			for range 3 {
				start := time.Now()
				require.Empty(t, s.next())
				require.Equal(t, interval, time.Since(start))
			}
			require.NoError(t, s.conn.Close())
		}
	})
}

func TestEvents_EndOnShutdown(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		s := f.subscribe("")
		s.next()
		start := time.Now()
		f.fake.update(func(f *fakeEvents) {
			appendEvents(4)(f)
			f.changed = nil
		})
		f.stop()
		require.Contains(t, s.next(), "4 history ", "pending events must still be sent")
		_, err := s.body.Next()
		require.Error(t, err)
		require.Zero(t, time.Since(start), "shutdown must not wait for the grace period")
	})
}

func TestEvents_DisconnectSlowSubscriber(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		s := f.subscribe("")
		s.next()
		start := time.Now()
		for id := uint64(4); ; id++ {
			f.fake.update(func(f *fakeEvents) {
				f.history = []registry.HistoryEvent{{ID: id, Note: strings.Repeat("x", 1<<18)}}
			})
			synctest.Wait()
			time.Sleep(100 * time.Millisecond)
			if time.Since(start) > time.Minute {
				break
			}
			if _, err := s.conn.Write([]byte("x")); err != nil {
				break // The server closed the connection.
			}
		}
		require.GreaterOrEqual(t, time.Since(start), eventTimeout)
		require.Less(t, time.Since(start), eventTimeout+2*time.Second)
		require.NoError(t, s.conn.Close())
	})
}

func TestEvents_ServeManySubscribers(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		var all []*subscriber
		for range 300 {
			s := f.subscribe("")
			s.next()
			all = append(all, s)
		}
		f.fake.update(appendEvents(4))
		for _, s := range all {
			require.Contains(t, s.next(), "4 history ")
			require.NoError(t, s.conn.Close())
		}
		require.LessOrEqual(t, f.fake.calls, 650, "each subscriber calls Latest once, and again after each change")
	})
}

func TestEvents_RejectInvalidParameters(t *testing.T) {
	for _, tt := range []struct{ query, detail string }{
		{"?since=x", `invalid since "x": must be a numeric event ID`},
		{"?since=-1", "must be a numeric event ID"},
		{"?keepalive=10", "must be a duration from 100ms to 10s"},
		{"?keepalive=1ms", "must be a duration from 100ms to 10s"},
		{"?keepalive=1h", "must be a duration from 100ms to 10s"},
		{"?prefix=a", `unknown parameter "prefix"`},
		{"?%", "invalid query"},
	} {
		w := do(t, newAPI(new(fakeCoordinator)), "GET", "/v1/events"+tt.query, "")
		requireProblem(t, w, 400, problem.BadRequest, tt.detail)
	}
	w := do(t, newAPI(new(fakeCoordinator)), "GET", "/v1/events", "", httpx.HeaderLastEventID, "3.4")
	requireProblem(t, w, 400, problem.BadRequest, `invalid Last-Event-ID "3.4"`)
}

func TestEvents_HandleHeadAndMissingState(t *testing.T) {
	requireProblem(t, do(t, newAPI(new(fakeCoordinator)), "GET", "/v1/events", ""), 503, problem.NoLeader, "has no cluster state yet")
	c := new(fakeCoordinator)
	c.update(setPrimary("app1", 1))
	w := do(t, newAPI(c), "HEAD", "/v1/events", "")
	require.Equal(t, http.StatusOK, w.Code)
	require.Equal(t, httpx.EventsType, w.Header().Get("Content-Type"))
	require.Empty(t, w.Body.String())
}
