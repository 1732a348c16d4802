package httpd

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// echo is a [Protocol] that echoes its input. A connection counts as used after the first byte beyond the preface.
type echo struct{ done chan struct{} }

func (e echo) ServeConn(ctx context.Context, conn net.Conn, used func(context.Context) error) {
	go func() {
		defer conn.Close()
		first := make([]byte, len(preface)+1)
		if _, err := io.ReadFull(conn, first); err == nil {
			if used(ctx) != nil {
				return
			}
			_, _ = conn.Write(first)
		}
		_, _ = io.Copy(conn, conn) // until the client or Shutdown closes it
	}()
}

func (e echo) Shutdown(context.Context) { close(e.done) }

func (echo) HasCommand(name string) bool {
	return slices.Contains([]string{"AUTH", "GET", "KEYS", "PING"}, strings.ToUpper(name))
}

func TestHTTP2_DetectedByPreface(t *testing.T) {
	two := echo{make(chan struct{})}
	address, stop := startServer(t, Options{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _, _ = io.WriteString(w, r.Method) }),
		HTTP2:   two, GracePeriod: time.Second,
	})
	body, err := get("http://" + address)
	require.NoError(t, err)
	require.Equal(t, "GET", body)

	text := bytes.Repeat([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n and more"), 1000)
	for _, first := range []int{len(text), len(preface) + 3, len(preface), 5} { // size of the first write
		conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", address)
		require.NoError(t, err)
		done := make(chan error, 1)
		go func() {
			_, err := conn.Write(text[:first])
			if err == nil {
				_, err = conn.Write(text[first:])
			}
			done <- err
		}()
		read := make([]byte, len(text))
		_, err = io.ReadFull(conn, read)
		require.NoError(t, err)
		require.NoError(t, <-done)
		require.Equal(t, text, read, "the handler receives the connection from its first byte")
		require.NoError(t, conn.Close())
	}
	require.NoError(t, stop())
	<-two.done
}

// A client that opens many unused connections does not lock out other clients.
func TestHTTP2_EvictsUnusedConnections(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 8}, func(f *fixture) {
		echoes := func(c *client, text string) bool {
			_, _ = io.WriteString(c, text) // errors surface in the response
			got, _ := io.ReadAll(io.LimitReader(c, int64(len(text))))
			return string(got) == text
		}
		user := f.connect("a")
		require.True(t, echoes(user, preface+"1"))
		for range 30 {
			_, err := io.WriteString(f.connect("a"), preface) // never closed by the client
			require.NoError(t, err)
			last := f.connect("a")
			require.True(t, echoes(last, preface+"1"))
			require.NoError(t, last.Close())
		}
		require.True(t, echoes(user, "2"))
		for range 3 {
			require.True(t, echoes(f.connect("a"), preface+"1"))
		}
		require.False(t, echoes(f.connect("a"), preface+"1"), "used connections are not idle, and the account is full")
		require.True(t, echoes(f.connect("b"), preface+"1"))
	})
}

func TestRedis_DetectedByFirstBytes(t *testing.T) {
	const rest = "$4\r\nPING\r\n and enough for the echo to start"
	withFixture(t, fixtureOptions{connections: 100, redis: echo{}}, func(f *fixture) {
		for _, writes := range [][]string{
			{"*1\r\n" + rest},
			{"*", rest},
			{"PING\r\n" + rest},
			{"P", "IN", "G", "\n", rest},
			{"auth password\r\n" + rest},
			{"GET", " key", "\r", "\n" + rest},
			{"GET \"/key\"\r\n" + rest},
			{"KEYS *\n" + rest},
		} {
			c := f.connect("client")
			time.Sleep(time.Hour) // A pool's connection may be idle at first.
			for _, text := range writes {
				_, _ = io.WriteString(c, text)
				synctest.Wait()
			}

			want := strings.Join(writes, "")
			got := make([]byte, len(want))
			_, err := io.ReadFull(c.in, got)
			require.NoError(t, err)
			require.Equal(t, want, string(got))
		}

		// A forged request must not reach the Redis server, whatever its method or body.
		for _, method := range []string{"POST", "PING", "PINGS"} {
			require.Equal(t, http.StatusOK, f.connect("client").roundTrip(method+" /"), method)
		}

		// The header timeout starts with the first byte.
		c := f.connect("client")
		_, _ = io.WriteString(c, "PI")
		start := time.Now()
		_, _ = io.ReadAll(c.in)
		require.Equal(t, readHeaderTimeout, time.Since(start))
	})
}

func TestRedis_NeverReceivesHTTPRequest(t *testing.T) {
	const rest = "\r\nHost: localhost\r\nContent-Length: 9\r\n\r\nGET key\r\n"
	long := strings.Repeat("x", 8<<10)

	for name, test := range map[string]struct {
		writes []string
		status string
	}{
		"split line":         {[]string{"GET", " /", " HT", "TP/1.1"}, "200"},
		"long URL":           {[]string{"GET /?" + long + " HTTP/1.1"}, "200"},
		"oversized URL":      {[]string{"GET /?", long, long, long, long, long + " HTTP/1.1"}, "431"},
		"space in URL":       {[]string{"GET /a b HTTP/1.1"}, "400"},
		"line break in path": {[]string{"GET /a\r\nPING\r\n HTTP/1.1"}, "400"},
		"line break in URL":  {[]string{"GET http://localhost/a b\nPING\n HTTP/1.1"}, "400"},
		"relative path":      {[]string{"GET key", " HTTP/1.1"}, "400"},
		"long relative path": {[]string{"GET " + long + " HTTP/1.1"}, "400"},
		"unknown command":    {[]string{"EHLO localhost"}, "400"},
		"empty line":         {[]string{"\r\nPING"}, "400"},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, fixtureOptions{connections: 100, redis: echo{}}, func(f *fixture) {
				c := f.connect("client")
				for _, text := range append(test.writes, rest) {
					_, _ = io.WriteString(c, text) // The server may have rejected the request already.
					synctest.Wait()
				}

				response, _ := io.ReadAll(c.in)
				require.Regexp(t, "^HTTP/1.1 "+test.status, string(response))
			})
		})
	}
}

func TestRedis_InlineCheckIsReferredToProxy(t *testing.T) {
	withFixture(t, fixtureOptions{connections: 100}, func(f *fixture) {
		for _, line := range []string{"PING\r\n", "auth password\r\n"} {
			c := f.connect("client")
			_, err := io.WriteString(c, line)
			require.NoError(t, err)

			reply, _ := io.ReadAll(c.in)
			require.Contains(t, string(reply), "run understudy proxy")
		}
	})
}

func TestRedis_IsReferredToProxy(t *testing.T) {
	for _, encrypted := range []bool{false, true} {
		withFixture(t, fixtureOptions{connections: 100, encrypted: encrypted}, func(f *fixture) {
			for _, c := range []*client{f.connect("client"), f.dialWith(f.net.Host("client").Dial)} {
				_, err := io.WriteString(c, "*1\r\n$4\r\nPING\r\n")
				require.NoError(t, err)
				reply, _ := io.ReadAll(c.in)
				require.Regexp(t, "^-ERR [^\n]*run understudy proxy[^\n]*\r\n$", string(reply))
			}
		})
	}
}

// lingerer is a [RedisProtocol] that hands over each admitted connection, and returns only when done is closed.
type lingerer struct {
	echo
	admitted chan net.Conn
}

func (l lingerer) ServeConn(ctx context.Context, conn net.Conn, admit func(context.Context) error) {
	defer conn.Close()
	if admit(ctx) == nil {
		l.admitted <- conn
		<-l.done
	}
}

// Learning the outcome of a pop can outlive its connection by a whole outage.
func TestRedis_CloseReleasesQuotaBeforeServeConnReturns(t *testing.T) {
	redis := new(lingerer)
	withFixture(t, fixtureOptions{connections: 2, redis: redis}, func(f *fixture) {
		redis.admitted = make(chan net.Conn)
		redis.done = make(chan struct{})
		defer close(redis.done)

		_, err := io.WriteString(f.connect("a"), "PING\r\n")
		require.NoError(t, err)
		conn := <-redis.admitted
		require.Equal(t, 503, f.connect("a").roundTrip("GET /"))

		require.NoError(t, conn.Close())
		require.Equal(t, 200, f.connect("a").roundTrip("GET /"))
	})
}
