package replica

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
	"weak"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/journal"
	"understudy.example/appnode/replication"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// leaseClockFixture drives a lease clock with periodic rounds in simulated time.
type leaseClockFixture struct {
	leaseClock
	now   time.Time
	round uint64
}

func newLeaseClockFixture() *leaseClockFixture {
	f := &leaseClockFixture{now: time.Now()}
	f.resume(store.NewMap(), f.now)
	return f
}

func (f *leaseClockFixture) start(id kv.LeaseID, t leaseTimer) { f.leaseClock.start(id, t, f.now) }

// tick advances time by step and starts a round. Writes commit after commitLatency.
func (f *leaseClockFixture) tick(step, commitLatency time.Duration) {
	f.now = f.now.Add(step)
	f.round++
	f.addRound(leaseRound{f.round, f.now, protocol.Seq(f.round)})
	lagRounds := uint64(commitLatency / step)
	f.advance(f.round, protocol.Seq(max(lagRounds, f.round)-lagRounds), f.now)
}

// untilExpired advances time until a lease expires and returns the elapsed time.
func (f *leaseClockFixture) untilExpired(t *testing.T, step, commitLatency time.Duration) time.Duration {
	t.Helper()
	start := f.now
	for len(f.expired()) == 0 {
		require.Less(t, f.now.Sub(start), time.Hour, "the lease never expires")
		f.tick(step, commitLatency)
	}
	return f.now.Sub(start)
}

// No lease expires early, and one without a lock expires only slightly late, whatever the commit latency.
func TestLeaseClock_ExpiresOnTime(t *testing.T) {
	testsize.FullOnly(t)
	for _, step := range []time.Duration{time.Millisecond, 30 * time.Millisecond, leaseTickInterval, 130 * time.Millisecond, maxLeaseStep} {
		for _, commitLatency := range []time.Duration{0, 50 * time.Millisecond, 200 * time.Millisecond, 700 * time.Millisecond} {
			for _, ttl := range []time.Duration{time.Second, 5 * time.Second, time.Minute} {
				f := newLeaseClockFixture()
				f.start(1, leaseTimer{ttl: time.Hour}) // keeps the clock running
				for range 20 {
					f.tick(step, commitLatency)
				}
				f.now = f.now.Add(step / 2) // between two rounds
				f.start(2, leaseTimer{ttl: ttl})
				elapsed := f.untilExpired(t, step, commitLatency)
				require.GreaterOrEqual(t, elapsed, ttl)
				require.LessOrEqual(t, elapsed, ttl+commitLatency+2*step)
			}
		}
	}
}

// A round that waits longer for a commit than a backlog can explain does not count.
func TestLeaseClock_IgnoresSlowRounds(t *testing.T) {
	f := newLeaseClockFixture()
	f.start(1, leaseTimer{ttl: 10 * time.Second})
	for range 1000 {
		f.tick(leaseTickInterval, leaseRoundTimeout+2*leaseTickInterval)
	}
	require.Zero(t, f.elapsed)
	require.LessOrEqual(t, len(f.rounds), int(leaseRoundTimeout/leaseTickInterval)+1, "older rounds must be discarded")
	require.Greater(t, f.untilExpired(t, leaseTickInterval, 0), 10*time.Second-leaseRoundTimeout-maxLeaseStep)
}

// Leases expire while every round takes as long as an in-sync standby may delay it.
func TestLeaseClock_AdvancesUnderLongestBacklog(t *testing.T) {
	const ttl = 10 * time.Second
	backlog := replication.DefaultLimits().BacklogTimeout

	f := newLeaseClockFixture()
	f.start(1, leaseTimer{ttl: ttl})
	for range (ttl + backlog + 2*maxLeaseStep) / leaseTickInterval {
		f.tick(leaseTickInterval, backlog)
	}

	require.Equal(t, []kv.LeaseID{1}, f.expired())
}

// A machine pause advances the clock by only one step.
func TestLeaseClock_CountsPauseAsOneStep(t *testing.T) {
	f := newLeaseClockFixture()
	f.start(1, leaseTimer{ttl: 10 * time.Second})
	f.tick(time.Minute, 0)
	require.Equal(t, maxLeaseStep, f.elapsed)
	f.now = f.now.Add(time.Minute)
	f.start(2, leaseTimer{ttl: time.Second})
	elapsed := f.untilExpired(t, leaseTickInterval, 0)
	require.GreaterOrEqual(t, elapsed, time.Second)
	require.LessOrEqual(t, elapsed, time.Second+2*leaseTickInterval)
}

// The longest TTLs are computed correctly, even after the clock has run for years.
func TestLeaseClock_HandlesMaxTTL(t *testing.T) {
	for _, age := range []time.Duration{0, 100 * 365 * 24 * time.Hour} {
		for _, ttl := range []time.Duration{kv.MinTTL, kv.MaxTTL - time.Second, kv.MaxTTL} {
			for _, lock := range []bool{false, true} {
				f := newLeaseClockFixture()
				f.elapsed = age
				f.start(1, leaseTimer{ttl: ttl, mayHoldLock: lock})
				require.Equal(t, ttl, f.remaining(f.leases[1], f.now))
				f.elapsed += ttl / 2
				require.Equal(t, ttl-ttl/2, f.remaining(f.leases[1], f.now))
				require.Empty(t, f.expired())
			}
		}
	}
}

const ttl = 10 * time.Second

func grant(ttl time.Duration) *kv.Txn { return &kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, TTL: ttl}}} }

// grantLease returns a new lease.
func (m *member) grantLease(ttl time.Duration) kv.LeaseID {
	m.fixture.t.Helper()
	out := <-m.sendAsync(grant(ttl))
	require.NoError(m.fixture.t, out.err)
	return out.Op(0).Lease.ID
}

// lock creates key with a new lease and returns the lease.
func (m *member) lock(key string) kv.LeaseID {
	m.fixture.t.Helper()
	id := m.grantLease(ttl)
	out := <-m.sendAsync(&kv.Txn{If: []kv.Cond{kv.Absent(key)}, Then: []kv.Op{
		{Kind: kv.OpPut, Key: key, Lease: id},
	}})
	require.NoError(m.fixture.t, out.err)
	require.True(m.fixture.t, out.Succeeded, "the key must be free")
	return id
}

func (m *member) renew(id kv.LeaseID) error {
	res, err := m.replica.Lease(m.fixture.t.Context(), &kv.LeaseRequest{ID: id, Renew: true})
	if err == nil {
		require.Equal(m.fixture.t, ttl, res.Leases[0].Remaining)
	}
	return err
}

// waitExpired waits until key no longer exists and returns the elapsed time.
func (m *member) waitExpired(key string) time.Duration {
	start := time.Now()
	m.fixture.eventually(key+" is gone", func() bool {
		_, exists := m.state().Get(key)
		return !exists
	})
	return time.Since(start)
}

// putWithLease unconditionally writes a key with a new lease, and returns the lease.
func (m *member) putWithLease(key string, ttl time.Duration) kv.LeaseID {
	m.fixture.t.Helper()
	id := m.grantLease(ttl)
	out := <-m.sendAsync(&kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: key, Lease: id}}})
	require.NoError(m.fixture.t, out.err)
	return id
}

// expiryTolerance is how late a lease without a lock may expire.
const expiryTolerance = 500 * time.Millisecond

// Keys without a lock expire on time, even under constant write load.
func TestLease_KeysExpireOnTimeUnderLoad(t *testing.T) {
	testsize.FullOnly(t)
	for _, delay := range []time.Duration{0, 5 * time.Millisecond, 20 * time.Millisecond} {
		withPair(t, func(t *testing.T, f *fixture, a, b *member) {
			link := memnet.Link{Delay: delay, Jitter: delay / 5}
			f.net.SetLink("a", "b", link)
			f.net.SetLink("b", "a", link)
			var writers sync.WaitGroup
			defer writers.Wait()
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			for i := range 8 {
				writers.Go(func() {
					for ctx.Err() == nil && delay > 0 {
						a.send(ctx, put(fmt.Sprint("load-", i), "v"))
						time.Sleep(time.Duration(1+i) * time.Millisecond)
					}
				})
			}
			for _, ttl := range []time.Duration{time.Second, 5 * time.Second, 20 * time.Second} {
				id := a.grantLease(ttl)
				granted := time.Now()
				require.NoError(t, a.send(ctx, &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "k", Lease: id}}}).err)

				a.waitExpired("k")
				elapsed := time.Since(granted)
				require.GreaterOrEqual(t, elapsed, ttl)
				require.LessOrEqual(t, elapsed, ttl+expiryTolerance, delay)
			}
			require.Len(t, f.registry.inSync(), 2)
		})
	}
}

// Overlapping rounds keep the clock at full speed with a distant standby, but a stall still counts as one step.
func TestLeaseClock_WithOverlappingRounds(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, _ *member) {
		a.putWithLease("k", time.Hour)
		clockAdvance := func(d time.Duration) time.Duration {
			elapsed := func() time.Duration {
				core := a.replica.core.lock()
				defer core.unlock()
				return a.replica.primary.current.leaseClock.elapsed
			}
			before := elapsed()
			time.Sleep(d)
			return elapsed() - before
		}
		f.registry.setPartitioned("a", true) // The standby cannot be removed.
		for _, stall := range []time.Duration{850 * time.Millisecond, 1500 * time.Millisecond} {
			time.Sleep(time.Second)
			f.net.Cut("b", "a")
			time.AfterFunc(stall, func() { f.net.Heal("b", "a") })
			require.InDelta(t, time.Second+maxLeaseStep, clockAdvance(stall+time.Second), float64(leaseTickInterval), stall)
		}

		f.registry.setPartitioned("a", false)
		time.Sleep(time.Second)
		f.registry.waitInSync("a", "b")
		f.net.SetLink("b", "a", memnet.Link{Delay: 400 * time.Millisecond})
		time.Sleep(2 * time.Second)
		require.InDelta(t, 5*time.Second, clockAdvance(5*time.Second), float64(2*maxLeaseStep))
	})
}

// A lease gets the safety margin as soon as a lock may depend on it.
func TestLease_LocksGetSafetyMargin(t *testing.T) {
	conditional := func(op kv.Op) *kv.Txn { return &kv.Txn{If: []kv.Cond{kv.Absent("lock")}, Then: []kv.Op{op}} }
	nested := func(op kv.Op) *kv.Txn { return &kv.Txn{Then: []kv.Op{{Kind: kv.OpTxn, Txn: conditional(op)}}} }
	failed := func(op kv.Op) *kv.Txn { return &kv.Txn{If: []kv.Cond{kv.Exists("lock")}, Else: []kv.Op{op}} }
	for name, tc := range map[string]struct {
		lock bool
		txn  func(kv.LeaseID) *kv.Txn
	}{
		"a condition":            {true, func(id kv.LeaseID) *kv.Txn { return conditional(kv.Op{Kind: kv.OpPut, Key: "lock", Lease: id}) }},
		"nested":                 {true, func(id kv.LeaseID) *kv.Txn { return nested(kv.Op{Kind: kv.OpPut, Key: "lock", Lease: id}) }},
		"a failed condition":     {true, func(id kv.LeaseID) *kv.Txn { return failed(kv.Op{Kind: kv.OpPut, Key: "lock", Lease: id}) }},
		"a kept lease":           {true, func(kv.LeaseID) *kv.Txn { return conditional(kv.Op{Kind: kv.OpPut, Key: "k", KeepLease: true}) }},
		"no condition":           {false, func(id kv.LeaseID) *kv.Txn { return &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "lock", Lease: id}}} }},
		"kept, but no condition": {false, func(kv.LeaseID) *kv.Txn { return &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "k", KeepLease: true}}} }},
		"another key":            {false, func(kv.LeaseID) *kv.Txn { return conditional(kv.Op{Kind: kv.OpPut, Key: "lock"}) }},
		"another branch": {false, func(id kv.LeaseID) *kv.Txn {
			return &kv.Txn{If: []kv.Cond{kv.Absent("lock")}, Else: []kv.Op{{Kind: kv.OpPut, Key: "lock", Lease: id}}}
		}},
	} {
		t.Run(name, func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				out := <-a.sendAsync(&kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, TTL: ttl}}})
				require.NoError(t, out.err)
				id := out.Op(0).Lease.ID
				require.NoError(t, (<-a.sendAsync(&kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "k", Lease: id}}})).err)
				time.Sleep(ttl - 50*time.Millisecond)
				require.NoError(t, (<-a.sendAsync(tc.txn(id))).err)
				elapsed := ttl - 50*time.Millisecond + a.waitExpired("k")
				if tc.lock {
					require.GreaterOrEqual(t, elapsed, ttl+2*time.Second)
					require.Less(t, elapsed, maxLockLifetime)
				} else {
					require.GreaterOrEqual(t, elapsed, ttl)
					require.LessOrEqual(t, elapsed, ttl+expiryTolerance)
				}
			})
		})
	}
}

// A new primary does not know which leases are locks, so it gives all of them the safety margin.
func TestLease_InheritedLeasesGetSafetyMargin(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.putWithLease("k", ttl)
		f.registry.promote("b")
		f.registry.waitInSync("a", "b")
		b.putWithLease("new", ttl)
		elapsed := b.waitExpired("new")
		require.GreaterOrEqual(t, elapsed, ttl)
		require.LessOrEqual(t, elapsed, ttl+expiryTolerance)
		require.Greater(t, elapsed+b.waitExpired("k"), ttl+2*time.Second)
	})
}

// maxLockLifetime is the longest that a lease outlives its last renewal on a healthy primary: its TTL, the holder's
// safety margin and a few ticks.
const maxLockLifetime = ttl + ttl/100 + 2*time.Second + 4*leaseTickInterval

func TestLease_ExpiresUnlessRenewed(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id := a.lock("k")
		for range 20 {
			time.Sleep(ttl - time.Second)
			require.NoError(t, a.renew(id))
		}
		elapsed := a.waitExpired("k")
		require.Greater(t, elapsed, ttl+time.Second)
		require.Less(t, elapsed, maxLockLifetime)
		require.Equal(t, problem.LeaseNotFound, problem.CodeOf(a.renew(id)))
		f.requireSameState(a, b)
		require.Equal(t, problem.NotPrimary, problem.CodeOf(b.renew(id)), "standbys have no clock")

		id = a.lock("k")
		require.NoError(t, (<-a.sendAsync(&kv.Txn{Then: []kv.Op{{Kind: kv.OpRevoke, Lease: id}}})).err)
		require.Equal(t, problem.LeaseNotFound, problem.CodeOf(a.renew(id)))
		a.lock("k")
	})
}

func TestLease_ExpiresWithoutStandbys(t *testing.T) {
	withFixture(t, []string{"a"}, func(t *testing.T, f *fixture) {
		a := f.member("a")
		f.registry.promote("a")
		f.registry.waitInSync("a")
		time.Sleep(time.Minute) // Let the primary go idle.
		a.lock("k")
		elapsed := a.waitExpired("k")
		require.Greater(t, elapsed, ttl+time.Second)
		require.Less(t, elapsed, maxLockLifetime)
	})
}

// A new primary does not know when leases were renewed. Without a checkpoint, each restarts with its full TTL.
func TestLease_RestartsWithoutCheckpoint(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id := a.lock("k")
		for range 5 {
			time.Sleep(store.LeaseCheckpointInterval - 2*time.Second)
			f.registry.promote("b")
			f.registry.waitInSync("a", "b")
			time.Sleep(store.LeaseCheckpointInterval - 2*time.Second)
			f.registry.promote("a")
			f.registry.waitInSync("a", "b")
		}
		require.NoError(t, a.renew(id))
		require.Greater(t, a.waitExpired("k"), ttl+time.Second)
	})
}

// While the primary cannot confirm its role, leases can neither be renewed nor expire.
func TestLeaseClock_StopsWhilePartitioned(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id := a.lock("k")
		f.registry.setPartitioned("a", true) // b stays in the in-sync set.
		f.net.CutBoth("a", "b")
		time.Sleep(10 * ttl)
		require.Error(t, a.renew(id))
		_, exists := a.state().Get("k")
		require.True(t, exists)
		f.net.HealAll()
		f.registry.setPartitioned("a", false)
		f.registry.waitInSync("a", "b")
		require.NoError(t, a.renew(id))
		require.Greater(t, a.waitExpired("k"), ttl+time.Second)
	})
}

// A lease stays alive if the disk has no space for its expiry record.
func TestLease_SurvivesFullDisk(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id := a.lock("k")
		a.mem.SetCapacity(a.mem.Used())
		time.Sleep(2 * ttl)
		a.mem.SetCapacity(0)
		_, exists := a.state().Get("k")
		if !exists {
			return
		}
		require.NoError(t, a.renew(id))
	})
}

func TestLease_ReportsKeysAndRemainingTTL(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		first, second := a.lock("a"), a.lock("b")
		time.Sleep(4 * time.Second)
		require.NoError(t, a.renew(second))
		res, err := a.replica.Lease(t.Context(), &kv.LeaseRequest{ID: first, Keys: true})
		require.NoError(t, err)
		require.Equal(t, []string{"a"}, res.Leases[0].Keys)
		require.InDelta(t, ttl-4*time.Second, res.Leases[0].Remaining, float64(4*leaseTickInterval))
		res, err = a.replica.Lease(t.Context(), &kv.LeaseRequest{})
		require.NoError(t, err)
		require.Len(t, res.Leases, 2)
		for _, l := range res.Leases {
			require.Equal(t, l.ID == second, l.Remaining > ttl-time.Second)
		}
		out := <-a.sendAsync(&kv.Txn{
			If:   []kv.Cond{{Key: "b", Target: kv.TargetLease, Numbers: []uint64{uint64(second)}}},
			Then: []kv.Op{{Kind: kv.OpPut, Key: "b"}},
			Else: []kv.Op{{Kind: kv.OpDelete, Key: "b"}},
		})
		require.NoError(t, out.err)
		require.True(t, out.Succeeded)
	})
}

// A map's history is bounded by both size and age.
func TestHistory_IsBounded(t *testing.T) {
	testsize.FullOnly(t)
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "first")
		for range 15 {
			time.Sleep(time.Minute)
			a.write("k", "v")
		}
		from, _ := a.state().History()
		require.Greater(t, from, kv.Revision(2), "revisions older than ten minutes must be compacted")
		a.fixture.limitHistory(1 << 20)
		a.fill("many", 4<<20)
		a.fill("many", 4<<20)
		a.write("k", "last")
		_, bytes := a.state().History()
		require.Less(t, bytes, int64(3<<20))
		f.requireSameState(a, b)
		_, err := a.replica.Range(t.Context(), &kv.RangeRequest{Key: "k", At: 2})
		require.Equal(t, problem.Compacted, problem.CodeOf(err))
		res, err := b.replica.Range(t.Context(), &kv.RangeRequest{Key: "k", At: a.state().Revision() - 1})
		require.NoError(t, err)
		require.Equal(t, "v", res.Entries[0].Value)
		require.Equal(t, a.state().Revision(), res.Revision)
	})
}

// After a possible loss of acknowledged writes, the map may show a holder that has released its lock. Earlier leases
// therefore cannot be renewed, and each expires after its full TTL.
func TestLease_NotRenewableAfterForcedFailover(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id := a.lock("k")
		f.requireSameState(a, b)
		b.crash()
		f.registry.waitInSync("a")
		a.write("k", "lost")
		a.crash()
		b.start()
		f.registry.forceFailover("b")
		f.registry.waitInSync("b")
		require.Equal(t, problem.LeaseNotFound, problem.CodeOf(b.renew(id)))
		require.Greater(t, b.waitExpired("k"), ttl)
		next := b.lock("k")
		require.NoError(t, b.renew(next))
	})
}

// Like any write, a grant, revocation or compaction that may still commit has an unknown outcome.
func TestLease_OutcomeCanBeUnknown(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id := a.putWithLease("k", ttl)
		a.write("l", "v")
		f.registry.setPartitioned("a", true)
		f.net.CutBoth("a", "b")
		var pending []<-chan outcome
		for _, op := range []kv.Op{{Kind: kv.OpGrant, TTL: ttl}, {Kind: kv.OpRevoke, Lease: id}, {Kind: kv.OpCompact, At: 2}} {
			pending = append(pending, a.sendAsync(&kv.Txn{Then: []kv.Op{op}}))
		}
		for i, done := range pending {
			require.Equal(t, problem.OutcomeUnknown, (<-done).code(), i)
		}
	})
}

// While the primary is quiesced, leases cannot be renewed, so the clock stops.
func TestLeaseClock_StopsWhileQuiesced(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.putWithLease("k", ttl)
		start, quiesced := time.Now(), time.Duration(0)
		for range 5 {
			_, err := a.replica.Quiesce(t.Context(), 1, b.dir.UUID())
			require.NoError(t, err)
			quiesced += a.write("l", "v").latency // blocks until the quiesce times out
			time.Sleep(30 * time.Millisecond)
		}
		require.Greater(t, quiesced, time.Second)
		a.waitExpired("k")
		require.GreaterOrEqual(t, time.Since(start), ttl+quiesced)
	})
}

// Each of these writes fills a whole batch. The primary's own writes must still be scheduled, so that leases expire and
// the history stays bounded.
func TestHousekeeping_NotStarvedByLargeWrites(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.sizeShift = 10
		f.addMember("a")
		a := f.member("a")
		f.registry.promote("a")
		f.registry.waitInSync("a")
		a.disk.Slow("journal sync", 50*time.Millisecond)
		var writers sync.WaitGroup
		defer writers.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		for i := range 4 {
			writers.Go(func() {
				for ctx.Err() == nil {
					a.send(ctx, put(fmt.Sprint("large-", i), strings.Repeat("x", maxBatchBytes)))
				}
			})
		}
		a.putWithLease("k", time.Second)
		time.Sleep(time.Second + expiryTolerance)
		require.Empty(t, a.state().LeaseCount())
		_, bytes := a.state().History()
		require.Less(t, bytes, int64(16<<20), "the node may keep %d", a.replica.opts.Shared.Memory().History)
	})
}

// If the disk has no space for an expiry record, the writer waits for space instead of spinning.
func TestLease_ExpiryWaitsForDiskSpace(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.putWithLease("k", ttl)
		a.disk.FailAlways("journal prepare", syscall.ENOSPC)
		for size := testSegment / 2; size > 0; size /= 2 {
			for i := 0; (<-a.sendAsync(put("fill", strings.Repeat("x", size)))).err == nil; i++ {
				require.Less(t, i, 1000, "the disk is never full")
			}
		}
		time.Sleep(2 * ttl)
		require.Equal(t, 1, a.state().LeaseCount())
		a.disk.Heal("journal prepare")
		time.Sleep(2 * time.Second)
		a.replica.CheckDiskSpace()
		time.Sleep(time.Second)
		require.Zero(t, a.state().LeaseCount())
		f.requireSameState(a, b)
	})
}

// An idle map releases the memory of its history and then stops writing.
func TestHistory_IsCompactedWhenIdle(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.fill("k", 30<<10)
		a.fill("k", 30<<10)
		time.Sleep(store.HistoryRetention + 3*revisionSampleInterval)
		for _, m := range []*member{a, b} {
			_, bytes := m.state().History()
			require.Less(t, bytes, int64(10<<10), m.name)
		}
		last := a.seq()
		time.Sleep(store.HistoryRetention)
		require.Equal(t, last, a.seq())
	})
}

// The queue does not retain dequeued requests, even if it never becomes empty.
func TestWriteQueue_ReleasesDequeuedRequests(t *testing.T) {
	e := &primaryEpoch{primary: &primary{core: newCore(nil), records: &records{}}}
	e.current = e
	var refs []weak.Pointer[kv.Txn]
	for range 9 {
		w := &write{txn: put("k", strings.Repeat("x", 1000)), done: make(chan writeResult, 1)}
		refs = append(refs, weak.Make(w.txn))
		require.NoError(t, e.queue.add(w))
	}
	require.NoError(t, e.queue.add(&write{queuedAt: time.Now()}))
	dequeued, _ := e.dequeue(journal.BatchHeaderSize + 5*journal.RecordHeaderSize)
	require.Len(t, dequeued, 5)
	core := e.core.lock()
	e.expireWrites(core, time.Now(), time.Minute) // The remaining four have timed out.
	core.unlock()
	require.Len(t, e.queue.writes, 1)
	runtime.GC()
	for i, txn := range refs {
		require.Nil(t, txn.Value(), i)
	}
	runtime.KeepAlive(e)
}

// The keys of an abandoned restore are discarded, but a map's previous keys never are.
func TestRestore_ExpiresWhenAbandoned(t *testing.T) {
	for last, wantExpired := range map[kv.Step]bool{kv.StepAdd: true, kv.StepSwap: false} {
		withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
			for _, step := range []kv.Step{kv.StepBegin, last} {
				_, err := a.replica.Txn(t.Context(), &kv.Txn{Then: []kv.Op{(&kv.Restore{Step: step, ID: 1, Replace: true}).Op()}})
				require.NoError(t, err)
			}
			m := a.state().Map()
			require.Zero(t, abandonedRestore(m, &mapClock{m.MapTime(), time.Now().Add(-restoreTimeout)}))
			require.Equal(t, wantExpired, abandonedRestore(m, &mapClock{m.MapTime() + 1, time.Now().Add(-restoreTimeout)}) == 1)
		})
	}
}

func TestLeaseClock_FindsExpiredLeaseBehindRestartedOnes(t *testing.T) {
	const abandoned = maxExpiredPerBatch + 1
	f := newLeaseClockFixture()
	for id := range kv.LeaseID(abandoned) {
		f.start(id+1, leaseTimer{ttl: time.Second})
	}
	for range 10 {
		f.tick(leaseTickInterval, 0)
	}
	for id := range kv.LeaseID(maxExpiredPerBatch) {
		f.start(id+1, leaseTimer{ttl: time.Second})
	}

	require.Empty(t, f.expired())
	require.Equal(t, []kv.LeaseID{abandoned}, f.expired())

	f.start(1, leaseTimer{ttl: time.Hour})
	f.remove(1)
	f.remove(abandoned)
	require.False(t, f.hasDueTimer())
	require.Len(t, f.leases, f.deadlines.Len())
}

func TestLeaseClock_ExtendsWithoutReindexing(t *testing.T) {
	f := newLeaseClockFixture()
	f.start(1, leaseTimer{ttl: time.Hour})
	f.now = f.now.Add(leaseTickInterval)
	f.start(2, leaseTimer{ttl: time.Hour})
	granted := f.leases[2]

	f.skipTo(f.now)
	f.extend(2, f.now)
	require.Equal(t, granted, f.leases[2])

	f.extend(2, f.now.Add(maxLeaseStep))
	require.Greater(t, f.leases[2].deadline(), granted.deadline())
	require.Equal(t, granted.indexedAt, f.leases[2].indexedAt)
}
