package routing

import (
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
)

// In any order of operations, an ID's Lowest is the lowest serial in its session that has been neither finished nor
// reissued.
func TestIDs_MatchModel(t *testing.T) {
	for seed := range uint64(50) {
		rng := rand.New(rand.NewPCG(seed, 1))
		s := newIDSource()
		type held struct {
			pendingID *pendingID
			id        kv.ID
		}
		var open []held
		outstanding := map[kv.SessionID]map[uint64]bool{}
		retired := map[kv.SessionID]bool{}
		issued := map[string]bool{}
		track := func(pending *pendingID) {
			id := pending.id()
			require.False(t, issued[id.AsKey()], "IDs are unique")
			require.False(t, retired[id.Session], "a retired session issues no IDs")
			issued[id.AsKey()] = true
			if outstanding[id.Session] == nil {
				outstanding[id.Session] = map[uint64]bool{}
			}
			outstanding[id.Session][id.Serial] = true
			open = append(open, held{pending, id})
		}
		for range 500 {
			switch n := rng.IntN(20); {
			case n < 8:
				track(s.issue(""))
			case n == 8:
				s.observePosition(protocol.Seq(rng.IntN(1000)))
			case len(open) > 0:
				i := rng.IntN(len(open))
				pending, id := open[i].pendingID, open[i].id
				open = slices.Delete(open, i, i+1)
				id.Lowest = minSerial(outstanding[id.Session])
				require.Equal(t, id, pending.id())
				switch {
				case n < 16:
					pending.finish()
					delete(outstanding[id.Session], id.Serial)
				case n < 18:
					pending.abandon() // stays unanswered forever
					retired[id.Session] = true
				default:
					delete(outstanding[id.Session], id.Serial)
					retired[id.Session] = true
					track(pending.reissue())
				}
				pending.finish() // finishing twice is a no-op
			}
		}
	}
}

func minSerial(serials map[uint64]bool) uint64 {
	out := uint64(1<<64 - 1)
	for n := range serials {
		out = min(out, n)
	}
	return out
}

func TestIDs_StartSessionsAtRecentPosition(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newIDSource()
		first := s.issue("")
		require.Zero(t, first.id().StartSeq, "nothing was seen yet")
		s.observePosition(100)
		second := s.issue("")
		require.Zero(t, second.id().StartSeq, "a session's StartSeq is immutable")
		third := second.reissue()
		require.Equal(t, protocol.Seq(100), third.id().StartSeq)
		require.Equal(t, uint64(1), third.id().Serial)
		s.observePosition(40)
		require.Equal(t, third.id().Session, first.reissue().id().Session, "a retired session is replaced only once")
		require.Equal(t, protocol.Seq(40), third.reissue().id().StartSeq, "positions may decrease")

		time.Sleep(staleAge)
		last := s.issue("").id()
		require.Equal(t, protocol.Seq(40), last.StartSeq)
		time.Sleep(time.Nanosecond)
		old := s.issue("").id()
		require.Zero(t, old.StartSeq, "a stale position is not used")
		require.NotEqual(t, last.Session, old.Session)
		require.Equal(t, old.Session, s.issue("").id().Session)
	})
}

// A map expires a session that does not write, even if the client keeps reading.
func TestIDs_RetireIdleSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newIDSource()
		s.observePosition(1)
		first := s.issue("")
		time.Sleep(staleAge)
		first.finishApplied(2, time.Now())
		time.Sleep(staleAge)
		s.observePosition(3)
		second := s.issue("")
		require.Equal(t, first.session, second.session)
		second.finish() // rejected, so the map never saw it
		time.Sleep(time.Nanosecond)
		third := s.issue("").id()
		require.NotEqual(t, first.session.id, third.Session)
		require.Equal(t, protocol.Seq(3), third.StartSeq)
	})
}

// A single unanswered request must not make its session's deduplication cache grow without bound.
func TestIDs_BoundSessionSpan(t *testing.T) {
	s := newIDSource()
	stuck := s.issue("")
	sessions := map[kv.SessionID]int{}
	for range 2 * maxSpan {
		pending := s.issue("")
		sessions[pending.id().Session]++
		pending.finish()
	}
	require.Equal(t, maxSpan-1, sessions[stuck.id().Session])
	require.Len(t, sessions, 2, "the second session has no stuck request")
	require.Equal(t, uint64(1), stuck.id().Lowest)
}

func TestIDs_AreUniqueUnderConcurrency(t *testing.T) {
	s := newIDSource()
	var mu sync.Mutex // guards keys
	keys := map[string]bool{}
	var wg sync.WaitGroup
	for worker := range 16 {
		wg.Go(func() {
			for i := range 200 {
				pending := s.issue("")
				id := pending.id()
				if id.Lowest == 0 || id.Lowest > id.Serial {
					t.Errorf("%+v", id)
				}
				s.observePosition(protocol.Seq(i))
				mu.Lock()
				keys[id.AsKey()] = true
				mu.Unlock()
				switch (i + worker) % 50 {
				case 0:
					pending.abandon()
				case 1:
					pending.reissue().finish()
				default:
					pending.finish()
				}
			}
		})
	}
	wg.Wait()
	require.Len(t, keys, 16*200, "IDs are unique")
}

func BenchmarkPendingID(b *testing.B) {
	s := newIDSource()
	s.observePosition(1)
	b.ReportAllocs()
	for b.Loop() {
		pending := s.issue("")
		_ = pending.id()
		pending.finish()
	}
}

func TestIDs_IsolateSessionsByUser(t *testing.T) {
	s := newIDSource()
	stuck := s.issue("ann")
	s.issue("ben").finish()
	next := s.issue("ben").id()
	require.NotEqual(t, stuck.id().Session, next.Session)
	require.Equal(t, next.Serial, next.Lowest)
	stuck.abandon()
	require.Equal(t, next.Session, s.issue("ben").id().Session)
}

// Each round has more writes in flight than fit in one session.
func TestIDs_AcknowledgeFullSessionLater(t *testing.T) {
	s := newIDSource()
	cached := map[kv.SessionID]uint64{} // cached responses per session
	for range 4 {
		var round []*pendingID
		for range maxSpan + 100 {
			round = append(round, s.issue(""))
		}
		for _, pending := range round {
			cached[pending.session.id]++
			pending.finish()
		}
	}
	require.Len(t, cached, 2)
	for range 2 {
		pending := s.issue("")
		id := pending.id()
		cached[id.Session] = id.Serial - id.Lowest + 1
		pending.finish()
	}
	for _, n := range cached {
		require.EqualValues(t, 1, n)
	}
}
