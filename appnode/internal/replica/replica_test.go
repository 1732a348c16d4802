package replica

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/wire"
)

// A standby reads what the primary confirms, and nothing without it.
func TestStandbyReads(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.net.SetLink("a", "b", memnet.Link{Delay: 20 * time.Millisecond})
		a.write("k", "v1")
		a.write("k", "v2")
		got, err := b.read("k")
		require.NoError(t, err)
		require.Equal(t, "v2", got)
		e, _ := b.state().Get("k")
		read := &kv.Txn{If: []kv.Cond{kv.Exists("k")}, Then: []kv.Op{{Kind: kv.OpRange, Key: "k"}}}
		out := <-b.begin(read)
		require.NoError(t, out.err, "a transaction that cannot write is a read")
		require.Equal(t, kv.Outcome{Succeeded: true, Ops: []kv.OpResult{{Count: 1, Entries: []*kv.Entry{e}}}}, out.Outcome)
		require.Equal(t, problem.NotPrimary, (<-b.begin(put("k", "v3"))).code())

		f.registry.settings.Hold = protocol.Duration(500 * time.Millisecond)
		f.registry.tellAll()
		synctest.Wait()
		f.net.CutBoth("a", "b")
		start := time.Now()
		_, err = b.read("k")
		require.Equal(t, problem.NotPrimary, problem.CodeOf(err))
		require.LessOrEqual(t, time.Since(start), 600*time.Millisecond)
	})
}

// Concurrent reads take about one round trip at the primary and two at a standby, and still share rounds.
func TestConcurrentReads_OverlapRounds(t *testing.T) {
	for _, roundTrip := range []time.Duration{40 * time.Millisecond, 300 * time.Millisecond} {
		inPair(t, func(t *testing.T, f *fixture, a, b *member) {
			a.write("k", "v")
			f.net.SetLink("a", "b", memnet.Link{Delay: roundTrip / 2})
			f.net.SetLink("b", "a", memnet.Link{Delay: roundTrip / 2})
			require.Equal(t, responded{value: "v"}, <-b.reads("k")) // This opens the connection for queries.
			time.Sleep(time.Second)                                 // The link was fast until now.
			latestRound := func() uint64 {
				core := a.replica.core.lock()
				defer core.unlock()
				return core.Primary().LatestRound()
			}
			for m, trips := range map[*member]time.Duration{a: 1, b: 2} {
				const reads = 200
				before := latestRound()
				took := make(chan time.Duration, reads)
				for range reads {
					go func() {
						start := time.Now()
						if got, err := m.read("k"); err != nil || got != "v" {
							t.Errorf("read at %s: %q, %v", m.name, got, err)
						}
						took <- time.Since(start)
					}()
					time.Sleep(roundTrip / reads)
				}
				for range reads {
					require.InDelta(t, 1.075, float64(<-took)/float64(trips*roundTrip), 0.076, m.name)
				}
				require.Less(t, latestRound()-before, uint64(reads/4), m.name)
			}
		})
	}
}

// A session read waits for the revision that it names, and a stale one not for long.
func TestSessionReads(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.settings.Hold = protocol.Duration(500 * time.Millisecond)
		f.registry.tellAll()
		f.net.SetLink("a", "b", memnet.Link{Delay: 30 * time.Millisecond})
		out := a.write("k", "v")
		e, err := b.entry(t.Context(), "k", kv.Session, out.Revision)
		require.NoError(t, err)
		require.Equal(t, &kv.Entry{Key: "k", Value: "v", Create: out.Revision, Mod: out.Revision, Version: 1}, e)

		never := out.Revision + 100
		start := time.Now()
		_, err = b.entry(t.Context(), "k", kv.Session, never)
		require.Equal(t, problem.Overloaded, problem.CodeOf(err))
		require.Equal(t, 500*time.Millisecond, time.Since(start))

		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()
		_, err = b.entry(ctx, "k", kv.Session, never)
		require.Error(t, err)
		start = time.Now()
		_, err = b.entry(t.Context(), "k", kv.Stale, never)
		require.NoError(t, err)
		require.Equal(t, staleReadTimeout, time.Since(start))

		waits := make(chan error, 1)
		go func() {
			_, err := b.entry(context.Background(), "k", kv.Session, never)
			waits <- err
		}()
		synctest.Wait()
		b.stop()
		require.Error(t, <-waits, "the end of the replica ends the wait")
	})
}

// After a start only the primary knows which of the last records are committed. A stale read waits
// for that, but not for a primary that cannot be reached.
func TestStaleReadsAfterAStart(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "v")
		stale := func() *kv.Entry {
			e, err := b.entry(t.Context(), "k", kv.Stale, 0)
			require.NoError(t, err)
			return e
		}
		b.crash()
		b.start()
		require.NotNil(t, stale())

		b.crash()
		f.net.CutBoth("a", "b")
		b.start()
		start := time.Now()
		require.Nil(t, stale())
		require.Equal(t, recoveryTimeout, time.Since(start))
		require.Nil(t, stale())
		require.Equal(t, recoveryTimeout, time.Since(start), "it waits only once")
	})
}

// A standby answers recent reads without the primary, as long as it hears it.
func TestRecentReads(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "v")
		f.eventually("the standby knows it", func() bool { e, _ := b.state().Get("k"); return e != nil })
		f.net.CutBoth("a", "b")
		recent := func() error {
			start := time.Now()
			_, err := b.entry(t.Context(), "k", kv.Recent, 0)
			require.Zero(t, time.Since(start))
			return err
		}
		require.NoError(t, recent())
		f.net.HealBoth("a", "b")
		time.Sleep(10 * recentReadMaxAge) // without writes
		require.NoError(t, recent())
		f.net.CutBoth("a", "b")
		time.Sleep(2 * recentReadMaxAge)
		require.Equal(t, problem.NotPrimary, problem.CodeOf(recent()))
	})
}

// A standby that hears the primary, but is behind, does not answer recent reads.
func TestRecentReadsOfAStandbyThatIsBehind(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "old")
		b.crash()
		f.registry.waitInSync("a")
		a.write("k", "new")
		release := stall(t, b, "journal sync")
		b.start()
		f.eventually("it hears the primary", func() bool { return !b.replica.standby.lastSeen.load().IsZero() })
		_, err := b.entry(t.Context(), "k", kv.Recent, 0)
		require.Equal(t, problem.NotPrimary, problem.CodeOf(err))
		release()
		f.registry.waitInSync("a", "b")
		f.eventually("it has caught up", func() bool {
			e, err := b.entry(t.Context(), "k", kv.Recent, 0)
			return err == nil && e.Value == "new"
		})
	})
}

type responded struct {
	value string
	err   error
}

// reads begins a linearizable read and does not wait for it.
func (m *member) reads(key string) <-chan responded {
	done := make(chan responded, 1)
	go func() {
		value, err := m.read(key)
		done <- responded{value, err}
	}()
	return done
}

// A standby that is behind answers a read when it has caught up.
func TestAStandbyReadsWhatItHasApplied(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "old")
		outOfSync(f, b)
		release := b.disk.Stall("journal sync")
		a.write("k", "new")
		read := b.reads("k")
		time.Sleep(time.Second)
		require.Empty(t, read, "what it has is old")
		release()
		require.Equal(t, responded{value: "new"}, <-read)
	})
}

// A read does not share a question that was under way when it arrived.
func TestAStandbysReadAsksForItself(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "old")
		outOfSync(f, b)
		f.net.SetLink("a", "b", memnet.Link{Delay: 100 * time.Millisecond})
		first := b.reads("k")
		time.Sleep(20 * time.Millisecond)
		a.write("k", "new")
		require.Equal(t, responded{value: "new"}, <-b.reads("k"))
		require.NoError(t, (<-first).err)
	})
}

// A question that comes before the new primary serves is answered as soon as it
// does.
func TestAQuestionAtAPrimaryThatDoesNotServeYet(t *testing.T) {
	inTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
		a.write("k", "v")
		a.crash()
		release := stall(t, b, "journal sync")
		f.registry.promote("b", "a")
		f.eventually("c follows b", func() bool { return c.replica.Status().Upstream == b.dir.UUID() })
		read := c.reads("k")
		time.Sleep(50 * time.Millisecond)
		require.False(t, b.replica.Status().Serving)
		require.Empty(t, read)
		release()
		f.registry.waitInSync("b", "c")
		start := time.Now()
		require.Equal(t, responded{value: "v"}, <-read)
		require.Less(t, time.Since(start), 50*time.Millisecond)
	})
}

// An answer that comes after its question was given up is not taken for that of
// the next.
func TestALateAnswerToAStandby(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "old")
		outOfSync(f, b)
		f.registry.settings.Hold = protocol.Duration(500 * time.Millisecond)
		f.registry.tellAll()
		f.net.SetLink("a", "b", memnet.Link{Delay: 800 * time.Millisecond})
		require.Error(t, (<-b.reads("k")).err)
		a.write("k", "new")
		got := <-b.reads("k")
		require.Error(t, got.err, got.value)
	})
}

// A primary that has been deposed answers no standby's question, though that
// standby has not heard of it either.
func TestAQuestionAtADeposedPrimary(t *testing.T) {
	inTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
		a.write("k", "old")
		f.registry.settings.Hold = protocol.Duration(300 * time.Millisecond)
		f.registry.tellAll()
		for _, name := range []string{"a", "b"} {
			f.registry.mute(name, true)
			f.net.CutBoth(name, "c")
		}
		f.registry.promote("c", "a", "b")
		f.registry.waitInSync("c")
		c.write("k", "new")
		got := <-b.reads("k")
		require.Error(t, got.err, got.value)
		f.net.HealAll()
	})
}

// writes records what a connection is given at once.
type writes struct {
	net.Conn
	all [][]byte
}

func (w *writes) Write(b []byte) (int, error) {
	w.all = append(w.all, bytes.Clone(b))
	return len(b), nil
}

func TestSmallPiecesAreWrittenTogether(t *testing.T) {
	s, conn := NewSiblings(wire.MemoryLimits{}), new(writes)
	n, err := s.write(conn, [][]byte{nil, []byte("head"), []byte("records"), []byte("numbers")})
	require.NoError(t, err)
	require.EqualValues(t, 18, n)
	require.Equal(t, [][]byte{[]byte("headrecordsnumbers")}, conn.all)
	_, err = s.write(conn, [][]byte{make([]byte, 10*writeBufferBytes)})
	require.NoError(t, err)
	require.Len(t, conn.all, 2, "a large piece is not copied")
}

// BenchmarkWrite measures the whole way of a write to two replicas, over a network and
// disks in memory, which cost less than real ones.
func BenchmarkWrite(b *testing.B) {
	for _, writers := range []int{1, 64} {
		for _, named := range []bool{false, true} {
			b.Run(fmt.Sprintf("writers=%d/id=%v", writers, named), func(b *testing.B) { benchWrite(b, writers, 0, named) })
		}
	}
}

// BenchmarkWatched measures what watchers whose keys are quiet cost the writers.
func BenchmarkWatched(b *testing.B) {
	for _, watchers := range []int{0, 100, 1000} {
		b.Run(fmt.Sprintf("watchers=%d", watchers), func(b *testing.B) { benchWrite(b, 64, watchers, false) })
	}
}

func benchWrite(b *testing.B, writers, watchers int, named bool) {
	f := &fixture{t: b, net: memnet.New(1), grow: 12}
	f.registry = newFakeRegistry(f)
	defer f.end()
	f.addMember("a")
	f.addMember("b")
	f.registry.promote("a")
	f.registry.waitInSync("a", "b")
	a := f.member("a")
	ctx, cancel := context.WithCancel(context.Background())
	var watching sync.WaitGroup
	defer watching.Wait()
	defer cancel()
	for range watchers {
		w := a.watch(1, "quiet/")
		watching.Go(func() {
			defer w.Close()
			for ctx.Err() == nil {
				if _, err := w.Next(ctx, time.Second); err != nil {
					return
				}
			}
		})
	}
	b.ReportAllocs()
	b.ResetTimer()
	var all sync.WaitGroup
	for w := range writers {
		all.Go(func() {
			for i := w; i < b.N; i += writers {
				txn := put(fmt.Sprintf("user/%06d/name", i*7919%10_000), "a value of thirty-two bytes, yes")
				if named {
					txn.ID = kv.ID{Key: "8e03978e-40d5-" + strconv.Itoa(i)}
				}
				require.NoError(b, a.send(ctx, txn).err)
			}
		})
	}
	all.Wait()
	b.StopTimer()
}
