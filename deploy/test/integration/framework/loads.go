package framework

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

// Load writes through a monitor and reads back from every process until it is stopped.
type Load struct {
	Cancel context.CancelFunc
	Wg     sync.WaitGroup
}

// StartLoad starts the writers. Each reads back its acknowledged writes from the monitor and the nodes in turn, and
// every successful read must reflect the write.
func (c Clients) StartLoad(name string, writers int) *Load {
	ctx, cancel := context.WithCancel(context.Background())
	l := &Load{Cancel: cancel}
	via := c.LoadTarget
	addrs := []string{via}
	for _, n := range c.Nodes.Names() {
		addrs = append(addrs, NodeAt(n))
	}
	for w := range writers {
		l.Wg.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				key := fmt.Sprintf("%s-%d-%d", name, w, i)
				if c.Put(via, key, "v") == "" {
					c.readBack(addrs[(i+w)%len(addrs)], key)
				}
				c.accessSharedKey(via, addrs[(i+2*w)%len(addrs)], fmt.Sprintf("%s-%d-%d", name, w, i), i)
				time.Sleep(ScaledInterval(c.T, c.LoadInterval))
			}
		})
	}
	c.T.Cleanup(l.Stop) // avoid leaking goroutines if the test fails
	return l
}

// readBack checks that a read reflects an acknowledged write. A failed read is not an error.
func (c Clients) readBack(addr, key string) {
	resp := c.HTTP.SendWithin(2*time.Second, http.MethodGet, addr+"/v1/kv/"+key, "")
	if resp.Err == nil && (resp.Status == http.StatusNotFound || (resp.Status == http.StatusOK && string(resp.Body) != "v")) {
		c.Logs.LogAction(addr + " served a stale read: " + key)
		c.T.Errorf("a stale read at %s: %s is %d", addr, key, resp.Status)
	}
}

// Stop ends the load, and waits for its requests.
func (l *Load) Stop() {
	l.Cancel()
	l.Wg.Wait()
}

// MeasurePause returns the longest interval without an acknowledged write while fn runs. It starts a write every 5 ms,
// without waiting for earlier ones.
func (c Clients) MeasurePause(name string, fn func()) time.Duration {
	return c.MeasurePauseWithInterval(5*time.Millisecond, name, fn)
}

// MeasurePauseWithInterval is like Clients.MeasurePause with a custom write interval. A longer interval can only increase the
// result.
func (c Clients) MeasurePauseWithInterval(interval time.Duration, name string, fn func()) time.Duration {
	var mu sync.Mutex
	last, longest := time.Now(), time.Duration(0)
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	wg.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			wg.Go(func() {
				if c.Put(c.LoadTarget, fmt.Sprintf("%s-%d", name, i), "v") == "" {
					mu.Lock()
					longest, last = max(longest, time.Since(last)), time.Now()
					mu.Unlock()
				}
			})
			time.Sleep(interval)
		}
	})
	fn()
	cancel()
	wg.Wait()
	return max(longest, time.Since(last))
}

// Writer sequentially writes 1, 2, 3, ... to one key of a map.
type Writer struct {
	Name       string
	Acked      int
	MaxLatency atomic.Int64 // slowest write, in nanoseconds
	Failed     []string
}

// StartWriters starts a writer for each map. They run until stop is called.
func (c Clients) StartWriters(names ...string) (all map[string]*Writer, stop func()) {
	all, ended := map[string]*Writer{}, make(chan struct{})
	var running sync.WaitGroup
	for _, name := range names {
		w := &Writer{Name: name}
		all[name] = w
		running.Go(func() {
			for {
				select {
				case <-ended:
					return
				case <-time.After(ScaledInterval(c.T, 5*time.Millisecond)):
				}
				start := time.Now()
				resp := c.HTTP.Send(http.MethodPut, c.LoadTarget+wire.PathMaps+"/"+name+"/kv/n", fmt.Sprint(w.Acked+1))
				w.MaxLatency.Store(max(w.MaxLatency.Load(), int64(time.Since(start))))
				if resp.Code() != "" {
					w.Failed = append(w.Failed, fmt.Sprintf("%s: %s", time.Now().Format("05.000"), resp.Body))
					continue
				}
				w.Acked++
			}
		})
	}
	return all, sync.OnceFunc(func() { close(ended); running.Wait() })
}

// WriteBurst lets each writer overwrite its own key with size bytes until d has passed. It then deletes the keys, and
// returns the responses to the writes.
func (c Clients) WriteBurst(via string, writers, size int, d time.Duration) (responses []Response) {
	value, end := strings.Repeat("x", size), time.Now().Add(d)

	var mu sync.Mutex
	var wg sync.WaitGroup
	for w := range writers {
		wg.Go(func() {
			key := fmt.Sprint(StrictPrefix, "burst-", w)
			for time.Now().Before(end) {
				resp := c.HTTP.Put(via, key, value)
				mu.Lock()
				responses = append(responses, resp)
				mu.Unlock()
				time.Sleep(50 * time.Millisecond) // Without a standby, a write takes no virtual time.
			}
			c.HTTP.Send(http.MethodDelete, via+"/v1/kv/"+key, "")
		})
	}
	wg.Wait()
	return responses
}

// CountReadsByNode reads a key n times through the monitor and counts the responses per node.
func (c Clients) CountReadsByNode(n int) map[string]int {
	c.T.Helper()
	counts := map[string]int{}
	for range n {
		resp := c.HTTP.Get(MonitorAddress, "k")
		require.Empty(c.T, resp.Code())
		require.Equal(c.T, "v", string(resp.Body))
		counts[resp.Header.Get(wire.HeaderNode)]++
	}
	return counts
}
