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

// A standby serves a linearizable read only after the primary has confirmed it.
func TestStandbyRead_RequiresPrimaryConfirmation(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.net.SetLink("a", "b", memnet.Link{Delay: 20 * time.Millisecond})
		a.write("k", "v1")
		a.write("k", "v2")
		got, err := b.read("k")
		require.NoError(t, err)
		require.Equal(t, "v2", got)
		e, _ := b.state().Get("k")
		read := &kv.Txn{If: []kv.Cond{kv.Exists("k")}, Then: []kv.Op{{Kind: kv.OpRange, Key: "k"}}}
		out := <-b.sendAsync(read)
		require.NoError(t, out.err, "a transaction that cannot write is a read")
		require.Equal(t, kv.Outcome{Succeeded: true, Ops: []kv.OpResult{{Count: 1, Entries: []*kv.Entry{e}}}}, out.Outcome)
		require.Equal(t, problem.NotPrimary, (<-b.sendAsync(put("k", "v3"))).code())

		f.registry.settings.RequestTimeout = protocol.Duration(500 * time.Millisecond)
		f.registry.broadcast()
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
		withPair(t, func(t *testing.T, f *fixture, a, b *member) {
			a.write("k", "v")
			f.net.SetLink("a", "b", memnet.Link{Delay: roundTrip / 2})
			f.net.SetLink("b", "a", memnet.Link{Delay: roundTrip / 2})
			require.Equal(t, readResult{value: "v"}, <-b.readAsync("k")) // Open the connection for queries.
			time.Sleep(time.Second)                                      // The link was fast until now.
			latestRound := func() uint64 {
				core := a.replica.core.lock()
				defer core.unlock()
				return core.Primary().LatestRound()
			}
			for m, trips := range map[*member]time.Duration{a: 1, b: 2} {
				const reads = 200
				before := latestRound()
				elapsed := make(chan time.Duration, reads)
				for range reads {
					go func() {
						start := time.Now()
						if got, err := m.read("k"); err != nil || got != "v" {
							t.Errorf("read at %s: %q, %v", m.name, got, err)
						}
						elapsed <- time.Since(start)
					}()
					time.Sleep(roundTrip / reads)
				}
				for range reads {
					require.InDelta(t, 1.075, float64(<-elapsed)/float64(trips*roundTrip), 0.076, m.name)
				}
				require.Less(t, latestRound()-before, uint64(reads/4), m.name)
			}
		})
	}
}

// A session read waits for its minimum revision. A stale read waits only briefly.
func TestSessionRead_WaitsForRevision(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.settings.RequestTimeout = protocol.Duration(500 * time.Millisecond)
		f.registry.broadcast()
		f.net.SetLink("a", "b", memnet.Link{Delay: 30 * time.Millisecond})
		out := a.write("k", "v")
		e, err := b.entry(t.Context(), "k", kv.Session, out.Revision)
		require.NoError(t, err)
		require.Equal(t, &kv.Entry{Key: "k", Value: "v", Create: out.Revision, Mod: out.Revision, Version: 1}, e)

		futureRev := out.Revision + 100
		start := time.Now()
		_, err = b.entry(t.Context(), "k", kv.Session, futureRev)
		require.Equal(t, problem.Overloaded, problem.CodeOf(err))
		require.Equal(t, 500*time.Millisecond, time.Since(start))

		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()
		_, err = b.entry(ctx, "k", kv.Session, futureRev)
		require.Error(t, err)
		start = time.Now()
		_, err = b.entry(t.Context(), "k", kv.Stale, futureRev)
		require.NoError(t, err)
		require.Equal(t, staleReadTimeout, time.Since(start))

		errC := make(chan error, 1)
		go func() {
			_, err := b.entry(context.Background(), "k", kv.Session, futureRev)
			errC <- err
		}()
		synctest.Wait()
		b.stop()
		require.Error(t, <-errC, "stopping the replica must unblock the read")
	})
}

// After a restart, only the primary knows which of the last records are committed. A stale read waits to learn that,
// unless the primary is unreachable.
func TestStaleRead_WaitsForCommitAfterRestart(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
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

// A standby serves recent reads locally as long as it is in contact with the primary.
func TestRecentRead_RequiresRecentContact(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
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

// A lagging standby does not serve recent reads, even if it is in contact with the primary.
func TestRecentRead_FailsOnLaggingStandby(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "old")
		b.crash()
		f.registry.waitInSync("a")
		a.write("k", "new")
		release := stall(t, b, "journal sync")
		b.start()
		f.eventually("b is in contact with the primary", func() bool { return !b.replica.standby.lastSeen.load().IsZero() })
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

type readResult struct {
	value string
	err   error
}

// readAsync starts a linearizable read without waiting for the result.
func (m *member) readAsync(key string) <-chan readResult {
	done := make(chan readResult, 1)
	go func() {
		value, err := m.read(key)
		done <- readResult{value, err}
	}()
	return done
}

// A lagging standby serves a read once it has caught up.
func TestStandbyRead_WaitsUntilCaughtUp(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "old")
		removeFromInSync(f, b)
		release := b.disk.Stall("journal sync")
		a.write("k", "new")
		read := b.readAsync("k")
		time.Sleep(time.Second)
		require.Empty(t, read, "the standby's state is stale")
		release()
		require.Equal(t, readResult{value: "new"}, <-read)
	})
}

// A read does not share a commit query that was already in flight when it arrived.
func TestStandbyRead_DoesNotJoinQueryInFlight(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "old")
		removeFromInSync(f, b)
		f.net.SetLink("a", "b", memnet.Link{Delay: 100 * time.Millisecond})
		first := b.readAsync("k")
		time.Sleep(20 * time.Millisecond)
		a.write("k", "new")
		require.Equal(t, readResult{value: "new"}, <-b.readAsync("k"))
		require.NoError(t, (<-first).err)
	})
}

// A commit query that arrives before the new primary is serving completes as soon as it is.
func TestStandbyRead_WaitsForNewPrimary(t *testing.T) {
	withTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
		a.write("k", "v")
		a.crash()
		release := stall(t, b, "journal sync")
		f.registry.promote("b", "a")
		f.eventually("c follows b", func() bool { return c.replica.Status().Upstream == b.dir.UUID() })
		read := c.readAsync("k")
		time.Sleep(50 * time.Millisecond)
		require.False(t, b.replica.Status().Serving)
		require.Empty(t, read)
		release()
		f.registry.waitInSync("b", "c")
		start := time.Now()
		require.Equal(t, readResult{value: "v"}, <-read)
		require.Less(t, time.Since(start), 50*time.Millisecond)
	})
}

// A response to an abandoned query is not mistaken for the response to the next one.
func TestStandbyRead_IgnoresLateResponse(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "old")
		removeFromInSync(f, b)
		f.registry.settings.RequestTimeout = protocol.Duration(500 * time.Millisecond)
		f.registry.broadcast()
		f.net.SetLink("a", "b", memnet.Link{Delay: 800 * time.Millisecond})
		require.Error(t, (<-b.readAsync("k")).err)
		a.write("k", "new")
		got := <-b.readAsync("k")
		require.Error(t, got.err, got.value)
	})
}

// A deposed primary does not serve commit queries, even if neither it nor the standby knows of the failover.
func TestStandbyRead_FailsOnDeposedPrimary(t *testing.T) {
	withTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
		a.write("k", "old")
		f.registry.settings.RequestTimeout = protocol.Duration(300 * time.Millisecond)
		f.registry.broadcast()
		for _, name := range []string{"a", "b"} {
			f.registry.setPartitioned(name, true)
			f.net.CutBoth(name, "c")
		}
		f.registry.promote("c", "a", "b")
		f.registry.waitInSync("c")
		c.write("k", "new")
		got := <-b.readAsync("k")
		require.Error(t, got.err, got.value)
		f.net.HealAll()
	})
}

// recordingConn records each Write call.
type recordingConn struct {
	net.Conn
	writes [][]byte
}

func (c *recordingConn) Write(b []byte) (int, error) {
	c.writes = append(c.writes, bytes.Clone(b))
	return len(b), nil
}

func TestSiblingsWrite_CoalescesSmallBuffers(t *testing.T) {
	s, conn := NewShared(wire.MemoryLimits{}), new(recordingConn)
	n, err := s.write(conn, [][]byte{nil, []byte("head"), []byte("records"), []byte("numbers")})
	require.NoError(t, err)
	require.EqualValues(t, 18, n)
	require.Equal(t, [][]byte{[]byte("headrecordsnumbers")}, conn.writes)
	_, err = s.write(conn, [][]byte{make([]byte, 10*writeBufferBytes)})
	require.NoError(t, err)
	require.Len(t, conn.writes, 2, "a large piece is not copied")
}

// BenchmarkWrite measures the full write path to two replicas. The in-memory network and disks are cheaper than real
// ones.
func BenchmarkWrite(b *testing.B) {
	for _, writers := range []int{1, 64} {
		for _, hasID := range []bool{false, true} {
			b.Run(fmt.Sprintf("writers=%d/id=%v", writers, hasID), func(b *testing.B) { benchWrite(b, writers, 0, hasID) })
		}
	}
}

// BenchmarkWatched measures the overhead that idle watchers add to writes.
func BenchmarkWatched(b *testing.B) {
	for _, watchers := range []int{0, 100, 1000} {
		b.Run(fmt.Sprintf("watchers=%d", watchers), func(b *testing.B) { benchWrite(b, 64, watchers, false) })
	}
}

func benchWrite(b *testing.B, writers, watchers int, hasID bool) {
	f := &fixture{t: b, net: memnet.New(1), sizeShift: 12}
	f.registry = newFakeRegistry(f)
	defer f.close()
	f.addMember("a")
	f.addMember("b")
	f.registry.promote("a")
	f.registry.waitInSync("a", "b")
	a := f.member("a")
	ctx, cancel := context.WithCancel(context.Background())
	var watchWG sync.WaitGroup
	defer watchWG.Wait()
	defer cancel()
	for range watchers {
		w := a.watch(1, "quiet/")
		watchWG.Go(func() {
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
	var wg sync.WaitGroup
	for w := range writers {
		wg.Go(func() {
			for i := w; i < b.N; i += writers {
				txn := put(fmt.Sprintf("user/%06d/name", i*7919%10_000), "a value of thirty-two bytes, yes")
				if hasID {
					txn.ID = kv.ID{Key: "8e03978e-40d5-" + strconv.Itoa(i)}
				}
				require.NoError(b, a.send(ctx, txn).err)
			}
		})
	}
	wg.Wait()
	b.StopTimer()
}
