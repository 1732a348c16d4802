package replica

import (
	"strings"
	"sync"
	"syscall"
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

// switchOver quiesces the primary and promotes another member.
func (f *fixture) switchOver(from, to *member) {
	f.t.Helper()
	inSync := f.registry.inSync()
	_, err := from.replica.Quiesce(f.t.Context(), f.registry.config().Epoch, to.dir.UUID())
	require.NoError(f.t, err)
	f.registry.promote(to.name)
	f.registry.waitInSync(inSync...)
}

// remaining returns a lease's remaining TTL and checks it against the list of all leases.
func (m *member) remaining(id kv.LeaseID) time.Duration {
	t := m.fixture.t
	t.Helper()
	single, err := m.replica.Lease(t.Context(), &kv.LeaseRequest{ID: id})
	require.NoError(t, err)
	all, err := m.replica.Lease(t.Context(), &kv.LeaseRequest{})
	require.NoError(t, err)
	require.Contains(t, all.Leases, single.Leases[0])
	return single.Leases[0].Remaining
}

func requireApprox(t *testing.T, want, got time.Duration) {
	t.Helper()
	require.InDelta(t, want.Seconds(), got.Seconds(), expiryTolerance.Seconds())
}

// checkpointedLock returns a lock on primary a with 4 s of its TTL checkpointed as elapsed.
func (f *fixture) checkpointedLock(a, b *member) kv.LeaseID {
	id := a.lock("k")
	f.switchOver(a, b)
	time.Sleep(4 * time.Second)
	f.switchOver(b, a)
	return id
}

// fillDisk makes the primary's disk reject even the smallest record.
func (m *member) fillDisk() {
	m.disk.FailAlways("journal prepare", syscall.ENOSPC)
	for size := testSegment / 2; size > 0; size /= 2 {
		for i := 0; (<-m.sendAsync(put("fill", strings.Repeat("x", size)))).err == nil; i++ {
			require.Less(m.fixture.t, i, 1000, "the disk is never full")
		}
	}
	for m.journal.EnsureSpace(journalSize([]*write{newLeaseWrite(0)})) == nil {
		w := newLeaseWrite(0)
		require.NoError(m.fixture.t, m.replica.primary.enqueue(w))
		if (<-w.done).err != nil {
			return
		}
	}
}

func TestLeaseCheckpoint_SurvivesSwitchover(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		granted := time.Now()
		id := f.checkpointedLock(a, b)
		requireApprox(t, ttl-4*time.Second, a.remaining(id))
		require.Equal(t, []string{"2 k="}, a.history(), "lease records must be invisible to watchers")
		require.EqualValues(t, 2, a.state().Revision())
		f.requireSameState(a, b)

		a.waitExpired("k")
		elapsed := time.Since(granted)
		require.Greater(t, elapsed, store.LeaseLifetime(ttl, true))
		require.Less(t, elapsed, maxLockLifetime+expiryTolerance)
	})
}

// Checkpoints are written periodically, only while an unrenewed lease exists, and are recovered on restart.
func TestLeaseCheckpoint_SurvivesCrash(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, []string{"a"}, func(t *testing.T, f *fixture) {
		a := f.member("a")
		f.registry.promote("a")
		f.registry.waitInSync("a")
		id := a.putWithLease("k", time.Hour)
		before := a.seq()
		time.Sleep(store.LeaseCheckpointInterval * 7 / 2)
		require.Equal(t, before+3, a.seq())
		a.crash()
		a.start()
		f.registry.promote("a")
		f.registry.waitInSync("a")
		requireApprox(t, time.Hour-2*store.LeaseCheckpointInterval, a.remaining(id))

		before = a.seq()
		for range 2 {
			_, err := a.replica.Lease(t.Context(), &kv.LeaseRequest{ID: id, Renew: true})
			require.NoError(t, err)
			time.Sleep(2 * time.Minute)
		}
		require.Equal(t, before+1, a.seq())
	})
}

func TestLeaseCheckpoint_RenewalRestartsLease(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id := f.checkpointedLock(a, b)
		b.disk.Slow("journal sync", 100*time.Millisecond)
		before, start := a.seq(), time.Now()
		var renewals sync.WaitGroup
		for range 3 {
			renewals.Go(func() {
				require.NoError(t, a.renew(id))
				require.GreaterOrEqual(t, time.Since(start), 100*time.Millisecond, "each renewal must wait for the commit")
			})
		}
		renewals.Wait()
		time.Sleep(time.Second)
		f.switchOver(a, b)
		require.Equal(t, before+2, b.seq(), "expected one renewal record, no checkpoint and the epoch-start")
		requireApprox(t, ttl, b.remaining(id))
	})
}

// A checkpoint written while a grant awaits its commit does not start that lease's time.
func TestLeaseCheckpoint_IgnoresUnacknowledgedGrant(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.disk.Slow("journal sync", 100*time.Millisecond)
		granted := a.sendAsync(&kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, Lease: 7, TTL: ttl}}})
		f.switchOver(a, b)
		require.NoError(t, (<-granted).err)
		require.Equal(t, store.LeaseTime{TTL: ttl, Unrenewed: true}, b.state().LeaseTime(7))
	})
}

// A forced failover may lose a renewal record, so the lease runs for its full TTL, even across later epochs, before it
// expires.
func TestLeaseCheckpoint_ForcedFailoverRestartsLease(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id := f.checkpointedLock(a, b)
		b.crash()
		f.registry.waitInSync("a")
		require.NoError(t, a.renew(id))
		a.crash()
		b.start()
		f.registry.forceFailover("b")
		a.start()
		f.registry.waitInSync("a", "b")
		requireApprox(t, ttl, b.remaining(id))
		f.switchOver(b, a)
		requireApprox(t, ttl, a.remaining(id))
		time.Sleep(4 * time.Second)
		f.switchOver(a, b)
		requireApprox(t, ttl-4*time.Second, b.remaining(id))
	})
}

// With too few replicas, a lock's first renewal still succeeds, and quiescing still writes a checkpoint. A lease whose
// expiry was rejected in the meantime expires in the next epoch.
func TestLeaseRecords_IgnoreMinReplicas(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		lockID := f.checkpointedLock(a, b)
		a.putWithLease("short", time.Second)
		f.switchOver(a, b)
		strict := protocol.DefaultSettings()
		strict.MinReplicas = 3
		b.replica.SetSettings(strict)
		require.Equal(t, problem.TooFewReplicas, (<-b.sendAsync(put("l", "v"))).code())
		require.NoError(t, b.renew(lockID))
		time.Sleep(4 * time.Second)
		require.Equal(t, 2, b.state().LeaseCount())
		f.switchOver(b, a)
		require.Less(t, a.waitExpired("short"), expiryTolerance)
		requireApprox(t, ttl, a.remaining(lockID))
	})
}

func TestLeaseRecords_IgnoreMemoryLimit(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id := a.lock("k")
		synctest.Wait()
		account := a.replica.published.memory
		account.update(func() { account.limit = 1 })
		require.Equal(t, problem.OutOfMemory, (<-a.sendAsync(put("l", "v"))).code())
		require.NoError(t, a.renew(id))
	})
}

// A full disk rejects only a lease's first renewal and does not delay quiescing. The remaining TTL reported in the
// meantime is honored in the next epoch.
func TestLeaseRecords_OnFullDisk(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id, renewed := f.checkpointedLock(a, b), a.lock("renewed")
		require.NoError(t, a.renew(renewed))
		a.fillDisk()
		require.NoError(t, a.renew(renewed))
		require.Equal(t, problem.DiskFull, problem.CodeOf(a.renew(id)))
		requireApprox(t, ttl-4*time.Second, a.remaining(id))

		a.replica.space.full.Store(false) // Let the checkpoint itself hit the full disk.
		start := time.Now()
		at, err := a.replica.Quiesce(t.Context(), f.registry.config().Epoch, b.dir.UUID())
		require.NoError(t, err)
		require.Equal(t, a.state().Position(), at)
		require.Zero(t, time.Since(start))
		require.True(t, a.replica.IsDiskFull())
	})
}

// A standby without space for the checkpoint leaves the in-sync set immediately. If the quiesce has begun by then, it
// is aborted, and the next attempt succeeds.
func TestQuiesce_DoesNotWaitForFullStandby(t *testing.T) {
	withTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
		a.lock("k")
		f.requireSameState(a, b, c)
		c.replica.MarkDataDirLost()
		start := time.Now()
		_, err := a.replica.Quiesce(t.Context(), 1, b.dir.UUID())
		if err != nil { // Which comes first depends on the scheduler.
			require.ErrorContains(t, err, "has resumed serving")
		}
		require.Less(t, time.Since(start), leaseTickInterval)
		f.registry.waitInSync("a", "b")
		f.switchOver(a, b)
	})
}
