package etcdapi

import (
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Lists that have reserved their memory must still be able to fetch a page.
func TestRange_ReservationLeavesMemoryForPages(t *testing.T) {
	for free := int64(500 << 10); free < 900<<10; free += 40 << 10 {
		withMonitor(t, func(t *testing.T, f *fixture) {
			f.fill(3, 50<<10)
			f.limitFreeMemory(free)
			f.api.opts.Service = slowPages{f.api.opts.Service}
			start := time.Now()
			var all sync.WaitGroup
			for range 8 {
				all.Go(func() {
					res, err := f.Range(t.Context(), filledRange())
					require.NoError(t, err)
					require.Len(t, res.GetKvs(), 3)
				})
			}
			all.Wait()
			require.Less(t, time.Since(start), 5*time.Second, free)
		})
	}
}

func TestRange_MemoryOverheadIsSmall(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.fill(100, 10<<10)
		f.limitFreeMemory(1300 << 10)
		res, err := f.Range(t.Context(), filledRange())
		require.NoError(t, err)
		require.Len(t, res.Kvs, 100)
		require.IsIncreasing(t, []string{string(res.Kvs[0].Key), string(res.Kvs[50].Key), string(res.Kvs[99].Key)})
		require.EqualValues(t, 100, res.Count)
	})
}

// If all of a caller's sorts ran concurrently, they would starve heartbeats of CPU.
func TestRange_LongSortsWaitForSlot(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		r := filledRange()
		r.SortOrder = pb.RangeRequest_DESCEND
		for _, read := range []func() error{
			func() error { _, err := f.Range(t.Context(), r); return err },
			func() error {
				_, err := f.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{opGet(r)}})
				return err
			},
		} {
			f.fill(maxInlineSort+1, 1)
			slot := f.api.slots[hashID(testCaller.Name)%uint64(len(f.api.slots))]
			slot <- struct{}{}
			time.AfterFunc(time.Second, func() { <-slot })
			start := time.Now()
			require.NoError(t, read())
			require.Equal(t, time.Second, time.Since(start))
		}
	})
}
