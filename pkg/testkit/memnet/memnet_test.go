package memnet

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func requireNoData(t *testing.T, c net.Conn) {
	t.Helper()
	require.NoError(t, c.SetReadDeadline(time.Now().Add(time.Hour)))
	require.ErrorIs(t, read(c), os.ErrDeadlineExceeded)
}

func TestFilter_DropsOnlyNewConnections(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		a, b := connect(t, n)
		n.Filter("b", true)
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		_, err := n.Host("a").Dial(ctx, "tcp", "b:1")
		require.ErrorIs(t, err, context.DeadlineExceeded)
		mustWrite(t, a, "x")
		mustRead(t, b, "x")
		n.Filter("b", false)
		connect(t, n)
	})
}

func TestForget_BlackholesExistingConnections(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		a, b := connect(t, n)
		n.DropConnState("a", "b")
		mustWrite(t, b, "x")
		require.NoError(t, b.Close())
		requireNoData(t, a)
		a, b = connect(t, n)
		mustWrite(t, a, "x")
		mustRead(t, b, "x")
	})
}

func TestMTU_BlocksStreamAfterOversizedSegment(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		a, b := connect(t, n)
		n.SetLink("a", "b", Link{MTU: 3, Delay: time.Millisecond}) // Earlier segments are still in flight.
		mustWrite(t, a, "123")
		mustWrite(t, a, "1234")
		mustWrite(t, a, "1")
		mustRead(t, b, "123")
		requireNoData(t, b)
	})
}

// serve runs an HTTP server at b:80 until stop is called.
func serve(t *testing.T, n *Net, h http.Handler) (stop func()) {
	t.Helper()
	ln, err := n.Host("b").Listen(t.Context(), "b:80")
	require.NoError(t, err)
	s := &http.Server{Handler: h, ReadHeaderTimeout: time.Second}
	var wg sync.WaitGroup
	wg.Go(func() { _ = s.Serve(ln) })
	return func() {
		require.NoError(t, s.Shutdown(t.Context()))
		wg.Wait()
	}
}

func client(n *Net) (*http.Client, func()) {
	tr := &http.Transport{DialContext: n.Host("a").Dial}
	return &http.Client{Transport: tr}, tr.CloseIdleConnections
}

func get(ctx context.Context, c *http.Client, url string) (string, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return "", err
	}
	res, err := c.Do(req)
	if err != nil {
		return "", err
	}
	defer res.Body.Close()
	b, err := io.ReadAll(res.Body)
	return string(b), err
}

func TestHTTP_ServesKeepAliveAndLargeRequests(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		stop := serve(t, n, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			b, _ := io.ReadAll(r.Body)
			_, _ = fmt.Fprintf(w, "%s %d", r.URL.Path, len(b))
		}))
		defer stop()
		c, idle := client(n)
		defer idle()
		for range 3 {
			got, err := get(t.Context(), c, "http://b:80/x")
			require.NoError(t, err)
			require.Equal(t, "/x 0", got)
		}
		require.Equal(t, 1, n.OpenConnections(), "connections are kept alive")

		req, err := http.NewRequestWithContext(t.Context(), http.MethodPut, "http://b:80/big", strings.NewReader(strings.Repeat("x", 2<<20)))
		require.NoError(t, err)
		res, err := c.Do(req)
		require.NoError(t, err)
		defer res.Body.Close()
		b, err := io.ReadAll(res.Body)
		require.NoError(t, err)
		require.Equal(t, "/big 2097152", string(b))
	})
}

func TestHTTP_TimesOutOnFrozenServer(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		stop := serve(t, n, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			_, _ = io.WriteString(w, "answer")
		}))
		defer stop()
		c, idle := client(n)
		defer idle()
		n.Freeze("b")
		start := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		_, err := get(ctx, c, "http://b:80/")
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, 100*time.Millisecond, time.Since(start))
		n.Unfreeze("b")
		got, err := get(t.Context(), c, "http://b:80/")
		require.NoError(t, err)
		require.Equal(t, "answer", got)
	})
}

func TestHTTP_ClientObservesCrash(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		arrived, release := make(chan struct{}), make(chan struct{})
		stop := serve(t, n, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
			close(arrived)
			<-release
		}))
		defer stop()
		defer close(release)
		c, idle := client(n)
		defer idle()
		failed := make(chan error, 1)
		go func() { _, err := get(t.Context(), c, "http://b:80/"); failed <- err }()
		<-arrived
		n.Crash("b")
		require.Error(t, <-failed)
		synctest.Wait() // the server has released its listener
		_, err := get(t.Context(), c, "http://b:80/")
		require.ErrorIs(t, err, syscall.ECONNREFUSED)
	})
}

func TestHTTP_SupportsUpgrade(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		stop := serve(t, n, http.HandlerFunc(echoUpgraded))
		defer stop()
		c, err := n.Host("a").Dial(t.Context(), "tcp", "b:80")
		require.NoError(t, err)
		defer c.Close()
		mustWrite(t, c, "GET /stream HTTP/1.1\r\nHost: b\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\nearly")
		r := bufio.NewReader(c)
		res, err := http.ReadResponse(r, nil)
		require.NoError(t, err)
		require.NoError(t, res.Body.Close())
		require.Equal(t, http.StatusSwitchingProtocols, res.StatusCode)
		mustWrite(t, c, " late")
		require.NoError(t, c.(*conn).CloseWrite())
		got, err := io.ReadAll(r)
		require.NoError(t, err)
		require.Equal(t, "early late", string(got))
	})
}

// echoUpgraded hijacks the connection and echoes its input.
func echoUpgraded(w http.ResponseWriter, _ *http.Request) {
	c, rw, err := http.NewResponseController(w).Hijack()
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	defer c.Close()
	_, _ = io.WriteString(c, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n")
	_, _ = io.Copy(struct{ net.Conn }{c}, rw.Reader)
}
