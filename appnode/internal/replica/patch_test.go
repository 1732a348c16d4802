package replica

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/sys/version"
)

// patcher changes one byte of a key's value at a time.
type patcher struct {
	value   []byte
	changes int
}

func newPatcher(primary *member, size int) *patcher {
	p := &patcher{value: []byte(strings.Repeat(".", size))}
	primary.write("k", string(p.value))
	return p
}

func (p *patcher) next() *kv.Txn {
	old := string(p.value)
	p.value[p.changes%len(p.value)]++
	p.changes++

	op := kv.Op{Kind: kv.OpPut, Key: "k"}
	op.SetPatch((&kv.Differ{Searches: 10_000}).Patch("k", old, string(p.value)))
	return &kv.Txn{Then: []kv.Op{op}}
}

func TestPatches_ReachChainedStandbys(t *testing.T) {
	withChain(t, 2, func(t *testing.T, f *fixture, a *member, chain []*member) {
		p := newPatcher(a, 4000)
		f.requireSameState(append(chain, a)...)
		last := chain[len(chain)-1]
		before := last.replica.records.writtenBytes.Load()

		for range 5 {
			require.NoError(t, (<-a.sendAsync(p.next())).err)
		}
		f.requireSameState(append(chain, a)...)
		require.Equal(t, string(p.value), last.appliedValue("k"))
		require.Less(t, last.replica.records.writtenBytes.Load()-before, int64(1000))

		require.NoError(t, last.journal.Verify(t.Context()))
		last.crash()
		last.start()
		f.requireSameState(last, a)
	})
}

// The history is compacted only between batches, so one batch must not expand without limit. The size of an offer does not
// reveal how much it writes.
func TestBatch_CountsResultsOfPatches(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		const size = maxBatchBytes / 4
		a.write("k", strings.Repeat(".", size))

		// The offers queue up during the first one's fsync, and then cannot commit.
		release, resumePrimary := stall(t, b, "journal sync"), stall(t, a, "journal sync")
		var results []<-chan outcome
		for i := range 12 {
			o := offer.Offer{
				Release: version.Build(), Connection: uint64(1 + i), Serial: 1,
				Programs: []offer.Program{{Calls: []offer.Call{{Args: []string{"setrange", "k", fmt.Sprint(i), "x"}}}}},
			}
			results = append(results, a.sendAsync(&kv.Txn{Then: []kv.Op{{Kind: kv.OpCall, Value: o.Encode()}}}))
		}
		resumePrimary()
		f.settle()

		core := a.replica.core.lock()
		largest := 0
		for _, b := range a.replica.records.tail {
			largest = max(largest, b.copiedBytes)
		}
		uncommitted := a.replica.primary.current.uncommittedBytes
		core.unlock()
		require.Equal(t, maxBatchBytes, largest)
		require.Greater(t, uncommitted, maxBatchBytes)

		release()
		for _, done := range results {
			requireVerdict(t, offer.Complete, done)
		}
		f.requireSameState(a, b)
	})
}

// A state for each batch would retain every intermediate value.
func TestEvaluateTail_RetainsOneState(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		p := newPatcher(a, 4000)
		f.requireSameState(a, b)

		// Keep the standby from applying anything.
		records := b.replica.records
		core := b.replica.core.lock()
		records.job = new(applyJob)
		core.unlock()
		for range 5 {
			require.NoError(t, (<-a.sendAsync(p.next())).err)
		}

		a.crash()
		release := stall(t, b, "journal sync")
		f.registry.promote("b", "a")
		time.Sleep(10 * time.Millisecond)

		core = b.replica.core.lock()
		tail := records.tail
		core.unlock()
		require.GreaterOrEqual(t, len(tail), 5)
		require.Same(t, tail[0].state, tail[4].state)
		require.NotEqual(t, string(p.value), b.appliedValue("k"), "nothing is visible before the epoch-start commits")

		release()
		f.eventually("b has published the tail", func() bool { return b.appliedValue("k") == string(p.value) })
	})
}

// The journal is short, but its patches would fill the primary's history.
func TestIsReplayTooLarge_CountsPatches(t *testing.T) {
	const primaryHistory = 64 << 20

	for _, tc := range []struct {
		standbyHistory int64
		want           bool
	}{
		{standbyHistory: 1 << 20, want: true},
		{standbyHistory: primaryHistory - 4096},
		{standbyHistory: primaryHistory},
	} {
		t.Run(fmt.Sprintf("%+v", tc), func(t *testing.T) {
			withFixture(t, nil, func(t *testing.T, f *fixture) {
				f.sizeShift = 9
				f.addMember("a")
				f.registry.promote("a")
				a := f.member("a")
				f.eventually("a serves", func() bool { return a.replica.CheckServing(t.Context()) == nil })
				f.limitHistory(primaryHistory)
				require.NoError(t, a.putBytes("k", 1<<20))

				standby := protocol.UUID("standby")
				limits := a.replica.opts.Shared.Memory().MemoryLimits
				limits.History = tc.standbyHistory
				a.replica.opts.Shared.SetLimits(standby, limits)

				core := a.replica.core.lock()
				defer core.unlock()
				require.Equal(t, tc.want, a.replica.primary.streams.isReplayTooLarge(core, standby, 0))
			})
		})
	}
}
