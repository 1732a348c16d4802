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

// spreading has three nodes, whose reads through the monitor go to all.
func spreading(_ *story, o *cluster.Options) {
	o.Nodes = 3
	o.MonitorFlags = append(o.MonitorFlags, "-reads", "spread")
}

// TestSpreadReads has things happen to a standby and to the primary of three while
// reads go to all of them: writes and reads through the monitor are answered, no
// read is stale, and each node answers its share once all is well.
func TestSpreadReads(t *testing.T) {
	s := tell(t, quickExpiry, spreading)
	s.put(soon, s.Monitor(), "read", "v")
	readers := s.readAlways(4)
	s.noneFails([]happening{
		{"freeze of a standby", func(s *story) { s.without(s.freeze, s.thaw) }},
		{"switchover", func(s *story) { s.replace(s.switchOver, func(string) {}) }},
		{"stop of a standby", func(s *story) { s.without(s.terminate, func(n string) { s.start(n) }) }},
		{"kill of the primary", func(s *story) { s.replace(func(p string) { s.kill(p) }, func(p string) { s.start(p) }) }},
		{"kill of a standby", func(s *story) { s.without(func(n string) { s.kill(n) }, func(n string) { s.start(n) }) }},
	})
	require.Empty(t, readers(), "reads that were not answered")
	s.answeredByAll()
}

// without has the others go on without a standby, and undoes what they did without
// it for.
func (s *story) without(do, undo func(standby string)) {
	s.t.Helper()
	primary := s.mapView().Primary
	standby := slices.DeleteFunc(s.Nodes(), func(n string) bool { return n == primary })[0]
	do(standby)
	s.awaitInSync(slices.DeleteFunc(s.Nodes(), func(n string) bool { return n == standby })...)
	s.moreAcknowledged(20)
	undo(standby)
}

// readAlways reads a key through the monitor, again and again. Its end returns what
// was no answer.
func (s *story) readAlways(readers int) (end func() []string) {
	ctx, cancel := context.WithCancel(s.t.Context())
	var reading sync.WaitGroup
	var mu sync.Mutex // guards failures
	var failures []string
	for range readers {
		reading.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(5 * time.Millisecond) {
				if status, text := s.call(soon, http.MethodGet, s.Monitor()+"/v1/kv/read", ""); status != http.StatusOK || text != "v" {
					mu.Lock()
					failures = append(failures, text)
					mu.Unlock()
				}
			}
		})
	}
	end = func() []string {
		cancel()
		reading.Wait()
		return failures
	}
	s.t.Cleanup(func() { end() })
	return end
}

// answeredByAll waits until each of the nodes answers every third read.
func (s *story) answeredByAll() {
	s.t.Helper()
	s.await("each answers its share", func() bool {
		counts := map[string]int{}
		for range 300 {
			counts[s.answerer()]++
		}
		return min(counts["app1"], counts["app2"], counts["app3"]) >= 50
	})
}

// answerer returns the name of the node that answers a read.
func (s *story) answerer() string {
	s.t.Helper()
	req, err := http.NewRequestWithContext(s.t.Context(), http.MethodGet, s.Monitor()+"/v1/kv/read", nil)
	require.NoError(s.t, err)
	res, err := s.http.Do(req)
	require.NoError(s.t, err)
	defer res.Body.Close()
	require.Equal(s.t, http.StatusOK, res.StatusCode)
	return res.Header.Get(wire.HeaderNode)
}
