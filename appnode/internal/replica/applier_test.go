package replica

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/testkit/testsize"
)

// A standby learns that many records are committed, none of which is a large transaction. It must leave most of them to
// the applier, and publish its progress along the way.
func TestApplier_BoundsWorkUnderLock(t *testing.T) {
	testsize.FullOnly(t)
	const batches, perBatch = 4, 300

	for name, tc := range map[string]struct {
		prepare   func(a *member, key string) // may be nil
		txn       func(key string) *kv.Txn
		maxLocked protocol.Seq // records that may be applied under the lock
	}{
		"many records": {
			txn:       func(key string) *kv.Txn { return put(key, "v") },
			maxLocked: 512,
		},
		"long records": {
			txn:       func(key string) *kv.Txn { return put(key, strings.Repeat("v", 1024)) },
			maxLocked: 64,
		},
		"deletions": {
			prepare: func(a *member, key string) {
				fill := &kv.Txn{}
				for i := range 8 {
					fill.Then = append(fill.Then, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint(key, i)})
				}
				require.NoError(t, (<-a.sendAsync(fill)).err)
			},
			txn: func(key string) *kv.Txn {
				return &kv.Txn{Then: []kv.Op{{Kind: kv.OpDelete, Key: key, End: kv.PrefixEnd(key)}}}
			},
			maxLocked: 64,
		},
	} {
		t.Run(name, func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				key := func(i int) string { return fmt.Sprint(i, "/") }
				for i := 0; tc.prepare != nil && i < batches*perBatch; i++ {
					tc.prepare(a, key(i))
				}
				f.requireSameState(a, b)

				// Keep the standby from applying anything until all records are committed.
				records := b.replica.records
				core := b.replica.core.lock()
				records.job = new(applyJob)
				core.unlock()
				for n := range batches {
					var results []<-chan outcome
					for i := range perBatch {
						results = append(results, a.sendAsync(tc.txn(key(n*perBatch+i))))
					}
					for _, done := range results {
						require.NoError(t, (<-done).err)
					}
				}
				time.Sleep(time.Second)

				// A waiter that is never ready sees every state that is published.
				seqs := []protocol.Seq{b.state().Position().Seq}
				observe := func(v *store.ReadView) bool {
					seqs = append(seqs, v.Position().Seq)
					return false
				}

				core = b.replica.core.lock()
				commit := core.Commit()
				records.published.waiters = append(records.published.waiters, stateWaiter{observe, make(chan struct{})})
				records.job = nil
				records.publish(core)
				appliedLocked := records.publishedSeq(core) - seqs[0]
				core.unlock()
				synctest.Wait()

				require.GreaterOrEqual(t, commit, seqs[0]+batches*perBatch)
				require.Positive(t, appliedLocked, "a few records need no handover")
				require.LessOrEqual(t, appliedLocked, tc.maxLocked)
				require.Greater(t, len(seqs), batches, "progress must be published in pieces")
				f.requireSameState(a, b)
				require.Len(t, f.registry.inSync(), 2)
			})
		})
	}
}

// A few megabytes of patches can take many seconds to apply, and a failover would have to wait for that.
func TestApplier_BoundsPendingWork(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		p := newPatcher(a, 500) // Larger values would fill the history, and its compaction would take a position too.
		f.requireSameState(a, b)

		records := b.replica.records
		core := b.replica.core.lock()
		records.job = new(applyJob) // never completes
		core.unlock()

		before := b.seq()
		for range maxPendingLargeTxns + 5 {
			a.withEpoch(func(e *primaryEpoch) { e.stepsSinceLarge = batchSteps }) // as after some patches of large values
			require.NoError(t, (<-a.sendAsync(p.next())).err)
		}
		require.Equal(t, before+maxPendingLargeTxns, b.seq())
		require.Equal(t, []string{"a"}, f.registry.inSync())

		core = b.replica.core.lock()
		records.job = nil
		records.publish(core)
		core.unlock()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
	})
}
