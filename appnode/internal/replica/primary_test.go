package replica

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/testkit/testsize"
)

// A deposed primary fails appended writes with an unknown outcome and unstarted ones as not applied. It does so
// immediately, even if its disk is stalled.
func TestDeposedPrimary_FailsPendingWrites(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		release := a.disk.Stall("journal sync")
		appended := a.sendAsync(put("appended", "v"))
		queued := a.sendAsync(put("queued", "v"))
		rejected := a.sendAsync(create("appended", "other"))
		f.registry.promote("b", "a")
		require.Equal(t, problem.OutcomeUnknown, (<-appended).code())
		require.Equal(t, problem.NotPrimary, (<-queued).code())
		require.Equal(t, problem.NotPrimary, (<-rejected).code(), "it was evaluated against state that may be lost")
		_, err := a.read("appended")
		require.Error(t, err)
		release()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
		require.Empty(t, a.appliedValue("queued"))
	})
}

// A failed condition is reported only once the state it was evaluated against has committed. Otherwise a write that
// never took effect could fail a caller's condition.
func TestFailedCondition_WaitsForCommitOfItsInput(t *testing.T) {
	for _, deposed := range []bool{false, true} {
		name := "committed"
		if deposed {
			name = "deposed"
		}
		t.Run(name, func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				f.registry.setPartitioned("a", true)
				f.net.Cut("b", "a") // b receives the record, but its acknowledgement is lost.
				write := a.sendAsync(put("k", "v"))
				rejection := a.sendAsync(create("k", "other"))
				noop := a.sendAsync(del("not there"))
				time.Sleep(300 * time.Millisecond)
				require.Empty(t, write)
				require.Empty(t, rejection)
				require.Empty(t, noop)
				if !deposed {
					f.net.HealAll()
					require.NoError(t, (<-write).err)
					require.Equal(t, summaryFailed, summary(<-rejection))
					require.Equal(t, "succeeded", summary(<-noop))
					return
				}
				f.registry.promote("b", "a")
				f.registry.setPartitioned("a", false)
				require.Equal(t, problem.OutcomeUnknown, (<-write).code())
				require.Equal(t, problem.NotPrimary, (<-rejection).code())
				require.Equal(t, problem.NotPrimary, (<-noop).code())
			})
		})
	}
}

// summaryFailed is the summary of a transaction whose conditions did not hold.
const summaryFailed = "failed"

// summary returns a transaction's error code, or the branch it took.
func summary(o outcome) string {
	switch {
	case o.err != nil:
		return string(o.code())
	case o.Succeeded:
		return "succeeded"
	}
	return summaryFailed
}

// A write that exceeds the request timeout fails with an unknown outcome.
func TestWrite_TimesOutWithUnknownOutcome(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.settings.RequestTimeout = protocol.Duration(300 * time.Millisecond)
		f.registry.setPartitioned("a", true)
		f.registry.setPartitioned("a", false) // Deliver the settings.
		f.registry.setPartitioned("a", true)
		f.net.CutBoth("a", "b")
		out := <-a.sendAsync(put("late", "v"))
		require.Equal(t, problem.OutcomeUnknown, out.code())
		require.InDelta(t, 0.3, out.latency.Seconds(), 0.02)

		release := a.disk.Stall("journal sync")
		started := a.sendAsync(put("begun", "v"))
		queued := <-a.sendAsync(put("queued", "v"))
		require.Equal(t, problem.Overloaded, queued.code())
		require.InDelta(t, 0.3, queued.latency.Seconds(), 0.02)
		require.Equal(t, problem.OutcomeUnknown, (<-started).code())
		release()

		f.registry.setPartitioned("a", false)
		f.net.HealAll()
		f.registry.waitInSync("a", "b")
		f.eventually("the timed-out writes are committed", func() bool { return b.appliedValue("late") == "v" && b.appliedValue("begun") == "v" })
		f.requireSameState(a, b)
		require.Empty(t, b.appliedValue("queued"))
	})
}

// An evaluated write waits for its commit even if the caller cancels, but no longer than the request timeout.
func TestWrite_OutlivesCallerUntilTimeout(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		f.registry.settings.RequestTimeout = protocol.Duration(300 * time.Millisecond)
		f.registry.broadcast()
		synctest.Wait()
		f.registry.setPartitioned("a", true)
		f.net.CutBoth("a", "b")
		start := time.Now()
		time.AfterFunc(time.Millisecond, cancel)
		_, err := a.replica.Txn(ctx, put("k", "v"))
		require.Equal(t, problem.OutcomeUnknown, problem.CodeOf(err))
		require.InDelta(t, 0.3, time.Since(start).Seconds(), 0.02)
		f.registry.setPartitioned("a", false)
		f.net.HealAll()
	})
}

func TestWrite_RequiresMinReplicas(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.settings.MinReplicas = 2
		a.write("two", "v")
		b.crash()
		f.registry.waitInSync("a")
		out := <-a.sendAsync(put("one", "v"))
		require.Equal(t, problem.TooFewReplicas, out.code())
		require.Zero(t, out.latency, "the write must be rejected immediately")
		got, err := a.read("two")
		require.NoError(t, err)
		require.Equal(t, "v", got)
		b.start()
		f.registry.waitInSync("a", "b")
		a.write("again", "v")
	})
}

// The map configuration still names the primary's previous incarnation, so there is no other node to redirect to.
func TestRestartedPrimary_ReportsNoPrimary(t *testing.T) {
	withPair(t, func(_ *testing.T, f *fixture, a, _ *member) {
		a.crash()
		a.start()
		f.eventually("a reports its restart", func() bool {
			_, err := a.read("k")
			return problem.CodeOf(err) == problem.NoPrimary && strings.Contains(err.Error(), "former primary a has restarted")
		})
	})
}

// A primary that the other members have replaced neither acknowledges writes nor serves reads.
func TestStalePrimary_ServesNothing(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.settings.RequestTimeout = protocol.Duration(time.Second)
		f.registry.broadcast()
		f.net.CutBoth("a", "b") // Otherwise the standby would inform it.
		f.registry.setPartitioned("a", true)
		f.registry.promote("b", "a")
		f.registry.waitInSync("b")
		b.write("new", "v")
		_, err := a.read("new")
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err), "no standby confirms that it is still the primary")
		rejection := <-a.sendAsync(del("not there"))
		require.Equal(t, problem.NoPrimary, rejection.code(), "a response without effect is confirmed like a read")
		require.Equal(t, problem.OutcomeUnknown, (<-a.sendAsync(put("old", "v"))).code())
		require.Equal(t, problem.Overloaded, (<-a.sendAsync(create("old", "w"))).code(), "it was evaluated against state that may be lost")
		f.net.HealBoth("a", "b")
		f.registry.setPartitioned("a", false)
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
		require.Empty(t, a.appliedValue("old"))
	})
}

// A primary partitioned from the monitors learns from a standby that it has been deposed.
func TestStalePrimary_IsDeposedByStandby(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.setPartitioned("a", true)
		f.registry.promote("b", "a")
		f.eventually("the old primary follows the new one", func() bool {
			return a.replica.Status().Role == protocol.RoleStandby && b.replica.Status().Serving
		})
		b.write("new", "v")
		f.eventually("the old primary has the new write", func() bool { return a.appliedValue("new") == "v" })
	})
}

// Stopping a replica unblocks its writers and readers, whatever they are waiting for.
func TestStop_FailsPendingWrites(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.setPartitioned("a", true)
		f.net.CutBoth("a", "b")
		write := a.sendAsync(put("k", "v"))
		rejection := a.sendAsync(create("k", "w"))
		a.stop()
		require.Equal(t, problem.OutcomeUnknown, (<-write).code())
		require.Error(t, (<-rejection).err)
	})
}

// Bootstrapping a map writes its profile, which standbys receive through the stream.
func TestBootstrap_ReplicatesProfile(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.profile = []byte(`{"initial":{"name":"x","gender":"y"},"read_only":["gender"],"other_keys":"allow"}`)
		for _, name := range []string{"a", "b"} {
			f.addMember(name)
		}
		a, b := f.member("a"), f.member("b")
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
		require.Equal(t, "x", b.appliedValue("name"))
		require.Equal(t, problem.NotUpdatable, (<-a.sendAsync(put("gender", "z"))).code())
	})
}

// The largest profile and transaction reach every replica and can be recovered.
func TestWrite_ReplicatesLargestProfileAndTxn(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		text := `{"initial": {"name": "x"}}`
		f.profile = []byte(text + strings.Repeat(" ", store.MaxProfile-len(text)))
		f.sizeShift = 6
		f.addMember("a")
		f.addMember("b")
		a, b := f.member("a"), f.member("b")
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		value := strings.Repeat("v", 1<<20)
		largest := withID(kv.ID{Key: strings.Repeat("k", kv.MaxIDKey)}, put("last", value[:1<<20-400]))
		for key := 'a'; key < 'h'; key++ {
			largest.Then = append(largest.Then, put(string(key), value).Then...)
		}
		require.Greater(t, largest.Size(), kv.MaxTxn-200)
		require.NoError(t, (<-a.sendAsync(largest)).err)
		a.crash()
		a.start()
		f.registry.promote("b", "a")
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
		require.Equal(t, value, a.appliedValue("g"))
		require.Equal(t, "x", a.appliedValue("name"))
	})
}

// A quiesced primary evaluates no writes and serves no reads. Requests are buffered until the quiesce ends or there is
// a new primary, to which the responses point.
func TestQuiesce_BuffersRequests(t *testing.T) {
	for _, promoted := range []bool{true, false} {
		withPair(t, func(t *testing.T, f *fixture, a, b *member) {
			a.write("before", "v")
			at, err := a.replica.Quiesce(t.Context(), 1, b.dir.UUID())
			require.NoError(t, err)
			require.Equal(t, a.seq(), at.Seq)
			written := a.sendAsync(put("k", "v"))
			read := make(chan error, 1)
			go func() {
				_, err := a.read("before")
				read <- err
			}()
			time.Sleep(500 * time.Millisecond)
			require.Empty(t, written)
			require.Empty(t, read)
			require.Equal(t, at.Seq, a.seq(), "nothing is appended")
			if promoted {
				f.registry.promote("b")
				require.Equal(t, problem.NotPrimary, (<-written).code())
				require.Error(t, <-read)
				f.eventually("b continues a's journal", func() bool { return b.seq() == at.Seq+1 })
				return
			}
			require.NoError(t, (<-written).err, "the quiesce must time out")
			require.NoError(t, <-read)
		})
	}
}

// keyID returns a caller-chosen request ID.
func keyID(key string) kv.ID { return kv.ID{Key: key} }

// sessionID returns the ID of the first transaction in a session that started at startSeq.
func sessionID(startSeq protocol.Seq) kv.ID {
	return kv.ID{Session: kv.SessionID{1}, StartSeq: startSeq, Serial: 1, Lowest: 1}
}

// All attempts of a write produce a single record, whether the first is committed, awaiting its standby or still in the
// same queue.
func TestRetry_WhileOriginalIsInFlight(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		lastSeq := a.seq()
		release := a.disk.Stall("journal sync")
		busy := a.sendAsync(put("busy", "v")) // The following writes form one batch.
		attempts := []<-chan outcome{a.sendAsync(withID(keyID("1"), create("k", "v"))), a.sendAsync(withID(keyID("1"), create("k", "v")))}
		release()
		require.NoError(t, (<-busy).err)
		first, second := <-attempts[0], <-attempts[1]
		require.Equal(t, "succeeded", summary(first))
		require.Equal(t, "succeeded", summary(second), "the retry must not conflict with the original")
		require.Equal(t, first.Revision, second.Revision)
		require.Equal(t, []bool{false, true}, []bool{first.Duplicate, second.Duplicate})
		require.Equal(t, lastSeq+2, a.seq())

		f.registry.setPartitioned("a", true)
		f.net.Cut("b", "a") // b receives the record, but its acknowledgement is lost.
		original := a.sendAsync(withID(keyID("2"), create("l", "v")))
		retry := a.sendAsync(withID(keyID("2"), create("l", "v")))
		reused := a.sendAsync(withID(keyID("2"), create("l", "other")))
		time.Sleep(300 * time.Millisecond)
		require.Empty(t, original)
		require.Empty(t, retry, "no response may depend on uncommitted state")
		require.Empty(t, reused)
		f.net.HealAll()
		first, second = <-original, <-retry
		require.NoError(t, first.err)
		require.NoError(t, second.err)
		require.Equal(t, first.Revision, second.Revision)
		require.True(t, second.Duplicate)
		require.Equal(t, 2, second.Replicas)
		require.Equal(t, problem.IDReused, (<-reused).code())
		require.Equal(t, lastSeq+3, a.seq())
	})
}

// A cached response reveals state, so it is confirmed like a read. If confirmation fails, the error reports an unknown
// outcome and the key to retry with.
func TestRetry_IsConfirmedLikeRead(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.settings.RequestTimeout = protocol.Duration(time.Second)
		f.registry.broadcast()
		first := <-a.sendAsync(withID(keyID("1"), put("k", "v")))
		require.NoError(t, first.err)
		f.registry.setPartitioned("a", true)
		f.net.CutBoth("a", "b")
		f.registry.promote("b", "a")
		f.registry.waitInSync("b")
		retry := a.sendAsync(withID(keyID("1"), put("k", "v")))
		reused := a.sendAsync(withID(keyID("1"), put("k", "w")))
		time.Sleep(300 * time.Millisecond)
		require.Empty(t, retry, "a has been deposed and does not know it")
		require.Empty(t, reused)
		out := <-retry
		require.Equal(t, problem.OutcomeUnknown, out.code(), "this primary cannot know whether the write is applied")
		require.Equal(t, "1", idempotencyKey(t, out.err))
		require.Equal(t, problem.NoPrimary, (<-reused).code(), "it was certainly not applied")
	})
}

func idempotencyKey(t *testing.T, err error) string {
	t.Helper()
	var p *problem.Error
	require.ErrorAs(t, err, &p)
	return p.Key
}

// A write with an unknown outcome on the deposed primary is retried on the new one, using the key from the error.
func TestRetry_AcrossFailover(t *testing.T) {
	for name, replicated := range map[string]bool{"replicated": true, "not replicated": false} {
		t.Run(name, func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				a.write("k", "before")
				id := sessionID(a.seq())
				f.registry.setPartitioned("a", true)
				if replicated {
					f.net.Cut("b", "a")
				} else {
					f.net.CutBoth("a", "b")
				}
				first := a.sendAsync(withID(id, put("k", "v")))
				plain := a.sendAsync(put("other", "v"))
				f.registry.promote("b", "a")
				f.registry.setPartitioned("a", false)
				lost := <-first
				f.registry.waitInSync("b") // Records still in flight from a arrive too late.
				f.net.HealAll()
				require.Equal(t, problem.OutcomeUnknown, lost.code())
				require.ErrorContains(t, lost.err, id.AsKey())
				require.Empty(t, idempotencyKey(t, (<-plain).err), "the request has no ID to retry with")
				f.registry.waitInSync("a", "b")

				retryID, err := kv.ParseKey(idempotencyKey(t, lost.err))
				require.NoError(t, err)
				lastSeq := b.seq()
				retry := <-b.sendAsync(withID(retryID, put("k", "v")))
				require.NoError(t, retry.err)
				require.Equal(t, replicated, retry.Duplicate)
				if replicated {
					require.Equal(t, lastSeq, b.seq())
				} else {
					require.Equal(t, lastSeq+1, b.seq(), "the original was quarantined, so the retry is evaluated")
				}
				third := <-b.sendAsync(withID(id, put("k", "v")))
				require.True(t, third.Duplicate)
				require.Equal(t, retry.Revision, third.Revision)
				f.requireSameState(a, b)
			})
		})
	}
}

// Requests without effect are cached too, so that a late duplicate after a failover is not evaluated against the new
// state.
func TestRetry_ReplaysNoOpResult(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "1")
		lastSeq := a.seq()
		require.Equal(t, summaryFailed, summary(<-a.sendAsync(withID(keyID("create"), create("k", "2")))))
		require.NoError(t, (<-a.sendAsync(withID(keyID("delete"), del("absent")))).err)
		require.Equal(t, lastSeq+2, a.seq(), "both are recorded")
		require.NoError(t, (<-a.sendAsync(del("k"))).err)
		a.write("absent", "here now")

		a.crash()
		f.registry.promote("b", "a")
		f.registry.waitInSync("b")
		duplicate := <-b.sendAsync(withID(keyID("create"), create("k", "2")))
		require.Equal(t, summaryFailed, summary(duplicate))
		require.True(t, duplicate.Duplicate)
		require.Empty(t, b.appliedValue("k"))
		duplicate = <-b.sendAsync(withID(keyID("delete"), del("absent")))
		require.NoError(t, duplicate.err)
		require.True(t, duplicate.Duplicate)
		require.Equal(t, "here now", b.appliedValue("absent"))
		require.Equal(t, "succeeded", summary(<-b.sendAsync(withID(keyID("other"), create("k", "2")))), "a different request is evaluated")
	})
}

// Snapshots include the deduplication cache.
func TestRetry_UsesCacheFromSnapshot(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		first := <-a.sendAsync(withID(keyID("1"), put("k", "v")))
		require.NoError(t, first.err)
		b.crash()
		f.registry.waitInSync("a")
		writeUntilTrimmed(f, a)
		b.start()
		f.registry.waitInSync("a", "b")
		require.Greater(t, b.journal.First(), first.Seq, "the journal must start at the snapshot")
		a.crash()
		b.crash()
		b.start()
		f.registry.promote("b", "a")
		f.registry.waitInSync("b")
		retry := <-b.sendAsync(withID(keyID("1"), put("k", "v")))
		require.NoError(t, retry.err)
		require.True(t, retry.Duplicate)
		require.Equal(t, first.Revision, retry.Revision)
	})
}

// A caller's key is cached for ten minutes of map time, across primary changes. A session is cached for as long after
// its last use.
func TestRetry_CacheEntriesExpire(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id, keyed := sessionID(a.seq()), withID(keyID("1"), put("k", "1"))
		require.NoError(t, (<-a.sendAsync(withID(id, put("s", "1")))).err)
		require.NoError(t, (<-a.sendAsync(keyed)).err)
		time.Sleep(5 * time.Minute)
		a.write("any", "u") // The next primary resumes from the time of the last record.
		f.registry.promote("b")
		f.registry.waitInSync("a", "b")
		time.Sleep(5*time.Minute - time.Second)
		b.write("any", "v")
		require.True(t, (<-b.sendAsync(keyed)).Duplicate)
		time.Sleep(2 * time.Second)
		require.True(t, (<-b.sendAsync(keyed)).Duplicate, "map time advances only with records")
		b.write("any", "w")
		retry := <-b.sendAsync(keyed)
		require.NoError(t, retry.err)
		require.False(t, retry.Duplicate, "the cache entry has expired")

		for range 1024 {
			b.write("any", "x")
		}
		expired := <-b.sendAsync(withID(id, put("s", "1")))
		require.Equal(t, problem.SessionExpired, expired.code())
		var p *problem.Error
		require.ErrorAs(t, expired.err, &p)
		require.NoError(t, (<-b.sendAsync(withID(sessionID(protocol.Seq(p.Seq)), put("s", "2")))).err, "a new session can start at that seq")
		require.Equal(t, "2", b.appliedValue("s"))
	})
}

// A write on too few replicas does not succeed, and neither does its retry until there are enough.
func TestRetry_RequiresMinReplicas(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.settings.MinReplicas = 2
		f.registry.broadcast()
		f.registry.setPartitioned("a", true)
		f.net.CutBoth("a", "b")
		txn := withID(keyID("1"), put("k", "v"))
		first := a.sendAsync(txn)
		f.registry.setPartitioned("a", false)
		f.registry.waitInSync("a")
		require.Equal(t, problem.OutcomeUnknown, (<-first).code())
		require.Equal(t, problem.TooFewReplicas, (<-a.sendAsync(txn)).code())
		f.net.HealAll()
		f.registry.waitInSync("a", "b")
		retry := <-a.sendAsync(txn)
		require.NoError(t, retry.err)
		require.True(t, retry.Duplicate)
		require.Equal(t, 2, retry.Replicas)
	})
}

// The epoch ends after a batch is evaluated but before it is appended. Its new writes are definitely not applied, but
// the original of a retry may be.
func TestRetry_InFailedBatchHasUnknownOutcome(t *testing.T) {
	fresh, retry := &write{txn: &kv.Txn{}, done: make(chan writeResult, 1)}, &write{txn: &kv.Txn{}, done: make(chan writeResult, 1)}
	b := &batch{writes: []evaluatedWrite{{request: fresh, wrote: true}, {request: retry, wrote: true, duplicate: true}}}
	b.fail(problem.Errorf(problem.NotPrimary, "the epoch is over"))
	require.Equal(t, problem.NotPrimary, problem.CodeOf((<-fresh.done).err))
	require.Equal(t, problem.OutcomeUnknown, problem.CodeOf((<-retry.done).err))
}

// counter is a client that increments keys by compare-and-swap. It sends every request at least twice, to members that
// may be the primary, until one attempt succeeds.
type counter struct {
	fixture  *fixture
	rng      *rand.Rand
	id       kv.ID // of the latest request
	acked    int   // acknowledged increments
	attempts sync.WaitGroup
}

// The primary moves back and forth while clients increment counters by compare-and-swap. Although requests are lost,
// delayed and duplicated, each counter equals the number of acknowledged increments.
func TestRetry_KeepsCountersExact(t *testing.T) {
	withTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
		f.registry.settings.RequestTimeout = protocol.Duration(500 * time.Millisecond)
		f.registry.broadcast()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var counters []*counter
		var clients sync.WaitGroup
		for i := range 8 {
			client := &counter{fixture: f, rng: rand.New(rand.NewPCG(uint64(i), 3)), id: kv.ID{Session: kv.SessionID{1, byte(i)}, StartSeq: a.seq()}}
			counters = append(counters, client)
			clients.Go(func() {
				for ctx.Err() == nil && client.increment(fmt.Sprintf("counter-%d", i%4)) {
				}
			})
		}
		for _, next := range []string{"b", "c", "a", "b", "a", "c"} {
			time.Sleep(200 * time.Millisecond)
			old := f.byUUID(f.registry.config().Primary.UUID)
			f.net.CutBoth(old.name, next) // Drop the traffic in flight between them.
			time.Sleep(20 * time.Millisecond)
			f.registry.promote(next)
			time.Sleep(20 * time.Millisecond)
			f.net.HealAll()
			f.registry.waitInSync("a", "b", "c")
		}
		time.Sleep(200 * time.Millisecond)
		cancel()
		clients.Wait()
		for _, client := range counters {
			client.attempts.Wait()
		}
		require.False(t, t.Failed())
		f.requireSameState(a, b, c)
		total, done := 0, 0
		for i := range 4 {
			n, err := strconv.Atoi(c.appliedValue(fmt.Sprintf("counter-%d", i)))
			require.NoError(t, err)
			total += n
		}
		for _, client := range counters {
			done += client.acked
		}
		require.Equal(t, done, total)
		require.Greater(t, done, 200)
	})
}

// increment adds one to key unless another client wins the race. It returns false on timeout.
func (c *counter) increment(key string) bool {
	e, ok := c.read(key)
	if !ok {
		c.fixture.t.Error("the counter cannot be read")
		return false
	}
	txn := create(key, "1")
	if e != nil {
		n, _ := strconv.Atoi(e.Value)
		txn = put(key, strconv.Itoa(n+1))
		txn.If = []kv.Cond{{Key: key, Target: kv.TargetMod, Numbers: []uint64{uint64(e.Mod)}}}
	}
	c.id.Serial++
	c.id.Lowest = c.id.Serial
	out, ok := c.send(withID(c.id, txn))
	if !ok {
		c.fixture.t.Error("a write timed out")
		return false
	}
	if out.Succeeded {
		c.acked++
	}
	return true
}

// read performs a linearizable read on any member that responds.
func (c *counter) read(key string) (*kv.Entry, bool) {
	for start := time.Now(); time.Since(start) < waitTimeout; time.Sleep(time.Millisecond) {
		m := c.fixture.members[c.rng.IntN(3)]
		if e, err := m.entry(context.Background(), key, kv.Linearizable, 0); err == nil {
			return e, true
		}
	}
	return nil, false
}

// send issues two attempts at a time, sometimes to different members, until one succeeds. The other attempt continues
// and may arrive late.
func (c *counter) send(txn *kv.Txn) (outcome, bool) {
	responses := make(chan outcome, 1)
	for start := time.Now(); time.Since(start) < waitTimeout; {
		for range 2 {
			m := c.fixture.byUUID(c.fixture.registry.config().Primary.UUID)
			if c.rng.IntN(10) == 0 {
				m = c.fixture.members[c.rng.IntN(3)]
			}
			delay := time.Duration(c.rng.IntN(20)) * time.Millisecond
			c.attempts.Go(func() {
				time.Sleep(delay)
				out := m.send(context.Background(), txn)
				// Errors are ignored, because the other attempt succeeds or the loop retries.
				if out.err == nil {
					select {
					case responses <- out:
					default:
					}
				} else if out.code() == problem.IDReused {
					c.fixture.t.Error(out.err)
				}
			})
		}
		select {
		case out := <-responses:
			return out, true
		case <-time.After(30 * time.Millisecond):
		}
	}
	return outcome{}, false
}
