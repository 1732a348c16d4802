package reroute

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

// The lowest that an id tells is the lowest serial of its session that was neither answered
// nor renewed, whatever the order of things.
func TestIDsAgainstAModel(t *testing.T) {
	for seed := range uint64(50) {
		rng := rand.New(rand.NewPCG(seed, 1))
		s := newSource()
		type held struct {
			ticket *ticket
			id     kv.ID
		}
		var open []held
		unanswered := map[kv.SessionID]map[uint64]bool{}
		retired := map[kv.SessionID]bool{}
		given := map[string]bool{}
		take := func(tk *ticket) {
			id := tk.id()
			require.False(t, given[id.AsKey()], "an id is given once")
			require.False(t, retired[id.Session], "nothing is added to a session that was left")
			given[id.AsKey()] = true
			if unanswered[id.Session] == nil {
				unanswered[id.Session] = map[uint64]bool{}
			}
			unanswered[id.Session][id.Serial] = true
			open = append(open, held{tk, id})
		}
		for range 500 {
			switch n := rng.IntN(20); {
			case n < 8:
				take(s.next())
			case n == 8:
				s.saw(protocol.Seq(rng.IntN(1000)))
			case len(open) > 0:
				i := rng.IntN(len(open))
				tk, id := open[i].ticket, open[i].id
				open = slices.Delete(open, i, i+1)
				id.Lowest = least(unanswered[id.Session])
				require.Equal(t, id, tk.id())
				switch {
				case n < 16:
					tk.done()
					delete(unanswered[id.Session], id.Serial)
				case n < 18:
					tk.abandon() // it stays unanswered for ever
					retired[id.Session] = true
				default:
					delete(unanswered[id.Session], id.Serial)
					retired[id.Session] = true
					take(tk.renew())
				}
				tk.done() // what comes after the end is ignored
			}
		}
	}
}

func least(serials map[uint64]bool) uint64 {
	out := uint64(1<<64 - 1)
	for n := range serials {
		out = min(out, n)
	}
	return out
}

func TestBirths(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSource()
		first := s.next()
		require.Zero(t, first.id().Birth, "nothing was seen yet")
		s.saw(100)
		second := s.next()
		require.Zero(t, second.id().Birth, "the birth of a session does not change")
		third := second.renew()
		require.Equal(t, protocol.Seq(100), third.id().Birth)
		require.Equal(t, uint64(1), third.id().Serial)
		s.saw(40)
		require.Equal(t, third.id().Session, first.renew().id().Session, "the session that was left is renewed once")
		require.Equal(t, protocol.Seq(40), third.renew().id().Birth, "positions may go back")

		time.Sleep(freshFor)
		last := s.next().id()
		require.Equal(t, protocol.Seq(40), last.Birth)
		time.Sleep(time.Nanosecond)
		old := s.next().id()
		require.Zero(t, old.Birth, "a position that is old is not used")
		require.NotEqual(t, last.Session, old.Session)
		require.Equal(t, old.Session, s.next().id().Session)
	})
}

// A map drops a session that does not write, whatever the client reads meanwhile.
func TestASessionThatDoesNotWriteIsLeft(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSource()
		s.saw(1)
		first := s.next()
		time.Sleep(freshFor)
		first.accepted(2, time.Now())
		time.Sleep(freshFor)
		s.saw(3)
		second := s.next()
		require.Equal(t, first.session, second.session)
		second.done() // it was refused, so the map does not know of it
		time.Sleep(time.Nanosecond)
		third := s.next().id()
		require.NotEqual(t, first.session.id, third.Session)
		require.Equal(t, protocol.Seq(3), third.Birth)
	})
}

// One request that stays unanswered must not fill the memory of its session.
func TestSpanIsBounded(t *testing.T) {
	s := newSource()
	stuck := s.next()
	sessions := map[kv.SessionID]int{}
	for range 2 * maxSpan {
		tk := s.next()
		sessions[tk.id().Session]++
		tk.done()
	}
	require.Equal(t, maxSpan-1, sessions[stuck.id().Session])
	require.Len(t, sessions, 2, "in the second session all are answered")
	require.Equal(t, uint64(1), stuck.id().Lowest)
}

func TestIDsFromManyGoroutines(t *testing.T) {
	s := newSource()
	var mu sync.Mutex // guards keys
	keys := map[string]bool{}
	var all sync.WaitGroup
	for worker := range 16 {
		all.Go(func() {
			for i := range 200 {
				tk := s.next()
				id := tk.id()
				if id.Lowest == 0 || id.Lowest > id.Serial {
					t.Errorf("%+v", id)
				}
				s.saw(protocol.Seq(i))
				mu.Lock()
				keys[id.AsKey()] = true
				mu.Unlock()
				switch (i + worker) % 50 {
				case 0:
					tk.abandon()
				case 1:
					tk.renew().done()
				default:
					tk.done()
				}
			}
		})
	}
	all.Wait()
	require.Len(t, keys, 16*200, "an id is given once")
}

func BenchmarkTicket(b *testing.B) {
	s := newSource()
	s.saw(1)
	b.ReportAllocs()
	for b.Loop() {
		tk := s.next()
		_ = tk.id()
		tk.done()
	}
}
