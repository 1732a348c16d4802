package httpd

import (
	"bufio"
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
)

// startServer runs Serve on loopback. stop cancels it and returns its error.
func startServer(t *testing.T, opts Options) (address string, stop func() error) {
	t.Helper()
	ln, err := daemon.TCP().Listen(t.Context(), "127.0.0.1:0")
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- Serve(ctx, ln, opts) }()
	stop = sync.OnceValue(func() error {
		cancel()
		return <-done
	})
	t.Cleanup(func() { _ = stop() })
	return ln.Addr().String(), stop
}

func get(url string) (string, error) { return getAs(url, "") }

// getAs is like get, but overrides the Host header.
func getAs(url, host string) (string, error) {
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	req, err := http.NewRequestWithContext(context.Background(), http.MethodGet, url, nil)
	if err != nil {
		return "", err
	}
	req.Host = host
	res, err := client.Do(req)
	if err != nil {
		return "", err
	}
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	return string(body), err
}

func TestServe_RespondsAndStops(t *testing.T) {
	address, stop := startServer(t, Options{
		Handler:   http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _, _ = io.WriteString(w, r.Host) }),
		HostNames: []string{"db.example.org:80"}, GracePeriod: time.Second,
	})
	body, err := get("http://" + address)
	require.NoError(t, err)
	require.Equal(t, address, body)
	for name, response := range map[string]string{"db.example.org": "db.example.org", "evil.example": "evil.example is not a host name of this process"} {
		body, err = getAs("http://"+address, name)
		require.NoError(t, err)
		require.Contains(t, body, response)
	}
	require.NoError(t, stop())
	_, err = get("http://" + address)
	require.Error(t, err, "the listener is closed")
}

func TestServe_LimitsHeaders(t *testing.T) {
	address, _ := startServer(t, Options{Handler: http.NotFoundHandler(), GracePeriod: time.Second})
	many := func(n int) (fields string) {
		for i := range n {
			fields += "x" + strconv.Itoa(i) + ":\r\n"
		}
		return fields
	}
	for fields, status := range map[string]string{
		"x: " + strings.Repeat("x", maxHeaderBytes) + "\r\n":       "404",
		"x: " + strings.Repeat("x", maxHeaderBytes+5<<10) + "\r\n": "431",
		many(maxHeaderFields - 1):                                  "404",
		many(maxHeaderFields):                                      "404",
		many(maxHeaderFields + 1):                                  "413",
		many(2*maxHeaderFields + 1):                                "431",
	} {
		conn, err := daemon.TCP().Dial(t.Context(), "tcp", address)
		require.NoError(t, err)
		_, err = io.WriteString(conn, "GET /health HTTP/1.1\r\nHost: localhost\r\n"+fields+"\r\n")
		require.NoError(t, err)
		line, err := bufio.NewReader(conn).ReadString('\n')
		require.NoError(t, err)
		require.Contains(t, line, status)
		require.NoError(t, conn.Close())
	}
}

func TestServe_DrainsRequests(t *testing.T) {
	started, release := make(chan struct{}), make(chan struct{})
	address, stop := startServer(t, Options{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			close(started)
			<-release
			_, _ = io.WriteString(w, "finished")
		}),
		GracePeriod: 10 * time.Second,
	})
	response := make(chan string, 1)
	go func() {
		body, _ := get("http://" + address)
		response <- body
	}()
	<-started
	stopped := make(chan error, 1)
	go func() { stopped <- stop() }()
	select {
	case err := <-stopped:
		t.Fatalf("Serve returned while a request was in flight: %v", err)
	case <-time.After(20 * time.Millisecond):
	}
	close(release)
	require.NoError(t, <-stopped)
	require.Equal(t, "finished", <-response)
}

func TestServe_CancelsRequestsAfterGracePeriod(t *testing.T) {
	started, canceled := make(chan struct{}), make(chan struct{})
	address, stop := startServer(t, Options{
		Handler: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			close(started)
			<-r.Context().Done()
			close(canceled)
		}),
		GracePeriod: 10 * time.Millisecond,
	})
	response := make(chan error, 1)
	go func() {
		_, err := get("http://" + address)
		response <- err
	}()
	<-started
	require.NoError(t, stop())
	<-canceled
	require.Error(t, <-response)
}

func TestServe_KeepsHijackedConnections(t *testing.T) {
	hijacked := make(chan net.Conn, 1)
	address, stop := startServer(t, Options{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			c, _, err := http.NewResponseController(w).Hijack()
			if err == nil {
				hijacked <- c
			}
		}),
		GracePeriod: 10 * time.Second,
	})
	client, err := daemon.TCP().Dial(t.Context(), "tcp", address)
	require.NoError(t, err)
	defer client.Close()
	_, err = io.WriteString(client, "GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
	require.NoError(t, err)
	server := <-hijacked
	defer server.Close()
	require.NoError(t, stop())
	_, err = io.WriteString(server, "still here\n")
	require.NoError(t, err)
	line, err := bufio.NewReader(client).ReadString('\n')
	require.NoError(t, err)
	require.Equal(t, "still here\n", line)
}

func TestServe_ReportsListenerError(t *testing.T) {
	ln, err := daemon.TCP().Listen(t.Context(), "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, ln.Close())
	require.ErrorContains(t, Serve(t.Context(), ln, Options{Handler: http.NotFoundHandler()}), "use of closed")
}

func TestServe_LogsThroughZerolog(t *testing.T) {
	var out bytes.Buffer // written by one connection's goroutine, read after Serve has returned
	address, stop := startServer(t, Options{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(http.StatusNoContent)
			w.WriteHeader(http.StatusNoContent)
		}),
		Log:         zerolog.New(zerolog.SyncWriter(&out)),
		GracePeriod: time.Second,
	})
	_, err := get("http://" + address)
	require.NoError(t, err)
	require.NoError(t, stop())
	require.Contains(t, out.String(), `"message":"http connection failed"`)
	require.Contains(t, out.String(), "superfluous")
}

// A panic indicates a violated invariant, so the process must exit rather than keep serving. The test re-executes
// itself as that process.
func TestServe_HandlerPanicExitsProcess(t *testing.T) {
	const child = "UNDERSTUDY_TEST_CRASH"
	if os.Getenv(child) != "" {
		address, _ := startServer(t, Options{
			Handler: http.HandlerFunc(func(http.ResponseWriter, *http.Request) { panic("an invariant is broken") }),
		})
		_, _ = get("http://" + address)
		return
	}
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	cmd := exec.CommandContext(ctx, os.Args[0], "-test.run=^TestServe_HandlerPanicExitsProcess$")
	cmd.Env = append(os.Environ(), child+"=1")
	out, err := cmd.CombinedOutput()
	require.Error(t, err, "%s", out)
	require.Contains(t, string(out), "an invariant is broken")
}
