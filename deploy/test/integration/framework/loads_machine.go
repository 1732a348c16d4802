package framework

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// MachineLoad runs two clients against a machine, one for its node and one for its monitor. Their writes and history
// are recorded in the ledger, which [Cluster.Verify] checks.
type MachineLoad struct {
	Load

	mu          sync.Mutex    // guards the fields below; not needed after stop
	failures    []string      // failed requests
	maxPause    time.Duration // longest time from a request to that client's next success
	lastSuccess time.Time     // time of the last success
}

// StartLoadAt starts the clients for m. They keep running while m is off, so their requests then fail.
func (c Clients) StartLoadAt(m Machine) *MachineLoad {
	return c.StartLoadThrough(NodeAt(m.Node), MonitorAt(m.Monitor))
}

// StartLoadThrough starts one client per address.
func (c Clients) StartLoadThrough(addresses ...string) *MachineLoad {
	ctx, cancel := context.WithCancel(context.Background())
	l := &MachineLoad{Cancel: cancel}
	first, interval := c.Ledger.Total(), ScaledInterval(c.T, c.LoadInterval)
	for _, addr := range addresses {
		l.Wg.Go(func() {
			var elapsed time.Duration
			for i := 0; ctx.Err() == nil; i++ {
				start, name := time.Now(), fmt.Sprintf("%s-%d-%d", strings.ReplaceAll(addr, ":", "-"), first, i)
				err := c.sendLoadRequest(addr, name, i)
				elapsed += time.Since(start)
				l.record(elapsed, err)
				time.Sleep(interval)
				elapsed += interval
				if err == nil {
					elapsed = 0
				}
			}
		})
	}
	c.T.Cleanup(l.Stop)
	return l
}

// sendLoadRequest sends one request. Depending on step, it writes a new key, writes a shared key or reads a shared key.
// name must be unique.
func (c Clients) sendLoadRequest(addr, name string, step int) error {
	var resp Response
	if step%3 == 0 {
		resp = c.HTTP.Put(addr, name, "v")
		c.Ledger.Record(name, "v", resp)
	} else {
		resp = c.accessSharedKeyWithin(RequestTimeout, addr, addr, name, 2*(step/3)+step%3-1)
	}
	if resp.Code() == "" || (step%3 == 2 && resp.Status == http.StatusNotFound) {
		return nil
	}
	return fmt.Errorf("%s: request %s: %w", time.Now().Format("04:05.000"), name, resp.Failure())
}

func (l *MachineLoad) record(elapsed time.Duration, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.maxPause = max(l.maxPause, elapsed)
	if err != nil {
		l.failures = append(l.failures, err.Error())
	} else {
		l.lastSuccess = time.Now()
	}
}

// SucceededSince reports whether a request succeeded after since.
func (l *MachineLoad) SucceededSince(since time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.lastSuccess.After(since)
}

// RequireNoFailure stops the load, asserts that no request failed, and returns the longest pause.
func (l *MachineLoad) RequireNoFailure(t *testing.T) time.Duration {
	t.Helper()
	l.Stop()
	require.Empty(t, l.failures)
	require.NotZero(t, l.lastSuccess)
	return l.maxPause
}
