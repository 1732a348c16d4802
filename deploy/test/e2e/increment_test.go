package e2e

import (
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/understudy"
)

// Sixteen clients increment one key while the primary is killed or frozen ten times. Half use the library, and half use
// HTTP through the monitor. None retries, and together they must receive each number from 1 to the total exactly once.
func TestIncrement_ReturnsEverySumOnce(t *testing.T) {
	f := startCluster(t, shortExpiry)
	var clients sync.WaitGroup
	var stopped atomic.Bool
	stop := func() {
		stopped.Store(true)
		clients.Wait()
	}
	defer stop()

	var total atomic.Int64
	sums := make([][]int64, 16)
	for i := range sums {
		increment := f.incrementByHTTP
		if i%2 == 0 {
			increment = f.incrementByLibrary()
		}

		clients.Go(func() {
			for !stopped.Load() {
				sum, err := increment()
				if err != nil {
					t.Errorf("client %d: %v", i, err)
					return
				}
				sums[i] = append(sums[i], sum)
				total.Add(1)
				time.Sleep(5 * time.Millisecond)
			}
		})
	}
	awaitProgress := func() {
		goal := total.Load() + 50
		f.await("more increments are acknowledged", func() bool { return total.Load() >= goal || t.Failed() })
	}

	for round := range 10 {
		fail, repair := f.freeze, f.unfreeze
		if round%2 == 0 {
			fail = func(name string) { f.kill(name) }
			repair = func(name string) { f.start(name) }
		}

		awaitProgress()
		f.roles()
		before := f.awaitServing()
		fail(before.Primary)
		if f.awaitSuccessor(before) {
			awaitProgress()
		}
		repair(before.Primary)
	}
	stop()

	// One more increment shows that nothing was applied without a response.
	last, err := f.incrementByHTTP()
	require.NoError(t, err)
	for i, sum := range append(slices.Sorted(slices.Values(slices.Concat(sums...))), last) {
		require.EqualValues(t, i+1, sum)
	}
	t.Log(last, "increments")
}

// incrementByLibrary opens a client, and returns a function that increments the key n with it.
func (f *fixture) incrementByLibrary() func() (int64, error) {
	f.t.Helper()
	c, err := understudy.Open(understudy.Options{Monitors: []string{strings.TrimPrefix(f.MonitorURL(), "http://")}, SecretFile: f.SecretFile()})
	require.NoError(f.t, err)
	f.t.Cleanup(c.Close)
	return func() (int64, error) { return c.Increment(f.t.Context(), "n", 1) }
}

// incrementByHTTP increments the key n through the monitor.
func (f *fixture) incrementByHTTP() (int64, error) {
	req, err := http.NewRequestWithContext(f.t.Context(), http.MethodPost, f.MonitorURL()+"/v1/kv/n?increment=1", nil)
	if err != nil {
		return 0, err
	}
	res, err := f.http.Do(req)
	if err != nil {
		return 0, err
	}
	defer res.Body.Close()

	body, err := io.ReadAll(res.Body)
	if err != nil {
		return 0, err
	}
	return strconv.ParseInt(string(body), 10, 64) // The error quotes an error response.
}
