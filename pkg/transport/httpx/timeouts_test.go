package httpx

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
)

// withServer runs test in a synctest bubble with a connection to a server for h. durations receives the duration of each
// request.
func withServer(t *testing.T, h http.HandlerFunc, test func(t *testing.T, conn net.Conn, durations <-chan time.Duration)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		n := memnet.New(1)
		ln, err := n.Host("m").Listen(t.Context(), "m:80")
		require.NoError(t, err)
		durations := make(chan time.Duration, 2)
		srv := &http.Server{
			ReadHeaderTimeout: time.Second, ReadTimeout: BodyTimeout, IdleTimeout: time.Hour,
			Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				start := time.Now()
				h(w, r)
				durations <- time.Since(start)
			}),
		}
		var serving sync.WaitGroup
		serving.Go(func() { _ = srv.Serve(ln) })
		conn, err := n.Host("caller").Dial(t.Context(), "tcp", "m:80")
		require.NoError(t, err)
		defer func() {
			_ = conn.Close()
			_ = srv.Close()
			serving.Wait()
			time.Sleep(time.Second) // net/http lingers after a response that closes its connection
			n.Close()
		}()
		test(t, conn, durations)
	})
}

// readBodyHandler returns a handler that sleeps for wait, reads the whole body and then works for a minute.
func readBodyHandler(t *testing.T, wait time.Duration) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if wait > 0 {
			time.Sleep(wait)
			ResetBodyDeadline(w)
		}
		if _, err := io.Copy(io.Discard, BodyReader(w, r, 4<<20)); err != nil {
			if !errors.Is(err, os.ErrDeadlineExceeded) {
				t.Error(err)
			}
			return
		}
		select {
		case <-time.After(time.Minute):
		case <-r.Context().Done():
			t.Error("the deadline outlives the body")
		}
	}
}

// Both a missing body and a trickling body time out.
func TestBodyReader_TimesOutOnStalledBody(t *testing.T) {
	for name, c := range map[string]struct {
		length  string
		drip    time.Duration // interval between bytes; 0 sends none
		wait    time.Duration // delay before the handler reads
		elapsed time.Duration
	}{
		"small":           {"Content-Length: 10", 0, 0, BodyTimeout},
		"small, dripping": {"Content-Length: 10", 2 * time.Second, 0, BodyTimeout},
		"small, late":     {"Content-Length: 10", 0, 15 * time.Second, 15*time.Second + BodyTimeout},
		"large":           {"Content-Length: 1048576", 0, 0, BodyTimeout},
		"large, dripping": {"Content-Length: 1048576", BodyTimeout - time.Second, 0, BodyTimeout + 16*time.Second},
		"chunked":         {"Transfer-Encoding: chunked", 0, 0, BodyTimeout},
	} {
		t.Run(name, func(t *testing.T) {
			withServer(t, readBodyHandler(t, c.wait), func(t *testing.T, conn net.Conn, durations <-chan time.Duration) {
				_, err := fmt.Fprintf(conn, "PUT / HTTP/1.1\r\nHost: m\r\n%s\r\n\r\n", c.length)
				require.NoError(t, err)
				for {
					var drip <-chan time.Time
					if c.drip > 0 {
						drip = time.After(c.drip)
					}
					select {
					case elapsed := <-durations:
						require.Equal(t, c.elapsed, elapsed)
						return
					case <-drip:
						_, _ = conn.Write([]byte("x"))
					}
				}
			})
		})
	}
}

// Once the body has arrived, the handler runs without a deadline.
func TestBodyReader_ClearsDeadlineAfterBody(t *testing.T) {
	for _, size := range []int{0, 10, 1 << 20} {
		withServer(t, readBodyHandler(t, 0), func(t *testing.T, conn net.Conn, durations <-chan time.Duration) {
			in := bufio.NewReader(conn)
			for range 2 {
				_, err := fmt.Fprintf(conn, "PUT / HTTP/1.1\r\nHost: m\r\nContent-Length: %d\r\n\r\n", size)
				require.NoError(t, err)
				for sent := 0; sent < size; sent += (size + 2) / 3 {
					time.Sleep(3 * time.Second)
					_, err = conn.Write(make([]byte, min((size+2)/3, size-sent)))
					require.NoError(t, err)
				}
				_, err = http.ReadResponse(in, nil)
				require.NoError(t, err)
				require.GreaterOrEqual(t, <-durations, time.Minute)
				time.Sleep(time.Minute)
			}
		})
	}
}

func TestBodyReader_SetsNoDeadlineForBufferedBody(t *testing.T) {
	body := bytes.Repeat([]byte("x"), 1<<20)
	withServer(t, func(w http.ResponseWriter, r *http.Request) {
		if _, err := io.Copy(io.Discard, BodyReader(w, r, 4<<20)); err != nil {
			t.Error(err)
		}
		r.Body = BufferedBody(body)
		readBodyHandler(t, 0)(w, r)
	}, func(t *testing.T, conn net.Conn, durations <-chan time.Duration) {
		_, err := fmt.Fprintf(conn, "PUT / HTTP/1.1\r\nHost: m\r\nContent-Length: %d\r\n\r\n%s", len(body), body)
		require.NoError(t, err)
		require.Equal(t, time.Minute, <-durations)
	})
}

// A long response times out if it is never read, but completes if it is read slowly.
func TestResponseBodyWriter_TimesOutOnlyWithoutProgress(t *testing.T) {
	const size = 1 << 20
	response := func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(ResponseBodyWriter(w, size), strings.Repeat("x", size))
	}
	withServer(t, response, func(t *testing.T, conn net.Conn, durations <-chan time.Duration) {
		_, err := io.WriteString(conn, "GET / HTTP/1.1\r\nHost: m\r\n\r\n")
		require.NoError(t, err)
		require.Equal(t, ResponseTimeout, <-durations)
	})
	withServer(t, response, func(t *testing.T, conn net.Conn, durations <-chan time.Duration) {
		_, err := io.WriteString(conn, "GET / HTTP/1.1\r\nHost: m\r\n\r\n")
		require.NoError(t, err)
		res, err := http.ReadResponse(bufio.NewReader(conn), nil)
		require.NoError(t, err)
		got := 0
		for err == nil {
			time.Sleep(ResponseTimeout - time.Second)
			var n int
			n, err = io.ReadFull(res.Body, make([]byte, 2*ResponseChunk))
			got += n
		}
		require.ErrorIs(t, err, io.EOF)
		require.Equal(t, size, got)
		<-durations
	})
}

func TestResponseBodyWriter_PassesThroughWithoutDeadlineSupport(t *testing.T) {
	w := httptest.NewRecorder()
	require.Equal(t, http.ResponseWriter(w), ResponseBodyWriter(w, 10))
	require.Equal(t, http.ResponseWriter(w), ResponseBodyWriter(w, -1))
}
