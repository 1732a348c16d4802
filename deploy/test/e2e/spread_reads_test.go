package e2e

import (
	"context"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/transport/wire"
)

// spreadReads configures three nodes and has the monitor distribute reads across them.
func spreadReads(_ *fixture, o *cluster.Options) {
	o.Nodes = 3
	o.MonitorFlags = append(o.MonitorFlags, "-reads", "spread")
}

// TestSpreadReads_SurviveNodeFaults disrupts a standby and the primary while reads are spread across three nodes. No
// request through the monitor may fail, no read may be stale, and each node must serve its share after recovery.
func TestSpreadReads_SurviveNodeFaults(t *testing.T) {
	f := startCluster(t, shortExpiry, spreadReads)
	f.put(requestTimeout, f.MonitorURL(), "read", "v")
	readers := f.startReaders(4)
	f.runDisruptions([]disruption{
		{"freeze of a standby", func(f *fixture) { f.excludeOneStandby(f.freeze, f.unfreeze) }},
		{"switchover", func(f *fixture) { f.replacePrimary(f.switchOver, func(string) {}) }},
		{"stop of a standby", func(f *fixture) { f.excludeOneStandby(f.terminate, func(n string) { f.start(n) }) }},
		{"kill of the primary", func(f *fixture) { f.replacePrimary(func(p string) { f.kill(p) }, func(p string) { f.start(p) }) }},
		{"kill of a standby", func(f *fixture) { f.excludeOneStandby(func(n string) { f.kill(n) }, func(n string) { f.start(n) }) }},
	})
	require.Empty(t, readers(), "failed reads")
	f.awaitBalancedReads()
}

// excludeOneStandby applies do to a standby, waits until the others continue without it, and calls undo.
func (f *fixture) excludeOneStandby(do, undo func(standby string)) {
	f.t.Helper()
	primary := f.mapStatus().Primary
	standby := slices.DeleteFunc(f.Nodes(), func(n string) bool { return n == primary })[0]
	do(standby)
	f.awaitInSync(slices.DeleteFunc(f.Nodes(), func(n string) bool { return n == standby })...)
	f.awaitWrites(20)
	undo(standby)
}

// startReaders continuously reads a key through the monitor. The returned function stops the readers and returns the
// failures.
func (f *fixture) startReaders(readers int) (end func() []string) {
	ctx, cancel := context.WithCancel(f.t.Context())
	var wg sync.WaitGroup
	var mu sync.Mutex // guards failures
	var failures []string
	for range readers {
		wg.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(5 * time.Millisecond) {
				if status, text := f.call(requestTimeout, http.MethodGet, f.MonitorURL()+"/v1/kv/read", ""); status != http.StatusOK || text != "v" {
					mu.Lock()
					failures = append(failures, text)
					mu.Unlock()
				}
			}
		})
	}
	end = func() []string {
		cancel()
		wg.Wait()
		return failures
	}
	f.t.Cleanup(func() { end() })
	return end
}

// awaitBalancedReads waits until each node serves roughly a third of the reads.
func (f *fixture) awaitBalancedReads() {
	f.t.Helper()
	f.await("reads are balanced", func() bool {
		counts := map[string]int{}
		for range 300 {
			counts[f.servingNode()]++
		}
		return min(counts["app1"], counts["app2"], counts["app3"]) >= 50
	})
}

// servingNode sends a read and returns the name of the node that served it.
func (f *fixture) servingNode() string {
	f.t.Helper()
	req, err := http.NewRequestWithContext(f.t.Context(), http.MethodGet, f.MonitorURL()+"/v1/kv/read", nil)
	require.NoError(f.t, err)
	res, err := f.http.Do(req)
	require.NoError(f.t, err)
	defer res.Body.Close()
	require.Equal(f.t, http.StatusOK, res.StatusCode)
	return res.Header.Get(wire.HeaderNode)
}
