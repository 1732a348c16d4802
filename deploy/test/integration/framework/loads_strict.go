package framework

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
	StrictPrefix   = "strict-"
	sharedCounter  = StrictPrefix + "count-all"
	callersPerKind = 3
	// strictInterval is the interval between one caller's requests. Together, the callers send one about every 1.5 ms.
	strictInterval = 20 * time.Millisecond
)

// StrictLoad sends requests through the monitor like an application that never expects an error, so any failure is a
// violation. It never retries on error, but resends requests at random to check that they are applied only once.
type StrictLoad struct {
	c      *Cluster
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

// StartStrictLoad starts plain writers, private and shared compare-and-swap counters, writers that use idempotency keys,
// and readers.
func (c Clients) StartStrictLoad() *StrictLoad {
	l := &StrictLoad{c: c.Cluster, want: map[string]string{}}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	c.T.Cleanup(l.stop) // avoid leaking goroutines if the test fails
	for i := range callersPerKind {
		rng := rand.New(rand.NewPCG(c.Seed, uint64(i)))
		l.repeat(func(n int) { l.plainWrite(fmt.Sprint(StrictPrefix, "plain-", i), n) })
		l.repeat(l.counter(fmt.Sprint(StrictPrefix, "count-", i)))
		l.repeat(l.idempotentWriter(fmt.Sprint(StrictPrefix, "keyed-", i), rng))
		l.repeat(l.reader(fmt.Sprint(StrictPrefix, "plain-", i)))
		l.repeat(func(int) { l.incrementShared() })
	}
	return l
}

func (l *StrictLoad) repeat(call func(n int)) {
	l.wg.Go(func() {
		for n := 1; l.ctx.Err() == nil; n++ {
			call(n)
			time.Sleep(ScaledInterval(l.c.T, strictInterval))
		}
	})
}

func (l *StrictLoad) stop() {
	l.cancel()
	l.wg.Wait()
}

// call sends one request and records a violation unless it succeeds or returns allowedStatus.
func (l *StrictLoad) call(method, key, body string, allowedStatus int, header ...string) Response {
	start := time.Now()
	resp := l.c.HTTP.Send(method, MonitorAddress+"/v1/kv/"+key, body, header...)
	elapsed := time.Since(start)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.calls++
	l.maxLatency = max(l.maxLatency, elapsed)
	if resp.Err != nil || (resp.Code() != "" && resp.Status != allowedStatus) {
		l.fail("%s %s %s %q after %s: %v", method, key, body, header, elapsed, resp.Failure())
	}
	return resp
}

// fail records a violation. The caller must hold l.mu.
func (l *StrictLoad) fail(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	l.c.Logs.LogAction("violation: " + text)
	l.violations = append(l.violations, text)
}

// recordAck records the latest acknowledged value of key.
func (l *StrictLoad) recordAck(key, value string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.want[key] = value
}

func (l *StrictLoad) plainWrite(key string, n int) {
	if value := strconv.Itoa(n); l.call(http.MethodPut, key, value, 0).Code() == "" {
		l.recordAck(key, value)
	}
}

// counter increments key using compare-and-swap on the previous ETag, so a spurious acknowledgement or a duplicated
// write breaks the chain.
func (l *StrictLoad) counter(key string) func(int) {
	condition := []string{"If-None-Match", "*"}
	return func(n int) {
		resp := l.call(http.MethodPut, key, strconv.Itoa(n), 0, condition...)
		if resp.Code() == "" {
			l.recordAck(key, strconv.Itoa(n))
			condition = []string{"If-Match", resp.Header.Get("ETag")}
		}
	}
}

// incrementShared increments the shared counter, whose final value must equal the number of successes.
func (l *StrictLoad) incrementShared() {
	resp := l.call(http.MethodGet, sharedCounter, "", http.StatusNotFound)
	condition, n := []string{"If-None-Match", "*"}, 0
	if resp.Status == http.StatusOK {
		condition = []string{"If-Match", resp.Header.Get("ETag")}
		n, _ = strconv.Atoi(string(resp.Body)) // an invalid number shows up in the final sum
	}
	resp = l.call(http.MethodPut, sharedCounter, strconv.Itoa(n+1), http.StatusPreconditionFailed, condition...)
	if resp.Code() == "" {
		l.mu.Lock()
		l.increments++
		l.mu.Unlock()
	}
}

// idempotentWriter writes with idempotency keys and resends some requests, including ones that have since been
// overwritten. A resent request must return the original response and must not restore the old value.
func (l *StrictLoad) idempotentWriter(key string, rng *rand.Rand) func(int) {
	etags := map[int]string{}
	write := func(n int) {
		id := fmt.Sprint(key, "/", n)
		resp := l.call(http.MethodPut, key, strconv.Itoa(n), 0, wire.HeaderKey, id)
		etag := resp.Header.Get("ETag")
		if before, repeated := etags[n]; repeated && etag != before && resp.Code() == "" {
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
func (l *StrictLoad) reader(key string) func(int) {
	latest := 0
	return func(int) {
		l.mu.Lock()
		minValue, _ := strconv.Atoi(l.want[key]) // 0 if unset
		l.mu.Unlock()
		resp := l.call(http.MethodGet, key, "", http.StatusNotFound)
		n, _ := strconv.Atoi(string(resp.Body))
		if resp.Status != http.StatusOK {
			n = 0
		}
		if resp.Err == nil && n < max(minValue, latest) {
			l.mu.Lock()
			l.fail("%s read %d after %d was observed", key, n, max(minValue, latest))
			l.mu.Unlock()
		}
		latest = max(latest, n)
	}
}

// StopAndVerify stops the load and asserts that no request failed, no acknowledged write was lost and no write was
// applied twice. It returns the longest request latency.
func (l *StrictLoad) StopAndVerify() time.Duration {
	l.c.T.Helper()
	l.stop()
	require.Empty(l.c.T, l.violations, "of %d requests", l.calls)
	require.Greater(l.c.T, l.calls, ScaledCount(l.c.T, 100))
	l.c.Verify()
	s, err := l.c.HTTP.Replica(l.c.MapStatus().InSync[0])
	require.NoError(l.c.T, err)
	for key, value := range l.want {
		require.Equal(l.c.T, value, s.Values[key], key)
	}
	require.Equal(l.c.T, strconv.Itoa(l.increments), s.Values[sharedCounter], "each successful increment must be applied exactly once")
	return l.maxLatency
}

// RequireNoFailedRequest injects and heals a fault under a strict load. It asserts that no request fails and that every
// latency is below maxPause.
func (c Clients) RequireNoFailedRequest(inject func(c *Cluster, primary, standby string), maxPause time.Duration) {
	c.T.Helper()
	c.Network.SetLANLatency()
	primary, standby := c.Roles()
	l := c.StartStrictLoad()
	time.Sleep(300 * time.Millisecond)
	inject(c.Cluster, primary, standby)
	time.Sleep(1500 * time.Millisecond)
	c.Network.Heal()
	c.WaitInSync(c.Nodes.Names()...)
	time.Sleep(100 * time.Millisecond)
	longest := l.StopAndVerify()
	c.T.Logf("slowest of %d requests took %s", l.calls, longest)
	require.Less(c.T, longest, maxPause)
}
