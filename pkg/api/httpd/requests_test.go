package httpd

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/quota"
)

func TestRequest_ChargedAsOneCall(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 100, calls: 16}, func(f *fixture) {
		for _, path := range []string{"/v1/watch", "/v1/maps/m/watch", "/v1/events"} {
			f.connect("a").send("GET " + path + "?slow")
		}
		require.Equal(t, 200, f.connect("a").roundTrip("GET /v1/watch"))
		f.connect("a").send("GET /v1/watch?slow")
		_, _, body := f.connect("a").send("GET /v1/events").readResponse()
		require.Contains(t, body, "a: 4 watches")
		for _, request := range []string{"POST /v3/watch", "GET /metrics", "GET /livez"} {
			f.connect("a").send(request + "?slow")
		}
		last := f.connect("a")
		require.Equal(t, 200, last.roundTrip("GET /v1/kv/a"))
		last.send("GET /internal/rpc?slow", memberHeader)
		require.EqualValues(t, 4, f.ledger.Used(quota.Watches))
		_, _, body = f.connect("a").send("GET /nothing").readResponse()
		require.Contains(t, body, "a: 8 in-flight calls")
		require.Equal(t, 200, f.connect("a").roundTrip("GET /livez"))
		require.Equal(t, 200, f.connect("b").roundTrip("GET /v1/watch"))
	})
}

func TestLogin_LimitsRequestSize(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 8, encrypted: true}, func(f *fixture) {
		post := func(size int, lines ...string) int {
			c := f.connect("a").send("POST /v3/auth/authenticate", append(lines, fmt.Sprint("Content-Length: ", size))...)
			_, _ = io.WriteString(c, strings.Repeat(" ", size))
			return c.readStatus()
		}
		require.Equal(t, []int{200, 200, 413}, []int{post(maxLoginBytes - 1), post(maxLoginBytes), post(maxLoginBytes + 1)})
		require.Equal(t, 200, post(maxLoginBytes+1, f.logins["ann"]))
	})
}

func TestResponse_SetsCrossOriginHeaders(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 2, encrypted: true}, func(f *fixture) {
		check := func(want int, request string, lines ...string) {
			status, header, _ := f.connect("a").send(request, lines...).readResponse()
			require.Equal(t, want, status, request)
			require.Equal(t, []string{"same-origin"}, header["Cross-Origin-Resource-Policy"], request)
			require.Equal(t, []string{"nosniff"}, header["X-Content-Type-Options"], request)
		}
		check(200, "GET /v1/state", f.logins["ann"])
		check(200, "GET /livez")
		check(200, "OPTIONS *")
		check(401, "GET /v1/state")
		check(400, "GET no path")
		check(417, "GET /", "Expect: more")
		check(431, "GET /"+strings.Repeat("x", 2*maxHeaderBytes))
		f.connect("a").send("GET /v1/state?slow", f.logins["ann"])
		check(503, "GET /v1/state", f.logins["ann"])
	})
}

// A client that half-closes its connection after a complete request still expects the response.
func TestRequest_HalfClosedConnection(t *testing.T) {
	var latency time.Duration
	handler := func(w http.ResponseWriter, r *http.Request) {
		select {
		case <-time.After(latency):
			_, _ = io.WriteString(w, "completed")
		case <-r.Context().Done():
			_, _ = io.WriteString(w, "canceled")
		}
	}
	withFixture(t, fixtureOptions{connections: 8, handler: handler}, func(f *fixture) {
		for _, latency = range []time.Duration{time.Millisecond, firstProbeDelay, time.Second, time.Minute} {
			for request, response := range map[string]string{
				"GET /v1/state": "completed", "PUT /v1/kv/a": "completed", "POST /v3/kv/put": "completed",
				"GET /v1/maps/m/kv/a": "completed", "GET /health": "completed",
				"GET /v1/watch": "canceled", "GET /v1/maps/m/watch": "canceled", "POST /v3/watch": "canceled",
				"GET /v1/events": "canceled", "POST /v1/switchover": "canceled",
			} {
				c := f.connect("a").send(request, "Connection: close")
				require.NoError(t, c.Conn.(interface{ CloseWrite() error }).CloseWrite())
				text, err := io.ReadAll(c)
				require.NoError(t, err)
				require.Regexp(t, `(?s)^HTTP/1\.1 200 OK\r\n.*\r\n`+response+`$`, string(text), request)
			}
		}
	})
}

func TestRequest_CanceledOnDisconnect(t *testing.T) {
	for _, encrypted := range []bool{false, true} {
		withFixture(t, fixtureOptions{connections: 8, encrypted: encrypted}, func(f *fixture) {
			c := f.connect("a").send("GET /v1/state?slow", cmp.Or(f.logins["ann"], "Accept: */*"))
			time.Sleep(time.Minute)
			require.EqualValues(t, 1, f.ledger.Used(quota.Calls))
			require.NoError(t, c.Close())
			time.Sleep(4 * firstProbeDelay)
			require.Zero(t, f.ledger.Used(quota.Calls))
			require.Zero(t, f.ledger.Used(quota.Connections))
		})
	}
}

// A client may pipeline many requests and never read their short responses.
func TestResponse_HasWriteDeadline(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 8, handler: func(w http.ResponseWriter, _ *http.Request) {
		_, _ = w.Write(make([]byte, 16<<10))
	}}, func(f *fixture) {
		_, err := io.WriteString(f.connect("a"), strings.Repeat("GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", 100))
		require.NoError(t, err)
		time.Sleep(time.Minute - time.Second)
		require.Equal(t, 1, f.connCount(quota.Address, "a"))
		time.Sleep(2 * time.Second)
		require.Zero(t, f.connCount(quota.Address, "a"))
	})
}

// A response's write deadline remains set on the connection, and must not fail the next response.
func TestResponse_DeadlineResetsAfterPause(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 8, handler: func(http.ResponseWriter, *http.Request) {}}, func(f *fixture) {
		c := f.connect("a")
		for _, pause := range []time.Duration{0, deadlineSlack - 1, deadlineSlack, 90 * time.Second} {
			time.Sleep(pause)
			require.Equal(t, http.StatusOK, c.roundTrip("GET /v1/kv/k"), pause)
		}
	})
}

// Handlers abort like this when a long response fails midway.
func TestRequest_AbortReleasesCharge(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 8, handler: func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }}, func(f *fixture) {
		require.Zero(t, f.connect("a").roundTrip("GET /v1/watch"))
		require.Zero(t, f.ledger.Used(quota.Calls))
	})
}
