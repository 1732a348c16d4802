package rpc

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/frame"
)

// long has reads answered with so many entries of 1000 bytes.
func (s *scene) long(entries int) *series {
	all := &series{entries: entries, size: 1000}
	s.service.read = all.read
	return all
}

// A reader that does not read costs a page, and holds up nobody else on its connection.
func TestSlowReaderHoldsUpNobody(t *testing.T) {
	const entries = 16_000
	play(t, func(t *testing.T, s *scene) {
		s.connect(1)
		all := s.long(entries)
		res, err := s.all()
		require.NoError(t, err)
		require.Equal(t, kv.Header{Node: "app1", Revision: 7, Seq: 9}, res.Header)
		for range 100 {
			require.NoError(t, s.Serves(t.Context()))
		}
		time.Sleep(time.Hour)
		require.True(t, s.settled())
		require.LessOrEqual(t, int(all.given.Load())*all.size, kv.PageBytes)
		n, err := drain(t.Context(), t, res, all.size)
		require.NoError(t, err)
		require.Equal(t, entries, n)
		require.EqualValues(t, entries, all.given.Load())
	})
}

// A page that is lost can be requested again: nothing is missing, and nothing comes twice.
func TestLongAnswerGoesOnAfterAnError(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		all := s.long(2000)
		res, err := s.all()
		require.NoError(t, err)
		defer res.Close()
		failures := 0
		all.fail = func() error {
			if failures++; failures%2 == 1 {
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
				require.Equal(t, entryOf(n, all.size), e)
				n++
			}
		}
		require.Equal(t, 2000, n)
		require.Greater(t, failures, 20)
	})
}

// A long answer that is not fetched takes memory for a bounded time.
func TestAnswerThatIsNotFetched(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.large(kv.MaxValue, 1)
		text := txnText(&kv.Txn{})
		p := s.peer()
		p.write(callFrame(1, methodTxn, text, len(text)))
		got, payload := p.read()
		require.Equal(t, frameLong, got)
		_, payload, err := cutNumber(payload)
		require.NoError(t, err)
		size, err := sizeOf(payload)
		require.NoError(t, err)
		require.Greater(t, size, kv.MaxValue)
		require.GreaterOrEqual(t, s.memory.Used(), int64(size))
		start := time.Now()
		for got != frameAbort {
			if got, payload = p.read(); got == framePing {
				p.write(frame.Append(nil, framePong, 0, nil))
			}
		}
		require.Equal(t, readerWait, time.Since(start))
		require.Contains(t, string(payload), "it was not read")
		synctest.Wait()
		require.Zero(t, s.memory.Used())
		require.NoError(t, p.conn.Close())
	})
}

// The call ends with its context also while the long answer is on its way.
func TestDeadlineWithinALongAnswer(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.connect(1)
		s.large(kv.MaxValue, 4)
		s.net.SetLink("b", "a", memnet.Link{Rate: 1 << 20})
		_, err := s.Txn(limited(t, time.Second), &kv.Txn{})
		require.ErrorIs(t, err, ErrLost)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		start := time.Now()
		require.NoError(t, s.Serves(t.Context()))
		require.Less(t, time.Since(start), time.Second, "the rest is not sent")
		synctest.Wait()
		require.True(t, s.settled())
	})
}

// A long answer waits for memory, and ends where there is none.
func TestLongAnswerNeedsMemory(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.service.read = func(context.Context, *kv.RangeRequest) (*kv.RangeResult, error) {
			return &kv.RangeResult{Entries: []*kv.Entry{{Value: pattern(kv.MaxValue)}}}, nil
		}
		const most = sceneBudget * 3 / 4 // that large requests may take
		other := s.own.Memory()
		require.True(t, other.TryAcquire(t.Context(), most))
		_, err := s.all()
		require.Equal(t, problem.Overloaded, problem.CodeOf(err))
		time.AfterFunc(quota.AcquireTimeout/2, other.Release)
		res, err := s.all()
		require.NoError(t, err)
		res.Close()
	})
}

// A client may give an answer up as soon as it has requested it.
func TestAnswerThatIsFetchedAndCancelled(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.large(kv.MaxValue, 1)
		text := txnText(&kv.Txn{})
		p := s.peer()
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
		require.Zero(t, s.memory.Used())
		require.NoError(t, p.conn.Close())
	})
}
