package httpx

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/iotest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

func TestEvents_RoundTrip(t *testing.T) {
	var text []byte
	text = AppendComment(text, "hello")
	text = AppendEvent(text, "3.7", "batch", []byte(`{"a":1}`))
	text = AppendEvent(text, "", "snapshot", []byte("two\nlines"))
	text = AppendEvent(text, "3.9", "", nil)
	require.Equal(t, ": hello\n\nid: 3.7\nevent: batch\ndata: {\"a\":1}\n\nevent: snapshot\ndata: two\ndata: lines\n\nid: 3.9\n\n", string(text))

	for _, in := range []io.Reader{bytes.NewReader(text), iotest.OneByteReader(bytes.NewReader(text))} {
		r := NewEventReader(in, 1000)
		var raw []byte
		next := func() Event {
			e, err := r.Next()
			require.NoError(t, err)
			raw = append(raw, e.Raw...)
			e.Raw = nil
			return e
		}
		require.Equal(t, Event{}, next())
		require.Equal(t, Event{ID: "3.7", HasID: true, Name: "batch", Data: []byte(`{"a":1}`)}, next())
		require.Equal(t, Event{Name: "snapshot", Data: []byte("two\nlines")}, next())
		require.Equal(t, Event{ID: "3.9", HasID: true}, next())
		_, err := r.Next()
		require.Equal(t, io.EOF, err)
		require.Equal(t, string(text), string(raw))
	}
}

func TestEventReader_AcceptsSyntaxVariants(t *testing.T) {
	cases := map[string]Event{
		"data:x\r\n\r\n":             {Data: []byte("x")},
		"data\n\n":                   {Data: []byte{}},
		"data: \ndata:\n\n":          {Data: []byte("\n")},
		"id\ndata: x\n\n":            {HasID: true, Data: []byte("x")},
		"id: a\x00b\n\n":             {},
		"retry: 100\nunknown: x\n\n": {},
		":\n\n":                      {},
		"\n\n\r\nevent:e\n\n":        {Name: "e"},
		"event: a\nevent: b\n\n":     {Name: "b"},
	}
	for text, want := range cases {
		got, err := NewEventReader(strings.NewReader(text), 100).Next()
		require.NoError(t, err, text)
		got.Raw = nil
		require.Equal(t, want, got, "%q", text)
	}
}

func TestEventReader_RejectsTruncatedEvent(t *testing.T) {
	for _, text := range []string{"d", "data: x", "data: x\n", "data: x\r", "data: x\r\n\r"} {
		_, err := NewEventReader(strings.NewReader(text), 100).Next()
		require.Equal(t, io.ErrUnexpectedEOF, err, "%q", text)
	}
	_, err := NewEventReader(strings.NewReader("\n\n"), 100).Next()
	require.Equal(t, io.EOF, err)
}

func TestEventReader_LimitsEventSize(t *testing.T) {
	event := AppendEvent(nil, "", "", bytes.Repeat([]byte("x"), 10_000))
	e, err := NewEventReader(bytes.NewReader(event), len(event)).Next()
	require.NoError(t, err)
	require.Len(t, e.Data, 10_000)
	for _, limit := range []int{0, 1, 5000, len(event) - 1} {
		_, err := NewEventReader(bytes.NewReader(event), limit).Next()
		require.ErrorIs(t, err, ErrEventTooLong)
	}
}

func TestAppendEvent_PanicsOnLineBreakInField(t *testing.T) {
	require.Panics(t, func() { AppendEvent(nil, "a\nb", "", nil) })
	require.Panics(t, func() { AppendEvent(nil, "", "a\rb", nil) })
}

// For any input, the raw events are substrings of the stream, and parsing a raw event again yields the same event.
func FuzzReader(stream *testing.F) {
	stream.Add([]byte(": c\n\nid: 1\nevent: e\ndata: x\ndata: y\n\n"))
	stream.Add([]byte("data: x\r\n\r\nid\n\n\n"))
	stream.Fuzz(func(t *testing.T, text []byte) {
		r := NewEventReader(bytes.NewReader(text), 1<<16)
		total := 0
		for {
			e, err := r.Next()
			if err != nil {
				break
			}
			total += len(e.Raw)
			require.Contains(t, string(text), string(e.Raw))
			reparsed, err := NewEventReader(bytes.NewReader(bytes.Clone(e.Raw)), 1<<16).Next()
			require.NoError(t, err)
			require.Equal(t, e, reparsed)
		}
		require.LessOrEqual(t, total, len(text))
	})
}

// The next monitor resumes after the last accepted event.
func TestEventStream_ResumesOnNextMonitor(t *testing.T) {
	lastIDs := make(chan string, 10) // the Last-Event-ID of each request
	monitor := func(response func(w http.ResponseWriter)) string {
		srv := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			lastIDs <- r.Header.Get(HeaderLastEventID)
			response(w)
		}))
		t.Cleanup(srv.Close)
		return strings.TrimPrefix(srv.URL, "http://")
	}
	sendEvents := func(ids ...string) func(w http.ResponseWriter) {
		return func(w http.ResponseWriter) {
			w.Header().Set("Content-Type", EventsType)
			for _, id := range ids {
				_, _ = w.Write(AppendEvent(AppendComment(nil, "quiet"), id, "x", []byte(id)))
			}
		}
	}
	rejected, errUnwanted, errDone := problem.Errorf(problem.Overloaded, "not now"), errors.New("not this one"), errors.New("enough")
	m1, m2, m3 := monitor(sendEvents("7", "8")), monitor(func(w http.ResponseWriter) { WriteError(w, rejected) }), monitor(sendEvents("9", "10"))
	var received, disconnects []string
	stream := EventStream{HTTP: http.DefaultClient, Monitors: []string{m1, m2, m3}}
	stream.OnEvent = func(monitor string, e Event) error {
		if e.Name == "" {
			return nil
		}
		if e.ID == "10" {
			return errUnwanted
		}
		received = append(received, monitor+" "+e.ID)
		return nil
	}
	stream.OnDisconnect = func(monitor string, cause error) error {
		disconnects = append(disconnects, monitor+": "+cause.Error())
		if len(disconnects) == 3 {
			return errDone
		}
		return nil
	}
	require.Equal(t, errDone, stream.Run(t.Context()))
	require.Equal(t, []string{m1 + " 7", m1 + " 8", m3 + " 9"}, received)
	require.Equal(t, []string{m1 + ": monitor closed the event stream", m2 + ": not now", m3 + ": not this one"}, disconnects)
	for _, last := range []string{"", "8", "8"} {
		require.Equal(t, last, <-lastIDs)
	}

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.Equal(t, context.Canceled, stream.Run(ctx))
}

// The first round tries every monitor without delay, and later rounds back off exponentially.
func TestEventStream_BacksOffPerRound(t *testing.T) {
	const ms = time.Millisecond
	stream := EventStream{Monitors: []string{"m1", "m2"}}
	for failures, want := range []time.Duration{0, 0, 20 * ms, 20 * ms, 40 * ms, 40 * ms, 80 * ms, 80 * ms, 160 * ms, 160 * ms, 320 * ms, 320 * ms, 500 * ms} {
		require.Equal(t, want, stream.retryDelay(failures), failures)
	}
	require.Equal(t, maxRetryDelay, stream.retryDelay(1<<30))
}
