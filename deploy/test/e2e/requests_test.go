package e2e

import (
	"bufio"
	"context"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/understudy"
)

// endpoints returns the URLs of all processes.
func (f *fixture) endpoints() []string {
	var all []string
	for _, p := range f.Processes() {
		all = append(all, p.URL)
	}
	return all
}

// send sends a request with the given headers and returns the response's status and body.
func (f *fixture) send(method, url, body string, header http.Header) (status int, response string) {
	f.t.Helper()
	ctx, cancel := context.WithTimeout(f.t.Context(), requestTimeout)
	defer cancel()
	r, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	require.NoError(f.t, err)
	r.Header = header
	res, err := f.http.Do(r)
	require.NoError(f.t, err)
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	require.NoError(f.t, err)
	return res.StatusCode, string(text)
}

// Requests that no replica would accept are rejected by the first process that receives them.
func TestInvalidRequests_DoNotAffectOthers(t *testing.T) {
	f := startCluster(t)
	f.startLoad()
	var etags []string
	for range 101 {
		etags = append(etags, `"1"`)
	}
	for _, endpoint := range f.endpoints() {
		for name, c := range map[string]struct {
			method, path string
			header       http.Header
			status       int
			want         string
		}{
			"a long key":                   {"GET", "/v1/kv/" + strings.Repeat("k", 17_000), nil, 413, "17000 bytes"},
			"a write of a long key":        {"PUT", "/v1/kv/" + strings.Repeat("k", 17_000), nil, 413, "17000 bytes"},
			"many conditions":              {"GET", "/v1/kv/name", http.Header{"If-None-Match": etags}, 400, "more than 100 ETags"},
			"write with many conditions":   {"PUT", "/v1/kv/name", http.Header{"If-None-Match": etags}, 400, "more than 100 ETags"},
			"watch from a future revision": {"GET", "/v1/watch?since=1000000", nil, 400, "is in the future"},
		} {
			status, response := f.send(c.method, endpoint+c.path, "", c.header)
			require.Equal(t, c.status, status, "%s: %s", name, response)
			require.Contains(t, response, c.want, name)
		}
	}
	f.stopLoad()
	counts := f.ledger.Counts()
	require.Zero(t, counts.Rejected+counts.Unknown, "the load had no error")
	f.checkConsistency()
}

// curl -d sends a form content type even for a JSON body.
func TestPatch_AcceptsFormContentType(t *testing.T) {
	f := startCluster(t)
	for i, endpoint := range f.endpoints() {
		name := "Grace" + strings.Repeat("!", i)
		status, response := f.send("PATCH", endpoint+"/v1/state", `{"name":"`+name+`"}`, http.Header{"Content-Type": {"application/x-www-form-urlencoded"}})
		require.Equal(t, http.StatusOK, status, response)
		require.Contains(t, response, `"name":"`+name+`"`)
	}
}

// slowReader limits reads to rate bytes per second.
type slowReader struct {
	r         io.Reader
	rate      int
	start     time.Time
	bytesRead int
}

// Read implements [io.Reader].
func (s *slowReader) Read(p []byte) (int, error) {
	if s.bytesRead == 0 {
		s.start = time.Now()
	}
	n, err := s.r.Read(p[:min(len(p), 32<<10)])
	s.bytesRead += n
	time.Sleep(time.Until(s.start.Add(time.Duration(s.bytesRead) * time.Second / time.Duration(s.rate))))
	return n, err
}

// A watcher that reads 2 MB/s receives an 8 MB event and the events after it.
func TestWatch_SlowReaderReceivesLargeEvent(t *testing.T) {
	f := startCluster(t)
	var wg sync.WaitGroup
	for _, endpoint := range f.endpoints() {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, endpoint+"/v1/watch?prefix=large", nil)
		require.NoError(t, err)
		res, err := f.http.Do(r)
		require.NoError(t, err)
		require.Equal(t, http.StatusOK, res.StatusCode)
		wg.Go(func() {
			defer res.Body.Close()
			in := bufio.NewReader(&slowReader{r: res.Body, rate: 2_000_000})
			for got := ""; !strings.Contains(got, `"key":"large-end"`); {
				line, err := in.ReadString('\n')
				if err != nil {
					t.Errorf("%s: %v", endpoint, err)
					return
				}
				got = line[:min(len(line), 200)]
			}
		})
	}
	large := `{"large-0":"` + strings.Repeat("x", 1_000_000) + `"`
	for _, n := range []string{"1", "2", "3", "4", "5", "6", "7"} {
		large += `,"large-` + n + `":"` + strings.Repeat("x", 1_000_000) + `"`
	}
	status, _ := f.call(requestTimeout, http.MethodPatch, f.MonitorURL()+"/v1/state", large+"}")
	require.Equal(t, http.StatusOK, status)
	require.Equal(t, http.StatusNoContent, f.put(requestTimeout, f.MonitorURL(), "large-end", "x"))
	wg.Wait()
}

// Large responses in progress, from the monitor and from the nodes, complete during a rolling restart.
func TestRollingRestart_FailsNoRequest(t *testing.T) {
	f := startCluster(t)
	for i := range 16 {
		require.Equal(t, http.StatusNoContent, f.put(requestTimeout, f.MonitorURL(), "long-"+string(rune('a'+i)), strings.Repeat("x", 1_000_000)))
	}
	f.startLoad()
	for _, node := range []string{"app1", "app2"} {
		var wg sync.WaitGroup
		for _, endpoint := range []string{f.MonitorURL(), f.URL(node)} {
			r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, endpoint+"/v1/state", nil)
			require.NoError(t, err)
			res, err := f.http.Do(r)
			require.NoError(t, err)
			wg.Go(func() {
				defer res.Body.Close()
				n, err := io.Copy(io.Discard, &slowReader{r: res.Body, rate: 16_000_000})
				if err != nil || n < 16_000_000 {
					t.Errorf("%s, with %s: %d bytes, %v", endpoint, node, n, err)
				}
			})
		}
		require.NoError(t, f.Terminate(node))
		wg.Wait()
		f.start(node)
		f.awaitInSync("app1", "app2")
		f.awaitWrites(20)
	}
	f.stopLoad()
	counts := f.ledger.Counts()
	require.Zero(t, counts.Rejected+counts.Unknown)
	f.checkConsistency()
}

// A client opened while the monitors have no registry works once the registry is rebuilt.
func TestClient_WorksAfterRegistryRebuild(t *testing.T) {
	f := startCluster(t)
	f.kill("m1")
	f.wipe("m1")
	f.start("m1")
	f.await("the monitor knows the nodes", func() bool { return strings.Contains(f.client("status").stdout, "understudy cluster recover") })
	c, err := understudy.Open(understudy.Options{
		Monitors: []string{strings.TrimPrefix(f.MonitorURL(), "http://")}, RequestTimeout: time.Second,
		SecretFile: f.SecretFile(),
	})
	require.NoError(t, err)
	defer c.Close()
	_, err = c.Put(t.Context(), "early", []byte("x"))
	require.Error(t, err)
	require.NotErrorIs(t, err, understudy.ErrOutcomeUnknown)
	o := f.client("cluster", "recover", "--to", "app1", "--reason", "the disk is lost")
	require.Zero(t, o.code, o.stderr)
	f.await("the client writes", func() bool { _, err := c.Put(t.Context(), "late", []byte("x")); return err == nil })
	require.False(t, f.hasKey("app1", "early"))
}

// Without a primary, nothing is applied, and the CLI must report that for any --timeout.
func TestClientTimeout_ReportsNotAppliedWithoutPrimary(t *testing.T) {
	f := startCluster(t, withFlags([]string{"-request-timeout", "2s"}, nil))
	f.kill("app1", "app2")
	f.await("the primary is missed", func() bool { return !f.mapStatus().Serving })
	for _, timeout := range []string{"300ms", "1900ms", "2s", "2100ms", "4s"} {
		o := f.client("--timeout", timeout, "put", "name", "Eve")
		require.Equal(t, exitUnavailable, o.code, "%s: %s", timeout, o.stderr)
		require.NotContains(t, o.stderr, "may or may not", timeout)
	}
}
