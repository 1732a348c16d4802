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

// switchOver seals the primary, and promotes another member.
func (f *fixture) switchOver(from, to *member) {
	f.t.Helper()
	inSync := f.registry.inSync()
	_, err := from.replica.Quiesce(f.t.Context(), f.registry.config().Epoch, to.dir.UUID())
	require.NoError(f.t, err)
	f.registry.promote(to.name)
	f.registry.waitInSync(inSync...)
}

// left returns the time that a lease has left, and checks that the list of all leases agrees.
func (m *member) left(id kv.LeaseID) time.Duration {
	t := m.fixture.t
	t.Helper()
	one, err := m.replica.Lease(t.Context(), &kv.LeaseRequest{ID: id})
	require.NoError(t, err)
	all, err := m.replica.Lease(t.Context(), &kv.LeaseRequest{})
	require.NoError(t, err)
	require.Contains(t, all.Leases, one.Leases[0])
	return one.Leases[0].Remaining
}

func requireAbout(t *testing.T, want, got time.Duration) {
	t.Helper()
	require.InDelta(t, want.Seconds(), got.Seconds(), late.Seconds())
}

// countingLock returns a lock that has counted on record for 4 s, at the primary a.
func (f *fixture) countingLock(a, b *member) kv.LeaseID {
	id := a.lock("k")
	f.switchOver(a, b)
	time.Sleep(4 * time.Second)
	f.switchOver(b, a)
	return id
}

// fillDisk makes the primary's disk refuse even the smallest record.
func (m *member) fillDisk() {
	m.disk.FailAlways("journal prepare", syscall.ENOSPC)
	for size := testSegment / 2; size > 0; size /= 2 {
		for i := 0; (<-m.begin(put("fill", strings.Repeat("x", size)))).err == nil; i++ {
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

func TestAnUnrenewedLeaseGoesOnAfterASwitchover(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id := f.countingLock(a, b)
		requireAbout(t, ttl-4*time.Second, a.left(id))
		require.Equal(t, []string{"2 k="}, a.history(), "watchers see no record about leases")
		require.EqualValues(t, 2, a.state().Revision())
		f.sameState(a, b)
		took := 4*time.Second + a.holds("k")
		require.Greater(t, took, store.LeaseLifetime(ttl, true))
		require.Less(t, took, latest+late)
	})
}

// The records come once a minute, only while a lease is unrenewed, and a restart reads them.
func TestAnUnrenewedLeaseGoesOnAfterACrash(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, []string{"a"}, func(t *testing.T, f *fixture) {
		a := f.member("a")
		f.registry.promote("a")
		f.registry.waitInSync("a")
		id := a.keep("k", time.Hour)
		before := a.seq()
		time.Sleep(3*time.Minute + 30*time.Second)
		require.Equal(t, before+3, a.seq())
		a.crash()
		a.start()
		f.registry.promote("a")
		f.registry.waitInSync("a")
		requireAbout(t, 58*time.Minute, a.left(id))

		before = a.seq()
		for range 2 {
			_, err := a.replica.Lease(t.Context(), &kv.LeaseRequest{ID: id, Renew: true})
			require.NoError(t, err)
			time.Sleep(2 * time.Minute)
		}
		require.Equal(t, before+1, a.seq())
	})
}

func TestARenewedLeaseStartsAnew(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id := f.countingLock(a, b)
		b.disk.Slow("journal sync", 100*time.Millisecond)
		before, start := a.seq(), time.Now()
		var renewals sync.WaitGroup
		for range 3 {
			renewals.Go(func() {
				require.NoError(t, a.renew(id))
				require.GreaterOrEqual(t, time.Since(start), 100*time.Millisecond, "each waits for the commit")
			})
		}
		renewals.Wait()
		time.Sleep(time.Second)
		f.switchOver(a, b)
		require.Equal(t, before+2, b.seq(), "one renewal record, no clock record, and the epoch-start")
		requireAbout(t, ttl, b.left(id))
	})
}

// A grant that waits for its commit does not count from a record that is written meanwhile.
func TestALeaseCountsOnlyAfterItsAnswer(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.disk.Slow("journal sync", 100*time.Millisecond)
		granted := a.begin(&kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, Lease: 7, TTL: ttl}}})
		f.switchOver(a, b)
		require.NoError(t, (<-granted).err)
		require.Equal(t, store.LeaseTime{TTL: ttl, Unrenewed: true}, b.state().LeaseTime(7))
	})
}

// The override may have lost a renewal record. The lease runs its full time, also over the next epochs, and then ends.
func TestALeaseRunsItsFullTimeAfterAnOverride(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id := f.countingLock(a, b)
		b.crash()
		f.registry.waitInSync("a")
		require.NoError(t, a.renew(id))
		a.crash()
		b.start()
		f.registry.override("b")
		a.start()
		f.registry.waitInSync("a", "b")
		requireAbout(t, ttl, b.left(id))
		f.switchOver(b, a)
		requireAbout(t, ttl, a.left(id))
		time.Sleep(4 * time.Second)
		f.switchOver(a, b)
		requireAbout(t, ttl-4*time.Second, b.left(id))
	})
}

// With too few copies, a lock can be renewed for the first time, and a seal records the clock. A lease whose end was
// refused meanwhile ends in the next epoch.
func TestRecordsAboutLeasesNeedNoCopies(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		held := f.countingLock(a, b)
		a.keep("short", time.Second)
		f.switchOver(a, b)
		strict := protocol.DefaultSettings()
		strict.MinReplicas = 3
		b.replica.SetSettings(strict)
		require.Equal(t, problem.TooFewReplicas, (<-b.begin(put("l", "v"))).code())
		require.NoError(t, b.renew(held))
		time.Sleep(4 * time.Second)
		require.Equal(t, 2, b.state().LeaseCount())
		f.switchOver(b, a)
		require.Less(t, a.holds("short"), late)
		requireAbout(t, ttl, a.left(held))
	})
}

func TestRecordsAboutLeasesInAFullMap(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id := a.lock("k")
		synctest.Wait()
		a.replica.primary.current.latest.LimitBytes(1)
		require.Equal(t, problem.OutOfMemory, (<-a.begin(put("l", "v"))).code())
		require.NoError(t, a.renew(id))
	})
}

// A full disk refuses only the first renewal of a lease, and delays no seal. The time that is reported meanwhile holds
// in the next epoch.
func TestRecordsAboutLeasesOnAFullDisk(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id, renewed := f.countingLock(a, b), a.lock("renewed")
		require.NoError(t, a.renew(renewed))
		a.fillDisk()
		require.NoError(t, a.renew(renewed))
		require.Equal(t, problem.DiskFull, problem.CodeOf(a.renew(id)))
		requireAbout(t, ttl-4*time.Second, a.left(id))

		a.replica.space.full.Store(false) // so that the seal's own record finds the disk full
		start := time.Now()
		at, err := a.replica.Quiesce(t.Context(), f.registry.config().Epoch, b.dir.UUID())
		require.NoError(t, err)
		require.Equal(t, a.state().Position(), at)
		require.Zero(t, time.Since(start))
		require.True(t, a.replica.Full())
	})
}

// A standby that has no room for the seal's record leaves the in-sync set at once. That ends the seal, as with any
// other write, and the next one succeeds.
func TestASealDoesNotWaitForAFullStandby(t *testing.T) {
	inTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
		a.lock("k")
		f.sameState(a, b, c)
		c.replica.MarkGone()
		start := time.Now()
		_, err := a.replica.Quiesce(t.Context(), 1, b.dir.UUID())
		require.ErrorContains(t, err, "has resumed serving")
		require.Less(t, time.Since(start), leaseTickInterval)
		f.registry.waitInSync("a", "b")
		f.switchOver(a, b)
	})
}
