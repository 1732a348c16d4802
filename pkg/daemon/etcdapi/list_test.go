package etcdapi

import (
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// The lists that have got their memory must still have room for a page.
func TestListsLeaveRoomForTheirPages(t *testing.T) {
	for room := int64(500 << 10); room < 900<<10; room += 40 << 10 {
		atAMonitor(t, func(t *testing.T, s *fixture) {
			s.fill(3, 50<<10)
			s.leaveRoom(room)
			s.api.opts.Service = slowPages{s.api.opts.Service}
			start := time.Now()
			var all sync.WaitGroup
			for range 8 {
				all.Go(func() {
					res, err := s.Range(t.Context(), filled())
					require.NoError(t, err)
					require.Len(t, res.GetKvs(), 3)
				})
			}
			all.Wait()
			require.Less(t, time.Since(start), 5*time.Second, room)
		})
	}
}

func TestAListNeedsLittleMoreThanItsSize(t *testing.T) {
	inBubble(t, func(t *testing.T, s *fixture) {
		s.fill(100, 10<<10)
		s.leaveRoom(1300 << 10)
		res, err := s.Range(t.Context(), filled())
		require.NoError(t, err)
		require.Len(t, res.Kvs, 100)
		require.IsIncreasing(t, []string{string(res.Kvs[0].Key), string(res.Kvs[50].Key), string(res.Kvs[99].Key)})
		require.EqualValues(t, 100, res.Count)
	})
}

// If all sorts of a caller ran at once, a heartbeat would wait behind them for a CPU.
func TestLongSortsTakeTurns(t *testing.T) {
	inBubble(t, func(t *testing.T, s *fixture) {
		r := filled()
		r.SortOrder = pb.RangeRequest_DESCEND
		for _, read := range []func() error{
			func() error { _, err := s.Range(t.Context(), r); return err },
			func() error {
				_, err := s.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{opGet(r)}})
				return err
			},
		} {
			s.fill(shortSort+1, 1)
			slot := s.api.slots[idOf(root.Name)%uint64(len(s.api.slots))]
			slot <- struct{}{}
			time.AfterFunc(time.Second, func() { <-slot })
			start := time.Now()
			require.NoError(t, read())
			require.Equal(t, time.Second, time.Since(start))
		}
	})
}
