package integration

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strconv"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

// The keys of a strict load, and the number of callers of each kind.
const (
	strictPrefix   = "strict-"
	sharedCounter  = strictPrefix + "count-all"
	callersPerKind = 3
	// strictInterval is the interval between one caller's requests. Together, the callers send one about every 1.5 ms.
	strictInterval = 20 * time.Millisecond
)

// strictLoad sends requests through the monitor like an application that never expects an error, so any failure is a
// violation. It never retries on error, but resends requests at random to check that they are applied only once.
type strictLoad struct {
	c      *cluster
	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu         sync.Mutex        // guards the fields below
	want       map[string]string // last acknowledged value, by key
	increments int               // acknowledged increments of the shared counter
	calls      int
	violations []string
	maxLatency time.Duration // slowest call
}

// startStrictLoad starts plain writers, private and shared compare-and-swap counters, writers that use idempotency keys,
// and readers.
func (c *cluster) startStrictLoad() *strictLoad {
	l := &strictLoad{c: c, want: map[string]string{}}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	c.t.Cleanup(l.stop) // avoid leaking goroutines if the test fails
	for i := range callersPerKind {
		rng := rand.New(rand.NewPCG(c.seed, uint64(i)))
		l.repeat(func(n int) { l.plainWrite(fmt.Sprint(strictPrefix, "plain-", i), n) })
		l.repeat(l.counter(fmt.Sprint(strictPrefix, "count-", i)))
		l.repeat(l.idempotentWriter(fmt.Sprint(strictPrefix, "keyed-", i), rng))
		l.repeat(l.reader(fmt.Sprint(strictPrefix, "plain-", i)))
		l.repeat(func(int) { l.incrementShared() })
	}
	return l
}

func (l *strictLoad) repeat(call func(n int)) {
	l.wg.Go(func() {
		for n := 1; l.ctx.Err() == nil; n++ {
			call(n)
			time.Sleep(scaledInterval(strictInterval))
		}
	})
}

func (l *strictLoad) stop() {
	l.cancel()
	l.wg.Wait()
}

// call sends one request and records a violation unless it succeeds or returns allowedStatus.
func (l *strictLoad) call(method, key, body string, allowedStatus int, header ...string) response {
	start := time.Now()
	resp := l.c.http.send(method, monitorAddress+"/v1/kv/"+key, body, header...)
	elapsed := time.Since(start)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.calls++
	l.maxLatency = max(l.maxLatency, elapsed)
	if resp.err != nil || (resp.code() != "" && resp.status != allowedStatus) {
		l.fail("%s %s %s %q after %s: %v", method, key, body, header, elapsed, resp.failure())
	}
	return resp
}

// fail records a violation. The caller must hold l.mu.
func (l *strictLoad) fail(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	l.c.logs.logAction("violation: " + text)
	l.violations = append(l.violations, text)
}

// recordAck records the latest acknowledged value of key.
func (l *strictLoad) recordAck(key, value string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.want[key] = value
}

func (l *strictLoad) plainWrite(key string, n int) {
	if value := strconv.Itoa(n); l.call(http.MethodPut, key, value, 0).code() == "" {
		l.recordAck(key, value)
	}
}

// counter increments key using compare-and-swap on the previous ETag, so a spurious acknowledgement or a duplicated
// write breaks the chain.
func (l *strictLoad) counter(key string) func(int) {
	condition := []string{"If-None-Match", "*"}
	return func(n int) {
		resp := l.call(http.MethodPut, key, strconv.Itoa(n), 0, condition...)
		if resp.code() == "" {
			l.recordAck(key, strconv.Itoa(n))
			condition = []string{"If-Match", resp.header.Get("ETag")}
		}
	}
}

// incrementShared increments the shared counter, whose final value must equal the number of successes.
func (l *strictLoad) incrementShared() {
	resp := l.call(http.MethodGet, sharedCounter, "", http.StatusNotFound)
	condition, n := []string{"If-None-Match", "*"}, 0
	if resp.status == http.StatusOK {
		condition = []string{"If-Match", resp.header.Get("ETag")}
		n, _ = strconv.Atoi(string(resp.body)) // an invalid number shows up in the final sum
	}
	resp = l.call(http.MethodPut, sharedCounter, strconv.Itoa(n+1), http.StatusPreconditionFailed, condition...)
	if resp.code() == "" {
		l.mu.Lock()
		l.increments++
		l.mu.Unlock()
	}
}

// idempotentWriter writes with idempotency keys and resends some requests, including ones that have since been
// overwritten. A resent request must return the original response and must not restore the old value.
func (l *strictLoad) idempotentWriter(key string, rng *rand.Rand) func(int) {
	etags := map[int]string{}
	write := func(n int) {
		id := fmt.Sprint(key, "/", n)
		resp := l.call(http.MethodPut, key, strconv.Itoa(n), 0, wire.HeaderKey, id)
		etag := resp.header.Get("ETag")
		if before, repeated := etags[n]; repeated && etag != before && resp.code() == "" {
			l.mu.Lock()
			l.fail("%s returned %s, but %s when resent", id, before, etag)
			l.mu.Unlock()
		}
		etags[n] = etag
	}
	return func(n int) {
		write(n)
		l.recordAck(key, strconv.Itoa(n))
		for range rng.IntN(3) {
			write(max(1, n-rng.IntN(3)))
		}
	}
}

// reader reads another caller's key and checks that its value never decreases.
func (l *strictLoad) reader(key string) func(int) {
	latest := 0
	return func(int) {
		l.mu.Lock()
		minValue, _ := strconv.Atoi(l.want[key]) // 0 if unset
		l.mu.Unlock()
		resp := l.call(http.MethodGet, key, "", http.StatusNotFound)
		n, _ := strconv.Atoi(string(resp.body))
		if resp.status != http.StatusOK {
			n = 0
		}
		if resp.err == nil && n < max(minValue, latest) {
			l.mu.Lock()
			l.fail("%s read %d after %d was observed", key, n, max(minValue, latest))
			l.mu.Unlock()
		}
		latest = max(latest, n)
	}
}

// stopAndVerify stops the load and asserts that no request failed, no acknowledged write was lost and no write was
// applied twice. It returns the longest request latency.
func (l *strictLoad) stopAndVerify() time.Duration {
	l.c.t.Helper()
	l.stop()
	require.Empty(l.c.t, l.violations, "of %d requests", l.calls)
	require.Greater(l.c.t, l.calls, scaledCount(100))
	l.c.verify()
	s, err := l.c.http.replica(l.c.mapStatus().InSync[0])
	require.NoError(l.c.t, err)
	for key, value := range l.want {
		require.Equal(l.c.t, value, s.values[key], key)
	}
	require.Equal(l.c.t, strconv.Itoa(l.increments), s.values[sharedCounter], "each successful increment must be applied exactly once")
	return l.maxLatency
}
