package rpc

import (
	"context"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/httpx"
)

// serveSeries makes reads return the given number of 1000-byte entries.
func (f *fixture) serveSeries(entries int) *series {
	all := &series{entries: entries, size: 1000}
	f.service.read = all.read
	return all
}

// An idle reader costs one page and does not block other calls on its connection.
func TestRange_SlowReaderBlocksNoOtherCall(t *testing.T) {
	const entries = 16_000
	withFixture(t, func(t *testing.T, f *fixture) {
		f.connect(1)
		all := f.serveSeries(entries)
		res, err := f.rangeAll()
		require.NoError(t, err)
		require.Equal(t, kv.Header{Node: "app1", Revision: 7, Seq: 9}, res.Header)
		for range 100 {
			require.NoError(t, f.CheckServing(t.Context()))
		}
		time.Sleep(time.Hour)
		require.True(t, f.settled())
		require.LessOrEqual(t, int(all.served.Load())*all.size, kv.PageBytes)
		n, err := drain(t.Context(), t, res, all.size)
		require.NoError(t, err)
		require.Equal(t, entries, n)
		require.EqualValues(t, entries, all.served.Load())
	})
}

// A failed page can be requested again without gaps or duplicates.
func TestRange_ResumesAfterPageError(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		all := f.serveSeries(2000)
		res, err := f.rangeAll()
		require.NoError(t, err)
		defer res.Close()
		failures := 0
		all.fail = func() error {
			failures++
			if failures%2 == 1 {
				return problem.Errorf(problem.NotPrimary, "not now")
			}
			return nil
		}
		n := 0
		for {
			entries, err := res.Next(t.Context())
			if err != nil {
				require.Equal(t, problem.NotPrimary, problem.CodeOf(err))
				continue
			}
			if len(entries) == 0 {
				break
			}
			for _, e := range entries {
				require.Equal(t, seriesEntry(n, all.size), e)
				n++
			}
		}
		require.Equal(t, 2000, n)
		require.Greater(t, failures, 20)
	})
}

// A long response that is never fetched holds memory only for a bounded time.
func TestLongResponse_ExpiresIfNotFetched(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.serveLargeValues(kv.MaxValue, 1)
		text := encodedTxn(&kv.Txn{})
		p := f.dialRaw()
		p.write(callFrame(1, methodTxn, text, len(text)))
		got, payload := p.read()
		require.Equal(t, frameLong, got)
		_, payload, err := cutCallNumber(payload)
		require.NoError(t, err)
		size, err := parseLongSize(payload)
		require.NoError(t, err)
		require.Greater(t, size, kv.MaxValue)
		require.GreaterOrEqual(t, f.serverLedger.Used(quota.Bytes), int64(size))
		start := time.Now()
		for got != frameAbort {
			got, payload = p.read()
			if got == framePing {
				p.write(frame.Append(nil, framePong, 0, nil))
			}
		}
		require.Equal(t, fetchTimeout, time.Since(start))
		require.Contains(t, string(payload), "not fetched in time")
		synctest.Wait()
		require.Zero(t, f.serverLedger.Used(quota.Bytes))
		require.NoError(t, p.conn.Close())
	})
}

// The deadline also applies while a long response is being transferred.
func TestLongResponse_HonorsDeadline(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.connect(1)
		f.serveLargeValues(kv.MaxValue, 4)
		f.net.SetLink("b", "a", memnet.Link{Rate: 1 << 20})
		_, err := f.Txn(timeoutContext(t, time.Second), &kv.Txn{})
		require.ErrorIs(t, err, ErrLost)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		start := time.Now()
		require.NoError(t, f.CheckServing(t.Context()))
		require.Less(t, time.Since(start), time.Second, "the rest is not sent")
		synctest.Wait()
		require.True(t, f.settled())
	})
}

// A long response waits for memory, and fails if none becomes available.
func TestLongResponse_WaitsForMemory(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.service.read = func(context.Context, *kv.RangeRequest) (*kv.RangeResult, error) {
			return &kv.RangeResult{Entries: []*kv.Entry{{Value: pattern(kv.MaxValue)}}}, nil
		}
		other := f.reserve(f.clientLedger, largeBytes)
		_, err := f.rangeAll()
		require.Equal(t, problem.Overloaded, problem.CodeOf(err))
		time.AfterFunc(quota.WaitTimeout/2, other.Release)
		res, err := f.rangeAll()
		require.NoError(t, err)
		res.Close()
	})
}

// A client may cancel a response immediately after fetching it.
func TestLongResponse_CanBeCanceledAfterFetch(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.serveLargeValues(kv.MaxValue, 1)
		text := encodedTxn(&kv.Txn{})
		p := f.dialRaw()
		for i := range uint64(100) {
			p.write(callFrame(i, methodTxn, text, len(text)))
			got, _ := p.read()
			require.Equal(t, frameLong, got)
			p.write(append(appendPart(nil, frameFetch, i, nil), appendPart(nil, frameCancel, i, nil)...))
			for got != frameAbort && got != frameLast {
				got, _ = p.read()
			}
		}
		synctest.Wait()
		require.Zero(t, f.serverLedger.Used(quota.Bytes))
		require.NoError(t, p.conn.Close())
	})
}

// heapInUse returns the size of the live heap.
func heapInUse() int64 {
	runtime.GC()
	runtime.GC() // the second cycle empties sync.Pools
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}

// unchargedGrowth returns the heap growth since before, minus the bytes charged to the ledgers.
func (f *fixture) unchargedGrowth(before int64) int64 {
	synctest.Wait()
	return heapInUse() - before - f.clientLedger.Used(quota.Bytes) - f.serverLedger.Used(quota.Bytes)
}

// serveLargeValues makes reads and transactions return times entries of size bytes each.
func (f *fixture) serveLargeValues(size, times int) {
	entries := make([]*kv.Entry, times)
	for i := range entries {
		entries[i] = &kv.Entry{Key: "k", Value: pattern(size), Mod: 5, Version: 1}
	}
	f.service.read = (&series{entries: times, size: size}).read
	f.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
		return &kv.TxnResult{Ops: []kv.OpResult{{Entries: entries}}}, nil
	}
}

// Beyond its charge, an idle reader uses at most one part at each end.
func TestMemory_IdleReadersAreCharged(t *testing.T) {
	const readers = 30
	for _, values := range []int{1, 8} {
		withFixture(t, func(t *testing.T, f *fixture) {
			f.serveLargeValues(kv.MaxValue, values)
			require.NoError(t, f.CheckServing(t.Context()))
			before := heapInUse()
			for range readers {
				res, err := f.rangeAll()
				require.NoError(t, err)
				defer res.Close()
				for range min(2, values-1) {
					entries, err := res.Next(t.Context())
					require.NoError(t, err)
					require.Len(t, entries, 1)
				}
			}
			require.Less(t, f.unchargedGrowth(before)/readers, int64(maxPart))
		})
	}
}

func TestMemory_KeysDoNotRetainValues(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.serveLargeValues(kv.MaxValue, 30)
		res, err := f.rangeAll()
		require.NoError(t, err)
		before := heapInUse()
		var keys []string
		for {
			entries, err := res.Next(t.Context())
			require.NoError(t, err)
			if len(entries) == 0 {
				break
			}
			keys = append(keys, entries[0].Key)
		}
		res.Close()
		require.Less(t, f.unchargedGrowth(before), int64(kv.MaxValue))
		require.Len(t, keys, 30)
	})
}

// An in-flight write is charged at the server, and uses no memory at the client once it is sent.
func TestMemory_InFlightWritesAreCharged(t *testing.T) {
	const writes = 30
	withFixture(t, func(t *testing.T, f *fixture) {
		require.NoError(t, f.CheckServing(t.Context()))
		f.service.txn = func(ctx context.Context, txn *kv.Txn) (*kv.TxnResult, error) {
			<-ctx.Done()
			runtime.KeepAlive(txn)
			return nil, ctx.Err()
		}
		ctx, cancel := context.WithCancel(t.Context())
		before := heapInUse()
		for range writes {
			go func() { _ = f.put(ctx, "k", pattern(kv.MaxValue)) }() // canceled below
		}
		require.Less(t, f.unchargedGrowth(before)/writes, int64(maxPart))
		cancel()
	})
}

// Responses that a client never reads are charged, whether they are long or short and numerous.
func TestMemory_UnreadResponsesAreCharged(t *testing.T) {
	for name, tc := range map[string]struct{ calls, size, times int }{
		"long":  {20, 256 << 10, 8},
		"short": {2000, 60 << 10, 1},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				f.serveLargeValues(tc.size, tc.times)
				p, text := f.dialRaw(), encodedTxn(&kv.Txn{})
				before := heapInUse()
				for i := range tc.calls {
					p.write(callFrame(uint64(i), methodTxn, text, len(text)))
				}
				require.Less(t, f.unchargedGrowth(before), int64(16<<20))
				require.NoError(t, p.conn.Close())
			})
		})
	}
}

// A transaction has executed even if either end lacks the memory for its response.
func TestTxn_OutcomeUnknownWithoutMemoryForResponse(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.serveLargeValues(kv.MaxValue, 1)
		other := f.reserve(f.serverLedger, largeBytes)
		_, err := f.Txn(t.Context(), putTxn("k", "v"))
		require.Equal(t, problem.OutcomeUnknown, problem.CodeOf(err))
		other.Release()
		other = f.reserve(f.clientLedger, largeBytes)
		_, err = f.Txn(t.Context(), putTxn("k", "v"))
		require.ErrorIs(t, err, ErrLost)
		require.Empty(t, problem.CodeOf(err))
		other.Release()
		_, err = f.Txn(t.Context(), &kv.Txn{})
		require.NoError(t, err)
	})
}

// The body of a call has the same inactivity timeout as that of an HTTP request.
func TestServer_TimesOutStalledCallBody(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		p := f.dialRaw()
		p.write(callFrame(1, methodTxn, pattern(MaxCall), 0))
		start := time.Now()
		sent := start
		for rejected := false; !rejected; {
			switch got, _ := p.read(); got {
			case framePing: // once per second
				p.write(frame.Append(nil, framePong, 0, nil))
				if time.Since(start) < 20*time.Second {
					p.write(appendPart(nil, frameMore, 1, []byte("x")))
					sent = time.Now()
				}
			case frameReject:
				rejected = true
			}
		}
		require.Equal(t, httpx.BodyTimeout, time.Since(sent))
		require.Zero(t, f.serverLedger.Used(quota.Bytes))
		require.NoError(t, p.conn.Close())
	})
}

// However many readers hold on to their pages, quota remains for small requests.
func TestMemory_PagesLeaveQuotaForSmallRequests(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.serveLargeValues(10_000, 100)
		for {
			res, err := f.rangeAll()
			if err != nil {
				require.Equal(t, problem.Overloaded, problem.CodeOf(err))
				break
			}
			defer res.Close()
		}
		require.LessOrEqual(t, f.clientLedger.Used(quota.Bytes), int64(largeBytes))
	})
}
