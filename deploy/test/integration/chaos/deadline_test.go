package chaos

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// deadlineLoad writes keys with a TTL, and reads each at random processes from just before its deadline until it is gone.
// No key may expire early, come back, or be returned too long after its deadline.
type deadlineLoad struct {
	framework.Load
	cluster   *framework.Cluster
	addresses []string
	limit     time.Duration // the lateness allowed without an outage

	mu           sync.Mutex    // guards the fields below
	expired      int           // the number of keys that were followed until they were gone
	lateness     time.Duration // the highest observed
	lastOutageAt time.Time     // when all replicas were last stopped
}

func startDeadlineLoad(c *framework.Cluster, seed uint64, clients int, limit time.Duration) *deadlineLoad {
	l := &deadlineLoad{cluster: c, addresses: c.Addresses(), limit: limit}
	ctx, cancel := context.WithCancel(c.T.Context())
	l.Cancel = cancel
	c.T.Cleanup(l.Stop)

	for client := range clients {
		rng := rand.New(rand.NewPCG(seed, 100+uint64(client)))
		l.Wg.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				if k, ok := l.write(rng, fmt.Sprint(framework.DeadlinePrefix, client, "-", i)); ok {
					l.follow(ctx, rng, k)
				}
				time.Sleep(time.Duration(rng.Int64N(int64(100 * time.Millisecond))))
			}
		})
	}
	return l
}

// send sends a request for a key to a random process. The timeout is short because that process may be frozen.
func (l *deadlineLoad) send(rng *rand.Rand, method, path string) framework.Response {
	addr := l.addresses[rng.IntN(len(l.addresses))]
	return l.cluster.HTTP.SendWithin(time.Second, method, addr+"/v1/kv/"+path, "")
}

// write puts a key, and sometimes moves its deadline with a touch. ok is false if the deadline is unknown.
func (l *deadlineLoad) write(rng *rand.Rand, key string) (k framework.ExpiringKey, ok bool) {
	setTTL := func(method, parameter string) bool {
		ttl := time.Duration(1+rng.IntN(3)) * time.Second
		sent := time.Now()
		resp := l.send(rng, method, fmt.Sprintf("%s?%s=%s", key, parameter, ttl))
		if resp.Code() == problem.NotFound {
			l.checkNotEarly(k)
		}
		k = framework.ExpiringKey{Name: key, Earliest: sent.Add(ttl), Latest: time.Now().Add(ttl)}
		return resp.Code() == ""
	}

	if !setTTL(http.MethodPut, "ttl") {
		return k, false
	}
	if rng.IntN(3) > 0 {
		return k, true
	}

	time.Sleep(time.Duration(rng.Int64N(int64(time.Second))))
	return k, setTTL(http.MethodPost, "touch")
}

// follow reads k until several consecutive responses report it missing, or ctx is done.
func (l *deadlineLoad) follow(ctx context.Context, rng *rand.Rand, k framework.ExpiringKey) {
	const interval, missesNeeded = 25 * time.Millisecond, 4
	time.Sleep(time.Until(k.Earliest) - time.Duration(rng.Int64N(int64(2*interval))))

	for misses := 0; misses < missesNeeded; time.Sleep(interval) {
		if ctx.Err() != nil {
			return
		}

		sent := time.Now()
		resp := l.send(rng, http.MethodGet, k.Name)
		if resp.Code() == problem.NotFound {
			l.checkNotEarly(k)
			misses++
		}
		if resp.Code() != "" {
			continue
		}

		if misses > 0 {
			l.fail("%s came back on %s", k.Name, resp.Header.Get(wire.HeaderNode))
			return
		}
		if !l.checkNotLate(k, sent) {
			return
		}
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	l.expired++
}

// checkNotEarly must be called when a response has just reported k missing.
func (l *deadlineLoad) checkNotEarly(k framework.ExpiringKey) {
	if early := time.Until(k.Earliest); early > 0 {
		l.fail("%s expired %s early", k.Name, early)
	}
}

// checkNotLate reports whether a read that was sent at the given time was allowed to return k.
func (l *deadlineLoad) checkNotLate(k framework.ExpiringKey, sent time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	// A key that was written before an outage has its deadline within a few seconds of it.
	limit := l.limit
	if k.Earliest.Before(l.lastOutageAt.Add(3 * time.Second)) {
		limit = framework.MaxLateness
	}

	lateness := sent.Sub(k.Latest)
	l.lateness = max(l.lateness, lateness)
	if lateness > limit {
		l.fail("%s was returned %s after its deadline, limit %s", k.Name, lateness, limit)
	}
	return lateness <= limit
}

// allowOutage raises the limit for the keys that exist now.
func (l *deadlineLoad) allowOutage() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lastOutageAt = time.Now()
}

func (l *deadlineLoad) fail(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	l.cluster.Logs.LogAction("violation: " + text)
	l.cluster.T.Error(text)
}

// check verifies that the load has followed some keys. It must have stopped.
func (l *deadlineLoad) check() {
	require.Positive(l.cluster.T, l.expired)
	l.cluster.T.Logf("%d keys expired, at most %s late", l.expired, l.lateness)
}

// Faults strike one at a time, so no lagging standby is promoted, and only an outage of all replicas may make a key more
// than 100 ms late. TestChaos covers overlapping faults, with a looser limit.
func TestDeadline_HoldsUnderRandomFaults(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.ForSeeds(t, 0, func(t *testing.T, seed uint64, o framework.Options) {
		o.Nodes, o.Replicas, o.Monitors = 2+int(seed%2), 0, 1
		if seed%4 == 1 {
			o = framework.WithChainTopology(framework.WithSpreadReads(o))
		}

		framework.WithCluster(t, o, func(_ *testing.T, c *framework.Cluster) {
			rng := rand.New(rand.NewPCG(seed, 6))
			randomDuration := func(limit time.Duration) time.Duration { return time.Duration(rng.Int64N(int64(limit))) }
			c.Network.SetLANLatency()
			l := startDeadlineLoad(c, seed, 8, framework.MaxUsualLateness)

			for round := range 12 {
				// The nodes notice a step within a second. If all of them stop before that, it counts as downtime.
				name := c.Nodes.Names()[rng.IntN(o.Nodes)]
				c.Clock(name).Step(randomDuration(2*framework.Year) - framework.Year)

				if round%6 == 5 {
					time.Sleep(time.Second + randomDuration(time.Second))
					l.allowOutage()
					c.CauseOutage(randomDuration(2*time.Second), nil)
					time.Sleep(3 * time.Second)
				} else {
					time.Sleep(randomDuration(time.Second))
					c.InjectRandomFault(rng)
					time.Sleep(randomDuration(2 * time.Second))
					c.Network.Heal()
					c.WaitReplicas()
				}
				time.Sleep(time.Second)
			}

			l.Stop()
			l.check()
			c.Verify()
		})
	})
}
