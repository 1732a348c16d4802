package e2e

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"
)

// staleReadChecker writes an increasing counter through the monitor and reads it at the nodes. A read must not return
// less than the value acknowledged before the read started.
type staleReadChecker struct {
	http *http.Client

	mu    sync.Mutex // guards the fields below
	key   string
	floor int // highest acknowledged value of key; 0 if none
	reads int
	stale []string
}

// startStaleReadCheck writes the counter and reads it at all nodes. The returned function stops both and fails the test
// if any read was stale.
func (f *fixture) startStaleReadCheck() (verify func()) {
	f.t.Helper()
	c := &staleReadChecker{key: "clock/0", http: &http.Client{
		Timeout: time.Second, Transport: &http.Transport{DialContext: f.Dial},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}
	end := make(chan struct{})
	var wg sync.WaitGroup
	repeat := func(do func(n int)) {
		wg.Go(func() {
			for n := 1; ; n++ {
				select {
				case <-end:
					return
				case <-time.After(5 * time.Millisecond):
					do(n)
				}
			}
		})
	}
	repeat(func(n int) { f.writeCounter(c, n) })
	for _, node := range f.Nodes() {
		repeat(func(int) { f.readCounter(c, node) })
	}
	stop := sync.OnceFunc(func() {
		close(end)
		wg.Wait()
		c.http.CloseIdleConnections()
	})
	f.t.Cleanup(stop)
	return func() {
		f.t.Helper()
		f.await("the counter has been read", func() bool {
			c.mu.Lock()
			defer c.mu.Unlock()
			return c.reads > 10
		})
		stop()
		require.Empty(f.t, c.stale)
	}
}

// writeCounter writes the next value. A write with an unknown outcome may be applied late, so the checker then switches
// to a new key.
func (f *fixture) writeCounter(c *staleReadChecker, n int) {
	key, _ := c.current()
	status, _ := c.send(http.MethodPut, f.MonitorURL(), key, strconv.Itoa(n))
	c.mu.Lock()
	defer c.mu.Unlock()
	if status == http.StatusNoContent {
		c.floor = n
		return
	}
	c.key, c.floor = fmt.Sprintf("clock/%d", n), 0
}

// send sends a request on a persistent connection. The status is 0 if there was no response.
func (c *staleReadChecker) send(method, addr, key, value string) (status int, body string) {
	req, err := http.NewRequestWithContext(context.Background(), method, addr+"/v1/kv/"+key, strings.NewReader(value))
	if err != nil {
		return 0, err.Error()
	}
	res, err := c.http.Do(req)
	if err != nil {
		return 0, err.Error()
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	if err != nil {
		return 0, err.Error()
	}
	return res.StatusCode, string(text)
}

func (c *staleReadChecker) current() (key string, floor int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.key, c.floor
}

func (f *fixture) readCounter(c *staleReadChecker, node string) {
	key, floor := c.current()
	status, body := c.send(http.MethodGet, f.URL(node), key, "")
	if status != http.StatusOK && status != http.StatusNotFound {
		return // the node declined the read
	}
	n, _ := strconv.Atoi(body) // 0 if the key does not exist
	c.mu.Lock()
	defer c.mu.Unlock()
	c.reads++
	if n < floor {
		c.stale = append(c.stale, fmt.Sprintf("stale read: %s returned %d for %s after %d was acknowledged", node, n, key, floor))
	}
}
