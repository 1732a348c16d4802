package main

import (
	"bufio"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// stream has a path answer with events, and then stay open.
func (f *fake) stream(path string, events ...[]byte) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.answers["GET "+path] = func(w http.ResponseWriter, r *http.Request) {
		for _, e := range events {
			_, _ = w.Write(e)
		}
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	}
}

func event(t *testing.T, id, name string, v any) []byte {
	t.Helper()
	text, err := json.Marshal(v)
	require.NoError(t, err)
	return web.AppendEvent(nil, id, name, text)
}

// interrupted runs a command until it has printed n lines, and then presses
// Ctrl-C.
func (f *fake) interrupted(t *testing.T, n int, args ...string) (lines []string, code int) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	out, in := io.Pipe()
	ended := make(chan int, 1)
	go func() {
		ended <- Process{
			Args: append([]string{"-monitor", f.address}, args...), Env: func(string) string { return "" },
			Stdin: strings.NewReader(""), Stdout: in, Stderr: io.Discard,
		}.Run(ctx)
		_ = in.Close()
	}()
	scanner := bufio.NewScanner(out)
	for len(lines) < n && scanner.Scan() {
		lines = append(lines, scanner.Text())
		if f.shown != nil {
			f.shown(len(lines))
		}
	}
	cancel()
	_, _ = io.Copy(io.Discard, out) // to its end
	return lines, <-ended
}

func (f *fake) primaryEvent(t *testing.T) []byte {
	t.Helper()
	return event(t, "7", wire.EventPrimary, wire.PrimaryEvent{Cluster: "c1", MapName: "default", Name: "app1", Address: f.address, Epoch: 3, Version: 9, Serving: true})
}

var founded = registry.HistoryEvent{
	ID: 8, At: time.Date(2026, 3, 4, 5, 6, 7, 89e6, time.UTC), Kind: "promoted", Epoch: 4, Detail: "app1 is\ndown",
	TimelineMS: map[string]float64{"serving": 180.4, "suspected": 30},
}

func TestEvents(t *testing.T) {
	f := newFake(t)
	f.stream("/v1/events", f.primaryEvent(t), event(t, "8", wire.EventHistory, founded), web.AppendComment(nil, "quiet"),
		event(t, "8", wire.EventPrimary, wire.PrimaryEvent{Cluster: "c1", MapName: "default", Name: "app1", Address: f.address, Epoch: 3, Version: 10, Serving: true}),
		event(t, "8", wire.EventPrimary, wire.PrimaryEvent{MapName: "default", Epoch: 3}))
	lines, code := f.interrupted(t, 3, "-events")
	require.Equal(t, problem.ExitDone, code)
	require.Regexp(t, `^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}Z  primary is app1 at `+f.address+`, epoch 3$`, lines[0])
	require.Equal(t, "2026-03-04 05:06:07.089Z  promoted: app1 is down (epoch 4) in 180 ms (suspected 30 ms, serving 180 ms)", lines[1])
	require.Contains(t, lines[2], "there is no primary")

	lines, code = f.interrupted(t, 2, "-events", "-o", "json")
	require.Equal(t, problem.ExitDone, code)
	require.JSONEq(t, `{"primary":{"cluster":"c1","map":0,"map_name":"default","name":"app1","address":"`+f.address+`","epoch":3,"version":9,"serving":true}}`, lines[0])
	require.Contains(t, lines[1], `{"history":{"id":8,`)
}

func TestEventsGoOnWhereTheyWere(t *testing.T) {
	f := newFake(t)
	asked := make(chan string, 10)
	f.answers["GET /v1/events"] = func(w http.ResponseWriter, r *http.Request) {
		asked <- r.Header.Get(web.HeaderLastEventID)
		_, _ = w.Write(f.primaryEvent(t)) // which is no news the second time
		if len(asked) < 2 {
			_, _ = w.Write(event(t, "8", wire.EventHistory, founded))
			return
		}
		later := founded
		later.ID, later.Kind = 9, "restarted"
		_, _ = w.Write(event(t, "9", wire.EventHistory, later))
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	}
	lines, code := f.interrupted(t, 3, "-events")
	require.Equal(t, problem.ExitDone, code)
	require.Contains(t, lines[0], "primary is app1")
	require.Contains(t, lines[1], "promoted: ")
	require.Contains(t, lines[2], "restarted: ")
	require.Empty(t, <-asked)
	require.Equal(t, "8", <-asked)
}

func TestEventsOfNobody(t *testing.T) {
	f := newFake(t)
	f.on("GET /v1/events", problem.Errorf(problem.Overloaded, "too many subscribers"))
	got := f.run(t, "-events", "-timeout", "200ms")
	require.Equal(t, problem.ExitUnavailable, got.code)
	require.Contains(t, got.errors, "no monitor answered at "+f.address+": too many subscribers")

	f.on("GET /v1/events", problem.Errorf(problem.Forbidden, "not for you"))
	got = f.run(t, "-events")
	require.Equal(t, problem.ExitRefused, got.code)
	require.Contains(t, got.errors, "not for you")

	f.stream("/v1/events", web.AppendEvent(nil, "", wire.EventPrimary, []byte("{")))
	got = f.run(t, "-events")
	require.Equal(t, problem.ExitFailed, got.code)
	require.Contains(t, got.errors, "is this a monitor of the same release?")

	f.stream("/v1/events")
	got = f.run(t, "-events", "-timeout", "100ms")
	require.Equal(t, problem.ExitUnavailable, got.code)
	require.Contains(t, got.errors, "the monitor stopped responding")
}

// write has the fake's map changed once the watch has shown it.
func (f *fake) write(t *testing.T, ops ...kv.Op) {
	t.Helper()
	_, err := f.data.Txn(t.Context(), &kv.Txn{Then: ops})
	require.NoError(t, err)
}

func TestWatch(t *testing.T) {
	for form, want := range map[string][]string{
		"table": {
			"2          is      p/a = 1",
			"4          set     p/a = a b",
			"4          set     p/b = (1 bytes)",
			"5          deleted p/a",
		},
		"json": {
			`{"snapshot":true,"reset":true,"complete":true,"revision":"3","changes":[{"key":"p/a","value":"1"}]}`,
			`{"revision":"4","changes":[{"key":"p/a","value":"a\nb"},{"key":"p/b","base64":"/w=="}]}`,
			`{"revision":"5","changes":[{"key":"p/a","deleted":true}]}`,
		},
	} {
		t.Run(form, func(t *testing.T) {
			f := newFake(t)
			f.write(t, kv.Op{Kind: kv.OpPut, Key: "p/a", Value: "1"})
			f.write(t, kv.Op{Kind: kv.OpPut, Key: "other", Value: "1"})
			f.shown = func(lines int) {
				if lines == 1 {
					f.write(t, kv.Op{Kind: kv.OpPut, Key: "p/a", Value: "a\nb"}, kv.Op{Kind: kv.OpPut, Key: "p/b", Value: "\xff"})
					f.write(t, kv.Op{Kind: kv.OpDelete, Key: "p/a"})
				}
			}
			lines, code := f.interrupted(t, len(want), "-watch", "-prefix", "p/", "-o", form)
			require.Equal(t, problem.ExitDone, code)
			require.Equal(t, want, lines)
		})
	}
}

func TestAWatchThatCannotBegin(t *testing.T) {
	f := newFake(t)
	f.stream("/v1/events")
	got := f.run(t, "-watch", "-timeout", "200ms")
	require.Equal(t, problem.ExitUnavailable, got.code)
	require.Contains(t, got.errors, "no answer within 200ms")

	got = f.run(t, "-watch", "-prefix", strings.Repeat("p", 2000))
	require.Equal(t, problem.ExitUsage, got.code)
	require.Contains(t, got.errors, "a key has 1 to 1024 bytes")

	got = f.run(t, "-get", "k", "-prefix", "p")
	require.Equal(t, problem.ExitUsage, got.code)
	require.Contains(t, got.errors, "-prefix belongs to -delete and -list and -watch, and the action is -get")
}
