package replica

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// mapWithLeases returns a map with the leases 1 to n, each with a TTL of one minute.
func mapWithLeases(t *testing.T, n int) *store.Map {
	m := store.NewMap()
	for id := 1; id <= n; id++ {
		txn := &kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, Lease: kv.LeaseID(id), TTL: time.Minute}}}
		next := store.NextRecord{Position: protocol.Position{Epoch: 1, Seq: m.Position().Seq + 1}, Time: 1, Clock: 1}
		_, _, err := m.ExecuteMetered(new(store.Meter), txn, next, nil)
		require.NoError(t, err)
	}
	require.Equal(t, n, m.LeaseCount())
	return m
}

func (f *leaseClockFixture) finishLoad() {
	for f.loading != nil {
		f.continueLoad(f.now)
	}
}

func TestLeaseLoad_ProceedsInBoundedSteps(t *testing.T) {
	for _, n := range []int{leasesPerLock - 1, leasesPerLock, leasesPerLock + 1, 3 * leasesPerLock} {
		f := newLeaseClockFixture()
		f.resume(mapWithLeases(t, n), f.now)
		require.Len(t, f.leases, min(n, leasesPerLock))

		f.finishLoad()
		require.Len(t, f.leases, n)
		require.Equal(t, n, f.deadlines.Len())
	}
}

func TestLeaseLoad_KeepsRenewalsAndRevocations(t *testing.T) {
	const renewed, revoked = 2*leasesPerLock - 1, 2 * leasesPerLock
	f := newLeaseClockFixture()
	f.resume(mapWithLeases(t, revoked), f.now)

	timer, ok := f.timer(renewed, f.now)
	require.True(t, ok, "a request does not wait for the load")
	require.True(t, timer.mayHoldLock)
	timer.ttl = time.Hour
	f.start(renewed, timer)

	f.remove(revoked)
	_, ok = f.timer(revoked, f.now)
	require.False(t, ok)

	f.finishLoad()
	require.Equal(t, time.Hour, f.leases[renewed].ttl)
	require.Len(t, f.leases, revoked-1)
}

func TestLeaseClock_RollsBackOnlyChangedLeases(t *testing.T) {
	const untouched, revoked, shortened, granted = 1, 2, 3, 4
	m := mapWithLeases(t, shortened)
	f := newLeaseClockFixture()
	f.resume(m, f.now)
	f.elapsed += 30 * time.Second

	f.remove(revoked)
	f.start(shortened, leaseTimer{ttl: time.Second})
	f.start(granted, leaseTimer{ttl: time.Second})
	f.rollBack(m, []kv.LeaseID{revoked, shortened, granted}, f.now)

	f.elapsed += 40 * time.Second
	require.Equal(t, []kv.LeaseID{untouched}, f.expired())
	require.Len(t, f.leases, 3)
}
