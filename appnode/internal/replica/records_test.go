package replica

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// chunkOf makes a chunk of records from..last of epoch 1.
func chunkOf(from, last protocol.Seq) chunk {
	c := chunk{first: from, last: last}
	for seq := from; seq <= last; seq++ {
		c.data = journal.AppendRecord(c.data, &journal.Record{Epoch: 1, Seq: seq, Kind: journal.Txn, Payload: make([]byte, seq)})
	}
	return c
}

// What is set aside of the journal is not applied later, wherever the records were
// received together.
func TestPendingRecordsAreCut(t *testing.T) {
	for after := protocol.Seq(2); after <= 10; after++ {
		tail, err := truncateTail([]*batch{{chunk: chunkOf(3, 5)}, {chunk: chunkOf(6, 9)}}, after)
		require.NoError(t, err)
		next := protocol.Seq(3)
		for _, b := range tail {
			c := b.chunk
			require.Equal(t, next, c.first)
			require.NoError(t, journal.EachRecord(c.data, func(rec journal.Record, _ []byte) error {
				require.Equal(t, next, rec.Seq)
				next++
				return nil
			}))
			require.Equal(t, next-1, c.last)
		}
		require.Equal(t, min(after, 9), next-1)
	}
}

// Requests that keep large values make large records. What is sent at once stays within what a standby accepts.
func TestManyLargeRecordsOfSmallRequests(t *testing.T) {
	testsize.FullOnly(t)
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		var all []<-chan outcome
		for i := range 30 {
			a.write(fmt.Sprint(i), strings.Repeat("v", kv.MaxValue))
		}
		for i := range 30 {
			all = append(all, a.begin(&kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: fmt.Sprint(i), KeepValue: true}}}))
		}
		for _, done := range all {
			require.NoError(t, (<-done).err)
		}
		require.Equal(t, []string{"a", "b"}, f.registry.inSync())
		f.sameState(a, b)
	})
}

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
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.net.SetLink("a", "b", memnet.Link{Delay: time.Millisecond})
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
		f.sameState(a, b)
		require.Equal(t, "1", a.has("small"))
		require.Equal(t, 1, b.state().Len())
		require.Len(t, f.registry.inSync(), 2)
	})
}

// The roles change while a large transaction is being applied.
func TestRolesChangeAroundLargeTransactions(t *testing.T) {
	for _, after := range []time.Duration{0, 2 * time.Millisecond, 3 * time.Millisecond} {
		inPair(t, func(t *testing.T, f *fixture, a, b *member) {
			f.net.SetLink("a", "b", memnet.Link{Delay: time.Millisecond})
			done := a.begin(fillAll("v"))
			time.Sleep(after)
			f.registry.promote("b")
			first := <-done
			f.registry.waitInSync("a", "b")
			b.write("x", "v")
			require.NoError(t, (<-b.begin(fillAll("w"))).err)
			f.registry.promote("a")
			f.registry.waitInSync("a", "b")
			a.write("y", "v")
			f.sameState(a, b)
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
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		for i := range 20 {
			fill := fillAll("v")
			for k := range fill.Then {
				fill.Then[k].Key += fmt.Sprint("-", i)
			}
			require.NoError(t, (<-a.begin(fill)).err)
		}
		f.sameState(a, b)
		f.net.SetLink("a", "b", memnet.Link{Delay: time.Millisecond})
		require.NoError(t, (<-a.begin(deleteAll)).err)
		require.Equal(t, 20*manyKeys, b.state().Len(), "it does not know yet that the deletion is committed")
		f.registry.promote("b")
		responses := 0
		for started := false; !started; runtime.Gosched() {
			core := b.replica.core.lock()
			started = b.replica.primary.current != nil
			if !started && core.Role() == protocol.RolePrimary {
				responses++
			}
			core.unlock()
		}
		require.Greater(t, responses, 100)
		f.registry.waitInSync("a", "b")
		require.Zero(t, b.state().Len())
	})
}

// A standby that applies large transactions more slowly than its primary must not keep all later records in memory.
func TestRecordsBehindALargeTransactionTakeBoundedMemory(t *testing.T) {
	testsize.FullOnly(t)
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.grow = 12
		records := b.replica.records
		core := b.replica.core.lock()
		records.large = new(largeTxn) // it takes for ever
		core.unlock()
		value := strings.Repeat("v", 1<<20)
		for i := range 2 * maxUncommittedBytes >> 20 {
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
		require.Less(t, kept, maxUncommittedBytes+2*maxBatchBytes)
		require.Equal(t, []string{"a"}, f.registry.inSync())
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
	})
}

// A batch can be committed in part. A standby that showed that part would let a client read a
// write that the primary does not show yet.
func TestAStandbyShowsNoMoreThanThePrimary(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.grow = 9
		f.addMember("a")
		f.addMember("b")
		a, b := f.member("a"), f.member("b")
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		release := b.disk.Stall("journal sync")
		defer func() { release() }()
		value := strings.Repeat("v", 90<<10)
		for i := range 32 {
			synced := a.disk.Stall("journal sync")
			for k := range 8 { // in batches of one and seven
				go a.send(context.Background(), put(fmt.Sprint(i, "/", k), value))
			}
			synctest.Wait()
			synced()
			synctest.Wait()
		}
		for range 100 {
			release()
			release = b.disk.Stall("journal sync")
			synctest.Wait()
			core := a.replica.core.lock()
			a.replica.streams.wakeSenders(core) // the commit seq is sent now, and not after its delay
			core.unlock()
			synctest.Wait()
			require.LessOrEqual(t, b.state().Position().Seq, a.state().Position().Seq)
		}
		require.Greater(t, b.state().Len(), 200)
	})
}

// After an override, a revision must not name another state than before, not even until the
// record that begins the epoch is on the disk.
func TestAnOverrideNeverReusesARevision(t *testing.T) {
	for name, again := range map[string]bool{"once": false, "ordered again before the first record": true} {
		t.Run(name, func(t *testing.T) {
			inTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
				a.write("k", "1")
				f.sameState(a, b, c)
				f.registry.mute("a", true)
				f.net.CutBoth("a", "b")
				f.net.CutBoth("a", "c")
				_ = a.begin(put("k", "never acknowledged"))
				f.registry.promote("b", "a")
				f.registry.waitInSync("b", "c")
				seen := b.write("k", "acknowledged")
				b.crash()
				c.crash()
				f.net.HealAll()
				release := stall(t, a, "journal sync")
				f.registry.mute("a", false)
				f.registry.override("a")
				f.addMember("d")
				time.Sleep(300 * time.Millisecond)
				if again {
					f.registry.override("a")
					time.Sleep(300 * time.Millisecond)
				}
				early, err := a.entry(t.Context(), "k", kv.Stale, 0)
				require.NoError(t, err)
				release()
				f.eventually("a serves", func() bool { return a.replica.Status().Serving })
				late, err := a.entry(t.Context(), "k", kv.Linearizable, 0)
				require.NoError(t, err)
				require.NotEqual(t, seen.Revision, early.Mod)
				require.NotEqual(t, seen.Revision, late.Mod)
				require.Equal(t, "never acknowledged", late.Value)
			})
		})
	}
}

// Nothing new comes to a replica that follows no primary. A watch there must end, so that its
// client goes on elsewhere.
func TestAWatchEndsWhereNothingNewComes(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "1")
		f.sameState(a, b)
		w := b.watch(2, "k")
		defer w.Close()
		f.net.CutBoth("a", "b")
		f.registry.waitInSync("a")
		a.write("k", "2")
		var err error
		f.eventually("the watch at b ends", func() bool {
			_, err = w.Next(t.Context(), time.Second)
			return err != nil
		})
		require.Equal(t, problem.NotPrimary, problem.CodeOf(err), "%v", err)
	})
}
