package integration

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/understudy"
)

// lock is a key that several clients want, and who has it, as they know it.
type lock struct {
	lib *understudy.Client

	mu     sync.Mutex // guards the fields below
	holder int
	until  time.Time
	taken  int
	errs   []error
}

// hold notes that a client has the lock for a time from now on.
func (l *lock) hold(client int, ttl time.Duration) { l.holdUntil(client, time.Now().Add(ttl)) }

func (l *lock) holdUntil(client int, until time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if now := time.Now(); l.holder != client && now.Before(l.until) {
		l.errs = append(l.errs, fmt.Errorf("client %d has the lock, and client %d has it for another %s", client, l.holder, l.until.Sub(now)))
	}
	if l.holder != client {
		l.taken++
	}
	l.holder, l.until = client, until
}

// contendWithLease takes the lock with a lease, sometimes shortly before its end, and lets it end, again and
// again. As etcd's Go client, it notices up to a second late that the time is over.
func (l *lock) contendWithLease(ctx context.Context, client int, rng *rand.Rand) {
	for ctx.Err() == nil {
		ttl := time.Duration(1+rng.IntN(4)) * time.Second
		granted, err := l.lib.Txn(ctx, kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, TTL: ttl}}})
		if err != nil {
			time.Sleep(100 * time.Millisecond)
			continue
		}
		until := time.Now().Add(ttl + time.Second)
		for left := ttl; left > 0 && ctx.Err() == nil; left = time.Until(until) {
			time.Sleep(10*time.Millisecond + time.Duration(rng.Int64N(int64(left))))
			res, err := l.lib.Txn(ctx, kv.Txn{
				If: []kv.Cond{kv.Absent("lock")}, Then: []kv.Op{{Kind: kv.OpPut, Key: "lock", Lease: granted.Op(0).Lease.ID}},
			})
			if problem.CodeOf(err) == problem.LeaseNotFound {
				break
			}
			if err == nil && res.Succeeded && time.Now().Before(until) {
				l.holdUntil(client, until)
				time.Sleep(time.Until(until))
			}
		}
	}
}

// contend takes the lock, renews it, and gives it back or lets it end, again and again.
func (l *lock) contend(ctx context.Context, client int, rng *rand.Rand) {
	value := fmt.Appendf(nil, "client %d", client)
	for ctx.Err() == nil {
		ttl := time.Duration(1+rng.IntN(4)) * time.Second
		at, err := l.lib.Put(ctx, "lock", value, understudy.IfAbsent(), understudy.TTL(ttl))
		if err != nil {
			time.Sleep(time.Duration(rng.Int64N(int64(300 * time.Millisecond))))
			continue
		}
		l.hold(client, ttl)
		for rng.IntN(4) > 0 && ctx.Err() == nil {
			time.Sleep(time.Duration(rng.Int64N(int64(ttl))))
			if at, err = l.lib.Put(ctx, "lock", value, understudy.IfRevision(at), understudy.TTL(ttl)); err != nil {
				break
			}
			l.hold(client, ttl)
		}
		if err == nil && rng.IntN(2) == 0 {
			l.mu.Lock()
			l.until = time.Time{} // before the others learn of it
			l.mu.Unlock()
			_ = l.lib.Delete(ctx, "lock", understudy.IfRevision(at)) // it may have ended
		}
	}
}

// Several clients take a lock in turn, while nodes fail. It never has two holders, and it does not
// stay with one that has gone.
func TestLock_MutualExclusionUnderFaults(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	forSeeds(t, 0, func(t *testing.T, seed uint64, o clusterOptions) {
		withCluster(t, o, func(t *testing.T, c *cluster) {
			rng := rand.New(rand.NewPCG(seed, 5))
			l := &lock{lib: c.library()}
			defer l.lib.Close()
			ctx, cancel := context.WithCancel(t.Context())
			var clients sync.WaitGroup
			for i := range 4 {
				clients.Go(func() { l.contend(ctx, i, rand.New(rand.NewPCG(seed, 10+uint64(i)))) })
			}
			for i := 4; i < 7; i++ {
				clients.Go(func() { l.contendWithLease(ctx, i, rand.New(rand.NewPCG(seed, 10+uint64(i)))) })
			}
			for range 8 {
				time.Sleep(time.Duration(rng.Int64N(int64(5 * time.Second))))
				c.injectRandomFault(rng)
				time.Sleep(time.Duration(rng.Int64N(int64(5 * time.Second))))
				c.heal()
				c.waitReplicas()
				time.Sleep(10 * time.Second) // a lock whose holder has gone ends
			}
			cancel()
			clients.Wait()
			require.Empty(t, l.errs)
			require.Greater(t, l.taken, 1)
			time.Sleep(10 * time.Second)
			_, err := l.lib.Get(t.Context(), "lock")
			require.Equal(t, problem.NotFound, problem.CodeOf(err))
		})
	})
}
