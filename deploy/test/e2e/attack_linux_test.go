package e2e

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/secure"
)

const (
	// mostAdded is the most memory that the attack may add to a process, in bytes: twice the
	// budget, since the collector lets the heap double, and some for stacks and the patches.
	mostAdded = 2*quota.DefaultBudget + 64<<20
	// refusals is how many large writes each process refuses to each of its writers.
	refusals = 1
)

// TestHostileClients attacks all processes at once, in every way that makes a process keep
// bytes for a client, while normal clients read and write.
func TestHostileClients(t *testing.T) {
	const limit = 17_000_000 // bytes of the map: it has room for the normal clients only
	f := startClusterAlone(t, with(nil, []string{"-max-bytes", strconv.Itoa(limit)}))
	f.expectAttack()
	epoch := f.awaitView().Epoch
	f.fill()
	before := map[string]int64{}
	for _, p := range f.Processes() {
		before[p.Name] = mostResidentOf(t, p.PID)
	}
	doors := []string{f.MonitorURL(), f.URL("app1"), f.URL("app2")}
	ctx, cancel := context.WithCancel(t.Context())
	var normal, hostile, held sync.WaitGroup
	defer held.Wait()
	defer cancel()
	clients := make([]normalClient, len(doors))
	for i, door := range doors {
		clients[i].url, clients[i].way = door+"/v1/kv/normal-"+strconv.Itoa(i), &http.Transport{DialContext: f.Dial}
		normal.Go(func() { clients[i].run(ctx) })
		a := &attack{s: f, address: strings.TrimPrefix(door, "http://"), ctx: ctx, held: &held}
		hostile.Go(a.run)
		if i == 0 { // the monitor has no copy of the map: it holds what a node has sent
			for range 200 {
				held.Go(func() { a.read("/v1/kv?prefix=patched-&limit=1000") })
			}
		}
	}
	began := time.Now()
	hostile.Wait()
	cancel()
	normal.Wait()
	t.Logf("the attack took %s", time.Since(began).Round(time.Millisecond))
	for _, p := range f.Processes() {
		resident := mostResidentOf(t, p.PID)
		t.Logf("%s had up to %d MiB of memory, and %d MiB before", p.Name, resident>>20, before[p.Name]>>20)
		require.Less(t, resident-before[p.Name], int64(mostAdded), p.Name)
	}
	require.Equal(t, epoch, f.mapView().Epoch, "a needless failover")
	for _, c := range clients {
		t.Logf("%s: written and read %d times, the longest answer after %s", c.url, c.pairs, c.longest)
		require.Empty(t, c.failures)
		require.Positive(t, c.pairs)
	}
}

// expectAttack raises the expiry: an attack shares the processors with the cluster, so a heartbeat
// may be late. That it causes no failover cannot be tested in package bubble, where work takes no time.
func (f *fixture) expectAttack() {
	f.t.Helper()
	f.order("-set", "heartbeat-expiry=2s")
}

// mostResidentOf returns the most memory, in bytes, that a process had since its start.
func mostResidentOf(t *testing.T, pid int) int64 {
	t.Helper()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	require.NoError(t, err)
	for line := range strings.Lines(string(status)) {
		if text, ok := strings.CutPrefix(line, "VmHWM:"); ok {
			kib, err := strconv.ParseInt(strings.TrimSuffix(strings.TrimSpace(text), " kB"), 10, 64)
			require.NoError(t, err)
			return kib << 10
		}
	}
	require.Fail(t, "the system does not tell the memory of a process")
	return 0
}

// patch is a merge patch of 8 MB.
func patch() string {
	var b strings.Builder
	for i := range 8 {
		_, _ = fmt.Fprintf(&b, `%c"patched-%d":"%s"`, "{,"[min(i, 1)], i, strings.Repeat("x", 1_000_000))
	}
	return b.String() + "}"
}

// fill writes values of 1 MiB that JSON writes with six bytes for each, and the patch.
func (f *fixture) fill() {
	f.t.Helper()
	for i := range 8 {
		require.Equal(f.t, http.StatusNoContent, f.put(soon, f.MonitorURL(), "fill-"+strconv.Itoa(i), strings.Repeat("\x01", 1<<20)))
	}
	status, answer := f.call(soon, http.MethodPatch, f.MonitorURL()+"/v1/state", patch())
	require.Equal(f.t, http.StatusOK, status, answer[:min(len(answer), 300)])
}

// normalClient writes a key and reads it back.
type normalClient struct {
	url      string
	way      *http.Transport
	pairs    int
	longest  time.Duration
	failures []string
}

func (c *normalClient) run(ctx context.Context) {
	h := &http.Client{Timeout: soon, Transport: c.way}
	defer h.CloseIdleConnections()
	for ctx.Err() == nil {
		c.pairs++
		value := strconv.Itoa(c.pairs)
		c.ask(h, http.MethodPut, value, "204 ")
		c.ask(h, http.MethodGet, "", "200 "+value)
		time.Sleep(10 * time.Millisecond) // as a client does
	}
}

func (c *normalClient) ask(h *http.Client, method, body, want string) {
	began := time.Now()
	r, err := http.NewRequestWithContext(context.Background(), method, c.url, strings.NewReader(body))
	if err != nil {
		panic(err)
	}
	got := ""
	res, err := h.Do(r)
	if err == nil {
		var text []byte
		text, err = io.ReadAll(res.Body)
		_ = res.Body.Close() // it was read
		got = fmt.Sprintf("%d %s", res.StatusCode, text)
	}
	if err != nil {
		got = err.Error()
	}
	if got != want {
		c.failures = append(c.failures, method+": "+got)
	}
	c.longest = max(c.longest, time.Since(began))
}

// attack is hostile clients of one process. What they keep open ends with ctx.
type attack struct {
	s       *fixture
	address string
	ctx     context.Context
	held    *sync.WaitGroup
}

func (a *attack) run() {
	url := "http://" + a.address
	var opening, writing sync.WaitGroup
	for range 100 {
		opening.Go(a.watch)
	}
	opening.Wait()
	for range 8 {
		a.hold("PATCH /v1/state", 8_000_000, "{", 2*time.Second)
	}
	for range 30 {
		a.hold("GET /v1/kv?prefix=fill-&limit=1000", 0, "", 0)
	}
	writing.Go(func() { a.s.call(soon, http.MethodPatch, url+"/v1/state", patch()) })
	large := strings.Repeat("x", 1<<20)
	for range 8 {
		writing.Go(func() {
			for range refusals {
				a.s.put(soon, url, "refused", large)
			}
		})
	}
	writing.Wait()
	// These take the memory that there is for large requests.
	for range 100 {
		a.hold("PUT /v1/kv/unfinished", len(large), large[1:], 0)
	}
	for range 300 {
		a.hold("GET /v1/kv/fill-0", 0, "", 0)
	}
	time.Sleep(3 * time.Second) // in which the normal clients go on
}

// dial opens a connection that takes little before it is read, and is closed with ctx.
func (a *attack) dial() net.Conn {
	conn, err := a.s.Dial(a.ctx, "tcp", a.address)
	if err != nil {
		return nil
	}
	context.AfterFunc(a.ctx, func() { _ = conn.Close() })
	_ = secure.Socket(conn).(*net.TCPConn).SetReadBuffer(4 << 10)
	return conn
}

// read reads a long answer.
func (a *attack) read(path string) {
	r, err := http.NewRequestWithContext(a.ctx, http.MethodGet, "http://"+a.address+path, nil)
	if err != nil {
		panic(err)
	}
	r.Close = true
	if res, err := a.s.http.Do(r); err == nil {
		_, _ = io.Copy(io.Discard, res.Body) // refused or not: both are attacks
		_ = res.Body.Close()                 // nobody needs the rest
	}
}

// watch begins a watch, and reads no more than the first line of the answer.
func (a *attack) watch() {
	conn := a.dial()
	if conn == nil {
		return
	}
	_, err := io.WriteString(conn, "GET /v1/watch?prefix=patched- HTTP/1.1\r\nHost: localhost\r\n\r\n")
	if err == nil {
		_, _ = bufio.NewReaderSize(conn, 64).ReadString('\n') // refused or not: both are attacks
	}
}

// hold sends a request with a body that does not end, and reads nothing. A byte more comes
// every pause.
func (a *attack) hold(request string, length int, begin string, pause time.Duration) {
	a.held.Go(func() {
		conn := a.dial()
		if conn == nil {
			return
		}
		_, err := fmt.Fprintf(conn, "%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s", request, length, begin)
		for pause > 0 && err == nil {
			select {
			case <-time.After(pause):
				_, err = io.WriteString(conn, " ")
			case <-a.ctx.Done():
				return
			}
		}
	})
}
