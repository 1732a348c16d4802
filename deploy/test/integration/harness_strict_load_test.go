package integration

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// The keys of a strict load, and the number of callers of each kind.
const (
	strictPrefix  = "strict-"
	sharedCounter = strictPrefix + "count-all"
	callersOfKind = 3
	// strictPause is the interval between one caller's requests. Together, the callers send one about every 1.5 ms.
	strictPause = 20 * time.Millisecond
)

// strictLoad sends requests through the monitor like an application that never expects an error, so any failure is a
// violation. It never retries on error, but resends requests at random to check that they are applied only once.
type strictLoad struct {
	c      *cluster
	ctx    context.Context
	cancel context.CancelFunc
	work   sync.WaitGroup

	mu       sync.Mutex        // guards the fields below
	want     map[string]string // last acknowledged value, by key
	adds     int               // acknowledged increments of the shared counter
	calls    int
	findings []string
	longest  time.Duration // slowest call
}

// startStrict starts plain writers, private and shared compare-and-swap counters, writers that use idempotency keys,
// and readers.
func (c *cluster) startStrict() *strictLoad {
	l := &strictLoad{c: c, want: map[string]string{}}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	c.t.Cleanup(l.end) // avoid leaking goroutines if the test fails
	for i := range callersOfKind {
		rng := rand.New(rand.NewPCG(c.seed, uint64(i)))
		l.repeat(func(n int) { l.plain(fmt.Sprint(strictPrefix, "plain-", i), n) })
		l.repeat(l.counter(fmt.Sprint(strictPrefix, "count-", i)))
		l.repeat(l.keyed(fmt.Sprint(strictPrefix, "keyed-", i), rng))
		l.repeat(l.reader(fmt.Sprint(strictPrefix, "plain-", i)))
		l.repeat(func(int) { l.addOne() })
	}
	return l
}

func (l *strictLoad) repeat(call func(n int)) {
	l.work.Go(func() {
		for n := 1; l.ctx.Err() == nil; n++ {
			call(n)
			time.Sleep(paced(strictPause))
		}
	})
}

func (l *strictLoad) end() {
	l.cancel()
	l.work.Wait()
}

// call sends one request and records a violation unless it succeeds or returns allowedStatus.
func (l *strictLoad) call(method, key, body string, allowedStatus int, header ...string) response {
	began := time.Now()
	a := l.c.http.send(method, monitorAddress+"/v1/kv/"+key, body, header...)
	took := time.Since(began)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.calls++
	l.longest = max(l.longest, took)
	if a.err != nil || (a.code() != "" && a.status != allowedStatus) {
		l.fail("%s %s %s %q after %s: %v", method, key, body, header, took, a.failure())
	}
	return a
}

// fail records a violation. The caller must hold l.mu.
func (l *strictLoad) fail(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	l.c.logs.note("violation: " + text)
	l.findings = append(l.findings, text)
}

// acknowledged records the latest acknowledged value of key.
func (l *strictLoad) acknowledged(key, value string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.want[key] = value
}

func (l *strictLoad) plain(key string, n int) {
	if value := strconv.Itoa(n); l.call(http.MethodPut, key, value, 0).code() == "" {
		l.acknowledged(key, value)
	}
}

// counter increments key using compare-and-swap on the previous ETag, so a spurious acknowledgement or a duplicated
// write breaks the chain.
func (l *strictLoad) counter(key string) func(int) {
	condition := []string{"If-None-Match", "*"}
	return func(n int) {
		a := l.call(http.MethodPut, key, strconv.Itoa(n), 0, condition...)
		if a.code() == "" {
			l.acknowledged(key, strconv.Itoa(n))
			condition = []string{"If-Match", a.header.Get("ETag")}
		}
	}
}

// addOne increments the shared counter, whose final value must equal the number of successes.
func (l *strictLoad) addOne() {
	a := l.call(http.MethodGet, sharedCounter, "", http.StatusNotFound)
	condition, n := []string{"If-None-Match", "*"}, 0
	if a.status == http.StatusOK {
		condition = []string{"If-Match", a.header.Get("ETag")}
		n, _ = strconv.Atoi(string(a.body)) // an invalid number shows up in the final sum
	}
	a = l.call(http.MethodPut, sharedCounter, strconv.Itoa(n+1), http.StatusPreconditionFailed, condition...)
	if a.code() == "" {
		l.mu.Lock()
		l.adds++
		l.mu.Unlock()
	}
}

// keyed writes with idempotency keys and resends some requests, including ones that have since been overwritten. A
// resent request must return the original response and must not restore the old value.
func (l *strictLoad) keyed(key string, rng *rand.Rand) func(int) {
	etags := map[int]string{}
	write := func(n int) {
		id := fmt.Sprint(key, "/", n)
		a := l.call(http.MethodPut, key, strconv.Itoa(n), 0, wire.HeaderKey, id)
		etag := a.header.Get("ETag")
		if before, repeated := etags[n]; repeated && etag != before && a.code() == "" {
			l.mu.Lock()
			l.fail("%s returned %s, but %s when resent", id, before, etag)
			l.mu.Unlock()
		}
		etags[n] = etag
	}
	return func(n int) {
		write(n)
		l.acknowledged(key, strconv.Itoa(n))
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
		least, _ := strconv.Atoi(l.want[key]) // 0 if unset
		l.mu.Unlock()
		a := l.call(http.MethodGet, key, "", http.StatusNotFound)
		n, _ := strconv.Atoi(string(a.body))
		if a.status != http.StatusOK {
			n = 0
		}
		if a.err == nil && n < max(least, latest) {
			l.mu.Lock()
			l.fail("%s read %d after %d was observed", key, n, max(least, latest))
			l.mu.Unlock()
		}
		latest = max(latest, n)
	}
}

// stopAndVerify stops the load and asserts that no request failed, no acknowledged write was lost and no write was
// applied twice. It returns the longest request latency.
func (l *strictLoad) stopAndVerify() time.Duration {
	l.c.t.Helper()
	l.end()
	require.Empty(l.c.t, l.findings, "of %d requests", l.calls)
	require.Greater(l.c.t, l.calls, scaledCount(100))
	l.c.verify()
	s, err := l.c.http.replica(l.c.mapStatus().InSync[0])
	require.NoError(l.c.t, err)
	for key, value := range l.want {
		require.Equal(l.c.t, value, s.values[key], key)
	}
	require.Equal(l.c.t, strconv.Itoa(l.adds), s.values[sharedCounter], "each successful increment must be applied exactly once")
	return l.longest
}

// admin sends an admin request to the first monitor.
func (c *cluster) admin(method, path, body string) response {
	c.logs.note(strings.TrimSpace("admin request: " + path + " " + body))
	return c.http.send(method, monitorAddress+path, body)
}

// mustAdmin sends an admin request and asserts success.
func (c *cluster) mustAdmin(method, path, body string) {
	c.t.Helper()
	a := c.admin(method, path, body)
	require.Equal(c.t, problem.Code(""), a.code(), "%s %s: %s", path, body, a.body)
}

func (c *cluster) switchover() {
	c.t.Helper()
	c.mustAdmin(http.MethodPost, "/v1/switchover", "")
}

func (c *cluster) maintain(name string, on bool) {
	c.t.Helper()
	c.mustAdmin(http.MethodPut, "/v1/nodes/"+name+"/maintenance", fmt.Sprintf(`{"on":%t}`, on))
}

func (c *cluster) pauseFailover(on bool) {
	c.t.Helper()
	c.mustAdmin(http.MethodPatch, "/v1/config", fmt.Sprintf(`{"paused":%t}`, on))
}

// terminate shuts a node down like SIGTERM, which lets it hand over first.
func (c *cluster) terminate(name string) {
	c.t.Helper()
	c.logs.note(name + " is shutting down")
	c.stopNode(name)
}
