package replica

import (
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/store"
	"understudy.example/pkg/testkit/memnet"
)

// An overwrite or a touch restarts the key's lease, which has the lock margin only if it had one before.
func TestLeaseReuse_RestartsTTLAndKeepsMargin(t *testing.T) {
	for _, isLock := range []bool{false, true} {
		for _, isTouch := range []bool{false, true} {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				if isLock {
					a.lock("k")
				} else {
					a.putWithTTL("k", ttl)
				}
				time.Sleep(time.Second)

				const newTTL = 2 * time.Second
				out := <-a.sendAsync(&kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "k", TTL: newTTL, KeepValue: isTouch}}})
				require.NoError(t, out.err)

				late := a.waitExpired("k") - store.LeaseLifetime(newTTL, isLock)
				require.GreaterOrEqual(t, late, time.Duration(0))
				require.LessOrEqual(t, late, expiryTolerance)
				f.requireSameState(a, b)
			})
		}
	}
}

// Each overwrite makes the lease unrenewed again. A late response, which must renew it, could otherwise never be returned.
func TestLeaseReuse_DoesNotStarveRenewal(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, _ *member) {
		f.net.SetLink("a", "b", memnet.Link{Delay: 5 * time.Millisecond})
		id := a.putWithTTL("k", ttl)

		var writers sync.WaitGroup
		defer writers.Wait()
		for range 8 {
			writers.Go(func() {
				for range 20 {
					_, err := a.replica.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "k", TTL: ttl}}})
					if err != nil {
						t.Error(err)
					}
				}
			})
		}

		for range 10 {
			require.NoError(t, a.renew(id))
		}
	})
}

// An inherited lease may hold a lock, even if it is reused before its timer has been loaded.
func TestLeaseReuse_KeepsMarginWhileLoading(t *testing.T) {
	f := newLeaseClockFixture()
	f.grant(store.Grant{ID: 1, TTL: ttl, Reused: true}, 1, f.now)
	require.GreaterOrEqual(t, f.untilExpired(t, leaseTickInterval, 0), store.LeaseLifetime(ttl, true))
}
