package api

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/understudy"
)

// lock tracks which of several competing clients believes that it holds a key.
type lock struct {
	lib *understudy.Client

	mu           sync.Mutex // guards the fields below
	holder       int
	expiresAt    time.Time
	acquisitions int
	errs         []error
}

// holdUntil records that client holds the lock until the given time, unless that has passed.
func (l *lock) holdUntil(client int, until time.Time) {
	now := time.Now()
	if !now.Before(until) {
		return
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.holder != client && now.Before(l.expiresAt) {
		l.errs = append(l.errs, fmt.Errorf("client %d acquired the lock while client %d holds it for another %s", client, l.holder, l.expiresAt.Sub(now)))
	}
	if l.holder != client {
		l.acquisitions++
	}
	l.holder, l.expiresAt = client, until
}

// contendWithLease repeatedly acquires the lock with a lease, sometimes just before the lease expires, and lets it
// expire. Like etcd's Go client, it detects expiry up to a second late.
func (l *lock) contendWithLease(ctx context.Context, client int, rng *rand.Rand) {
	for ctx.Err() == nil {
		ttl := time.Duration(1+rng.IntN(4)) * time.Second
		sentAt := time.Now()
		granted, err := l.lib.Txn(ctx, kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, TTL: ttl}}})
		ttl = protocol.ReportedTTL(ttl, time.Since(sentAt)) // as the etcd API does
		if err != nil {
			time.Sleep(100 * time.Millisecond)
			continue
		}
		until := time.Now().Add(ttl + time.Second)
		for remaining := ttl; remaining > 0 && ctx.Err() == nil; remaining = time.Until(until) {
			time.Sleep(10*time.Millisecond + time.Duration(rng.Int64N(int64(remaining))))
			res, err := l.lib.Txn(ctx, kv.Txn{
				If: []kv.Cond{kv.Absent("lock")}, Then: []kv.Op{{Kind: kv.OpPut, Key: "lock", Lease: granted.Op(0).Lease.ID}},
			})
			if problem.CodeOf(err) == problem.LeaseNotFound {
				break
			}
			if err == nil && res.Succeeded {
				l.holdUntil(client, until)
				time.Sleep(time.Until(until))
			}
		}
	}
}

// put writes the lock's key if the condition holds, and records for how long client may then rely on it. The TTL counts
// from the first attempt, because a deadline is not extended if the response is delayed.
func (l *lock) put(ctx context.Context, client int, ttl time.Duration, condition understudy.PutOption) (kv.Revision, error) {
	start := time.Now()
	at, err := l.lib.Put(ctx, "lock", fmt.Appendf(nil, "client %d", client), condition, understudy.TTL(ttl))
	if err != nil {
		return 0, err
	}

	l.holdUntil(client, start.Add(ttl))
	return at, nil
}

// contend repeatedly acquires the lock, renews it, and then releases it or lets it expire.
func (l *lock) contend(ctx context.Context, client int, rng *rand.Rand) {
	for ctx.Err() == nil {
		ttl := time.Duration(1+rng.IntN(4)) * time.Second
		at, err := l.put(ctx, client, ttl, understudy.IfAbsent())
		if err != nil {
			time.Sleep(time.Duration(rng.Int64N(int64(300 * time.Millisecond))))
			continue
		}
		for rng.IntN(4) > 0 && ctx.Err() == nil {
			time.Sleep(time.Duration(rng.Int64N(int64(ttl))))
			if at, err = l.put(ctx, client, ttl, understudy.IfRevision(at)); err != nil {
				break
			}
		}
		if err == nil && rng.IntN(2) == 0 {
			l.mu.Lock()
			if l.holder == client {
				l.expiresAt = time.Time{} // before others can observe the release
			}
			l.mu.Unlock()
			_ = l.lib.Delete(ctx, "lock", understudy.IfRevision(at)) // it may have expired
		}
	}
}

// Several clients compete for a lock while nodes fail. The lock must never have two holders or remain with a departed
// one.
func TestLock_MutualExclusionUnderFaults(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.ForSeeds(t, 0, func(t *testing.T, seed uint64, o framework.Options) {
		framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
			rng := rand.New(rand.NewPCG(seed, 5))
			l := &lock{lib: c.Clients.Library()}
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
				c.InjectRandomFault(rng)
				time.Sleep(time.Duration(rng.Int64N(int64(5 * time.Second))))
				c.Network.Heal()
				c.WaitReplicas()
				time.Sleep(10 * time.Second) // let an abandoned lock expire
			}
			cancel()
			clients.Wait()
			require.Empty(t, l.errs)
			require.Greater(t, l.acquisitions, 1)
			time.Sleep(10 * time.Second)
			_, err := l.lib.Get(t.Context(), "lock")
			require.Equal(t, problem.NotFound, problem.CodeOf(err))
		})
	})
}
