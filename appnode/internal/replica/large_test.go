package replica

import (
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

const manyKeys = 10_000

// fillAll is a transaction that writes many keys.
func fillAll(value string) *kv.Txn {
	t := &kv.Txn{Then: make([]kv.Op, manyKeys)}
	for i := range t.Then {
		t.Then[i] = kv.Op{Kind: kv.OpPut, Key: fmt.Sprintf("k%05d", i), Value: value}
	}
	return t
}

var deleteAll = &kv.Txn{Then: []kv.Op{{Kind: kv.OpDelete, Key: "k", End: "l"}}}

// Large transactions between small ones reach a standby, in their order, also while others are under way.
func TestLargeTransactionsAtAStandby(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		r.net.SetLink("a", "b", memnet.Link{Delay: time.Millisecond})
		var under []<-chan outcome
		for i := range 2 {
			under = append(under, a.begin(put("small", fmt.Sprint(i))), a.begin(fillAll(fmt.Sprint(i))), a.begin(put("k5", fmt.Sprint(i))))
			if i%2 == 1 {
				under = append(under, a.begin(deleteAll))
			}
		}
		for _, done := range under {
			require.NoError(t, (<-done).err)
		}
		r.sameState(a, b)
		require.Equal(t, "1", a.has("small"))
		require.Equal(t, 1, b.state().Len())
		require.Len(t, r.desk.inSync(), 2)
	})
}

// The roles change while a large transaction is being applied.
func TestRolesChangeAroundLargeTransactions(t *testing.T) {
	for _, after := range []time.Duration{0, 2 * time.Millisecond, 3 * time.Millisecond} {
		inPair(t, func(t *testing.T, r *rig, a, b *member) {
			r.net.SetLink("a", "b", memnet.Link{Delay: time.Millisecond})
			done := a.begin(fillAll("v"))
			time.Sleep(after)
			r.desk.promote("b")
			first := <-done
			r.desk.waitInSync("a", "b")
			b.write("x", "v")
			require.NoError(t, (<-b.begin(fillAll("w"))).err)
			r.desk.promote("a")
			r.desk.waitInSync("a", "b")
			a.write("y", "v")
			r.sameState(a, b)
			require.Equal(t, manyKeys+2, a.state().Len())
			if first.err == nil {
				require.Equal(t, "w", a.has("k00000"))
			}
		})
	}
}

// A replica that takes over can have large transactions to apply. The monitors get answers meanwhile.
func TestTakeoverWithALargeTransaction(t *testing.T) {
	testsize.FullOnly(t)
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(2)) // the test looks while the replica applies
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		for i := range 20 {
			fill := fillAll("v")
			for k := range fill.Then {
				fill.Then[k].Key += fmt.Sprint("-", i)
			}
			require.NoError(t, (<-a.begin(fill)).err)
		}
		r.sameState(a, b)
		r.net.SetLink("a", "b", memnet.Link{Delay: time.Millisecond})
		require.NoError(t, (<-a.begin(deleteAll)).err)
		require.Equal(t, 20*manyKeys, b.state().Len(), "it does not know yet that the deletion is committed")
		r.desk.promote("b")
		answers := 0
		for begun := false; !begun; runtime.Gosched() {
			core := b.replica.core.lock()
			if begun = b.replica.primary.current != nil; !begun && core.Role() == protocol.RolePrimary {
				answers++
			}
			core.unlock()
		}
		require.Greater(t, answers, 100)
		r.desk.waitInSync("a", "b")
		require.Zero(t, b.state().Len())
	})
}

// A standby that applies large transactions more slowly than its primary must not keep all later records in memory.
func TestRecordsBehindALargeTransactionTakeBoundedMemory(t *testing.T) {
	testsize.FullOnly(t)
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		r.grow = 12
		records := b.replica.records
		core := b.replica.core.lock()
		records.large = new(large) // it takes for ever
		core.unlock()
		value := strings.Repeat("v", 1<<20)
		for i := range 2 * maxUnsettled >> 20 {
			a.write(fmt.Sprint("k", i%8), value)
		}
		core = b.replica.core.lock()
		kept := 0
		for _, b := range records.tail {
			kept += len(b.chunk.data)
		}
		records.large = nil
		records.publish(core)
		core.unlock()
		require.Less(t, kept, maxUnsettled+2*maxBatch)
		require.Equal(t, []string{"a"}, r.desk.inSync())
		r.desk.waitInSync("a", "b")
		r.sameState(a, b)
	})
}
