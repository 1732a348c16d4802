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

// newTestChunk returns a chunk with the records from..last of epoch 1.
func newTestChunk(from, last protocol.Seq) chunk {
	c := chunk{first: from, last: last}
	for seq := from; seq <= last; seq++ {
		c.data = journal.AppendRecord(c.data, &journal.Record{Epoch: 1, Seq: seq, Kind: journal.Txn, Payload: make([]byte, seq)})
	}
	return c
}

// Truncated records are never applied, regardless of batch boundaries.
func TestTruncateTail_DropsPendingRecords(t *testing.T) {
	for after := protocol.Seq(2); after <= 10; after++ {
		tail, err := truncateTail([]*batch{{chunk: newTestChunk(3, 5)}, {chunk: newTestChunk(6, 9)}}, after)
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

// Small requests that keep large values produce large records. Each frame must stay within the size that a standby
// accepts.
func TestBatch_StaysWithinStandbyLimit(t *testing.T) {
	testsize.FullOnly(t)
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		var results []<-chan outcome
		for i := range 30 {
			a.write(fmt.Sprint(i), strings.Repeat("v", kv.MaxValue))
		}
		for i := range 30 {
			results = append(results, a.sendAsync(&kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: fmt.Sprint(i), KeepValue: true}}}))
		}
		for _, done := range results {
			require.NoError(t, (<-done).err)
		}
		require.Equal(t, []string{"a", "b"}, f.registry.inSync())
		f.requireSameState(a, b)
	})
}

const manyKeys = 10_000

// fillAll returns a transaction that writes manyKeys keys.
func fillAll(value string) *kv.Txn {
	t := &kv.Txn{Then: make([]kv.Op, manyKeys)}
	for i := range t.Then {
		t.Then[i] = kv.Op{Kind: kv.OpPut, Key: fmt.Sprintf("k%05d", i), Value: value}
	}
	return t
}

var deleteAll = &kv.Txn{Then: []kv.Op{{Kind: kv.OpDelete, Key: "k", End: "l"}}}

// Large transactions interleaved with small ones reach a standby in order, even with others in flight.
func TestLargeTxn_AppliesInOrderOnStandby(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.net.SetLink("a", "b", memnet.Link{Delay: time.Millisecond})
		var pending []<-chan outcome
		for i := range 2 {
			pending = append(pending, a.sendAsync(put("small", fmt.Sprint(i))), a.sendAsync(fillAll(fmt.Sprint(i))), a.sendAsync(put("k5", fmt.Sprint(i))))
			if i%2 == 1 {
				pending = append(pending, a.sendAsync(deleteAll))
			}
		}
		for _, done := range pending {
			require.NoError(t, (<-done).err)
		}
		f.requireSameState(a, b)
		require.Equal(t, "1", a.appliedValue("small"))
		require.Equal(t, 1, b.state().Len())
		require.Len(t, f.registry.inSync(), 2)
	})
}

// The roles change while a large transaction is being applied.
func TestLargeTxn_SurvivesRoleChange(t *testing.T) {
	for _, delay := range []time.Duration{0, 2 * time.Millisecond, 3 * time.Millisecond} {
		withPair(t, func(t *testing.T, f *fixture, a, b *member) {
			f.net.SetLink("a", "b", memnet.Link{Delay: time.Millisecond})
			done := a.sendAsync(fillAll("v"))
			time.Sleep(delay)
			f.registry.promote("b")
			first := <-done
			f.registry.waitInSync("a", "b")
			b.write("x", "v")
			require.NoError(t, (<-b.sendAsync(fillAll("w"))).err)
			f.registry.promote("a")
			f.registry.waitInSync("a", "b")
			a.write("y", "v")
			f.requireSameState(a, b)
			require.Equal(t, manyKeys+2, a.state().Len())
			if first.err == nil {
				require.Equal(t, "w", a.appliedValue("k00000"))
			}
		})
	}
}

// A newly promoted replica may have large transactions to apply. It must keep responding to the monitors in the
// meantime.
func TestLargeTxn_DoesNotHoldLockDuringTakeover(t *testing.T) {
	testsize.FullOnly(t)
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(2)) // The test polls while the replica applies.
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		for i := range 20 {
			fill := fillAll("v")
			for k := range fill.Then {
				fill.Then[k].Key += fmt.Sprint("-", i)
			}
			require.NoError(t, (<-a.sendAsync(fill)).err)
		}
		f.requireSameState(a, b)
		f.net.SetLink("a", "b", memnet.Link{Delay: time.Millisecond})
		require.NoError(t, (<-a.sendAsync(deleteAll)).err)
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

// A standby that applies large transactions more slowly than its primary must not buffer all later records.
func TestLargeTxn_BoundsPendingRecords(t *testing.T) {
	testsize.FullOnly(t)
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.sizeShift = 12
		records := b.replica.records
		core := b.replica.core.lock()
		records.job = new(applyJob) // never completes
		core.unlock()
		value := strings.Repeat("v", 1<<20)
		for i := range 2 * maxUncommittedBytes >> 20 {
			a.write(fmt.Sprint("k", i%8), value)
		}
		core = b.replica.core.lock()
		pendingBytes := 0
		for _, b := range records.tail {
			pendingBytes += len(b.chunk.data)
		}
		records.job = nil
		records.publish(core)
		core.unlock()
		require.Less(t, pendingBytes, maxUncommittedBytes+2*maxBatchBytes)
		require.Equal(t, []string{"a"}, f.registry.inSync())
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
	})
}

// A batch can be partially committed. A standby that published that part would expose a write that is not yet visible
// on the primary.
func TestStandby_NeverPublishesAheadOfPrimary(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.sizeShift = 9
		f.addMember("a")
		f.addMember("b")
		a, b := f.member("a"), f.member("b")
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		release := b.disk.Stall("journal sync")
		defer func() { release() }()
		value := strings.Repeat("v", 90<<10)
		for i := range 32 {
			releaseSync := a.disk.Stall("journal sync")
			for k := range 8 { // in batches of one and seven
				go a.send(context.Background(), put(fmt.Sprint(i, "/", k), value))
			}
			synctest.Wait()
			releaseSync()
			synctest.Wait()
		}
		for range 100 {
			release()
			release = b.disk.Stall("journal sync")
			synctest.Wait()
			core := a.replica.core.lock()
			a.replica.streams.wakeSenders(core) // Send the commit seq without the usual delay.
			core.unlock()
			synctest.Wait()
			require.LessOrEqual(t, b.state().Position().Seq, a.state().Position().Seq)
		}
		require.Greater(t, b.state().Len(), 200)
	})
}

// After a forced failover, a revision must never identify a different state than before, even until the epoch-start
// record is durable.
func TestForcedFailover_NeverReusesRevision(t *testing.T) {
	for name, repeat := range map[string]bool{"once": false, "repeated before the first record": true} {
		t.Run(name, func(t *testing.T) {
			withTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
				a.write("k", "1")
				f.requireSameState(a, b, c)
				f.registry.setPartitioned("a", true)
				f.net.CutBoth("a", "b")
				f.net.CutBoth("a", "c")
				_ = a.sendAsync(put("k", "never acknowledged"))
				f.registry.promote("b", "a")
				f.registry.waitInSync("b", "c")
				acked := b.write("k", "acknowledged")
				b.crash()
				c.crash()
				f.net.HealAll()
				release := stall(t, a, "journal sync")
				f.registry.setPartitioned("a", false)
				f.registry.forceFailover("a")
				f.addMember("d")
				time.Sleep(300 * time.Millisecond)
				if repeat {
					f.registry.forceFailover("a")
					time.Sleep(300 * time.Millisecond)
				}
				before, err := a.entry(t.Context(), "k", kv.Stale, 0)
				require.NoError(t, err)
				release()
				f.eventually("a serves", func() bool { return a.replica.Status().Serving })
				after, err := a.entry(t.Context(), "k", kv.Linearizable, 0)
				require.NoError(t, err)
				require.NotEqual(t, acked.Revision, before.Mod)
				require.NotEqual(t, acked.Revision, after.Mod)
				require.Equal(t, "never acknowledged", after.Value)
			})
		})
	}
}

// A replica that follows no primary receives no changes, so its watches must end to let clients resume elsewhere.
func TestWatch_EndsOnDetachedStandby(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "1")
		f.requireSameState(a, b)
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
