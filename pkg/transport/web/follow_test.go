package web

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

// The next monitor continues behind the last event that was taken.
func TestFollower(t *testing.T) {
	asked := make(chan string, 10) // the last id, by each request
	monitor := func(answer func(w http.ResponseWriter)) string {
		srv := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			asked <- r.Header.Get(HeaderLastEventID)
			answer(w)
		}))
		t.Cleanup(srv.Close)
		return strings.TrimPrefix(srv.URL, "http://")
	}
	says := func(ids ...string) func(w http.ResponseWriter) {
		return func(w http.ResponseWriter) {
			for _, id := range ids {
				_, _ = w.Write(AppendEvent(AppendComment(nil, "quiet"), id, "x", []byte(id)))
			}
		}
	}
	refused, unwanted, enough := problem.Errorf(problem.Overloaded, "not now"), errors.New("not this one"), errors.New("enough")
	m1, m2, m3 := monitor(says("7", "8")), monitor(func(w http.ResponseWriter) { WriteError(w, refused) }), monitor(says("9", "10"))
	var taken, left []string
	f := EventStream{HTTP: http.DefaultClient, Monitors: []string{m1, m2, m3}}
	f.Take = func(monitor string, e Event) error {
		if e.Name == "" {
			return nil
		}
		if e.ID == "10" {
			return unwanted
		}
		taken = append(taken, monitor+" "+e.ID)
		return nil
	}
	f.Lost = func(monitor string, why error) error {
		left = append(left, monitor+": "+why.Error())
		if len(left) == 3 {
			return enough
		}
		return nil
	}
	require.Equal(t, enough, f.Run(t.Context()))
	require.Equal(t, []string{m1 + " 7", m1 + " 8", m3 + " 9"}, taken)
	require.Equal(t, []string{m1 + ": it ended the stream of events", m2 + ": not now", m3 + ": not this one"}, left)
	for _, last := range []string{"", "8", "8"} {
		require.Equal(t, last, <-asked)
	}

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.Equal(t, context.Canceled, f.Run(ctx))
}

// Each monitor is asked at once, and the next rounds are slower and slower.
func TestPausesOfAFollower(t *testing.T) {
	const ms = time.Millisecond
	f := EventStream{Monitors: []string{"m1", "m2"}}
	for failures, want := range []time.Duration{0, 0, 20 * ms, 20 * ms, 40 * ms, 40 * ms, 80 * ms, 80 * ms, 160 * ms, 160 * ms, 320 * ms, 320 * ms, 500 * ms} {
		require.Equal(t, want, f.pause(failures), failures)
	}
	require.Equal(t, maxPause, f.pause(1<<40))
}
