package replica

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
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

// A deposed primary says of what it appended that the outcome is unknown, and of
// what it had not begun that it was not done; at once, although its disk hangs.
func TestDeposedPrimaryTellsItsWriters(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		release := a.disk.Stall("journal sync")
		appended := a.begin(put("appended", "v"))
		queued := a.begin(put("queued", "v"))
		rejected := a.begin(create("appended", "other"))
		f.registry.promote("b", "a")
		require.Equal(t, problem.OutcomeUnknown, (<-appended).code())
		require.Equal(t, problem.NotPrimary, (<-queued).code())
		require.Equal(t, problem.NotPrimary, (<-rejected).code(), "it was judged on what may be lost")
		_, err := a.read("appended")
		require.Error(t, err)
		release()
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
		require.Empty(t, a.has("queued"))
	})
}

// A refusal waits for the commit of what it was judged on: else a caller could
// be refused because of a write that never was.
func TestRefusalWaitsForWhatItWasJudgedOn(t *testing.T) {
	for _, deposed := range []bool{false, true} {
		name := "committed"
		if deposed {
			name = "deposed"
		}
		t.Run(name, func(t *testing.T) {
			inPair(t, func(t *testing.T, f *fixture, a, b *member) {
				f.registry.mute("a", true)
				f.net.Cut("b", "a") // b has it, and a does not learn so
				write := a.begin(put("k", "v"))
				rejection := a.begin(create("k", "other"))
				nothing := a.begin(deletion("not there"))
				time.Sleep(300 * time.Millisecond)
				require.Empty(t, write)
				require.Empty(t, rejection)
				require.Empty(t, nothing)
				if !deposed {
					f.net.HealAll()
					require.NoError(t, (<-write).err)
					require.Equal(t, failed, summary(<-rejection))
					require.Equal(t, "succeeded", summary(<-nothing))
					return
				}
				f.registry.promote("b", "a")
				f.registry.mute("a", false)
				require.Equal(t, problem.OutcomeUnknown, (<-write).code())
				require.Equal(t, problem.NotPrimary, (<-rejection).code())
				require.Equal(t, problem.NotPrimary, (<-nothing).code())
			})
		})
	}
}

// failed is the summary of a transaction whose conditions did not hold.
const failed = "failed"

// summary tells what became of a transaction: the code of its error, or its branch.
func summary(o outcome) string {
	switch {
	case o.err != nil:
		return string(o.code())
	case o.Succeeded:
		return "succeeded"
	}
	return failed
}

// A write that waits for longer than the hold is answered with an unknown outcome.
func TestHoldExpires(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.settings.Hold = protocol.Duration(300 * time.Millisecond)
		f.registry.mute("a", true)
		f.registry.mute("a", false) // the settings arrive
		f.registry.mute("a", true)
		f.net.CutBoth("a", "b")
		out := <-a.begin(put("late", "v"))
		require.Equal(t, problem.OutcomeUnknown, out.code())
		require.InDelta(t, 0.3, out.took.Seconds(), 0.02)

		release := a.disk.Stall("journal sync")
		started := a.begin(put("begun", "v"))
		queued := <-a.begin(put("queued", "v"))
		require.Equal(t, problem.Overloaded, queued.code())
		require.InDelta(t, 0.3, queued.took.Seconds(), 0.02)
		require.Equal(t, problem.OutcomeUnknown, (<-started).code())
		release()

		f.registry.mute("a", false)
		f.net.HealAll()
		f.registry.waitInSync("a", "b")
		f.eventually("what was late is committed", func() bool { return b.has("late") == "v" && b.has("begun") == "v" })
		f.sameState(a, b)
		require.Empty(t, b.has("queued"))
	})
}

// A write that was evaluated waits for its commit also if its caller has gone, but not longer than the hold.
func TestCallerGoesAway(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		f.registry.settings.Hold = protocol.Duration(300 * time.Millisecond)
		f.registry.tellAll()
		synctest.Wait()
		f.registry.mute("a", true)
		f.net.CutBoth("a", "b")
		start := time.Now()
		time.AfterFunc(time.Millisecond, cancel)
		_, err := a.replica.Txn(ctx, put("k", "v"))
		require.Equal(t, problem.OutcomeUnknown, problem.CodeOf(err))
		require.InDelta(t, 0.3, time.Since(start).Seconds(), 0.02)
		f.registry.mute("a", false)
		f.net.HealAll()
	})
}

func TestMinCopies(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.settings.MinReplicas = 2
		a.write("two", "v")
		b.crash()
		f.registry.waitInSync("a")
		out := <-a.begin(put("one", "v"))
		require.Equal(t, problem.TooFewReplicas, out.code())
		require.Zero(t, out.took, "it is refused at once")
		got, err := a.read("two")
		require.NoError(t, err)
		require.Equal(t, "v", got)
		b.start()
		f.registry.waitInSync("a", "b")
		a.write("again", "v")
	})
}

// The record still names the primary's earlier start. That is no other node to ask.
func TestPrimaryThatStartedAgain(t *testing.T) {
	inPair(t, func(_ *testing.T, f *fixture, a, _ *member) {
		a.crash()
		a.start()
		f.eventually("it says that it has started again", func() bool {
			_, err := a.read("k")
			return problem.CodeOf(err) == problem.NoPrimary && strings.Contains(err.Error(), "former primary a has restarted")
		})
	})
}

// Neither acknowledges nor reads: a primary that the others have left.
func TestPrimaryThatWasLeft(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.settings.Hold = protocol.Duration(time.Second)
		f.registry.tellAll()
		f.net.CutBoth("a", "b") // or the standby would tell it
		f.registry.mute("a", true)
		f.registry.promote("b", "a")
		f.registry.waitInSync("b")
		b.write("new", "v")
		_, err := a.read("new")
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err), "no standby confirms that it is still the primary")
		rejection := <-a.begin(deletion("not there"))
		require.Equal(t, problem.NoPrimary, rejection.code(), "an answer without effect is confirmed like a read")
		require.Equal(t, problem.OutcomeUnknown, (<-a.begin(put("old", "v"))).code())
		require.Equal(t, problem.Overloaded, (<-a.begin(create("old", "w"))).code(), "it was judged on what may be lost")
		f.net.HealBoth("a", "b")
		f.registry.mute("a", false)
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
		require.Empty(t, a.has("old"))
	})
}

// A primary that is cut off from the monitors learns from a standby that it is deposed.
func TestPrimaryLearnsItsFateFromItsStandby(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.mute("a", true)
		f.registry.promote("b", "a")
		f.eventually("the old primary follows the new one", func() bool {
			return a.replica.Status().Role == protocol.RoleStandby && b.replica.Status().Serving
		})
		b.write("new", "v")
		f.eventually("and has what it writes", func() bool { return a.has("new") == "v" })
	})
}

// The end of a replica ends the wait of its writers and readers, whatever it
// waits for.
func TestEndWhileWritesWait(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.mute("a", true)
		f.net.CutBoth("a", "b")
		write := a.begin(put("k", "v"))
		rejection := a.begin(create("k", "w"))
		a.stop()
		require.Equal(t, problem.OutcomeUnknown, (<-write).code())
		require.Error(t, (<-rejection).err)
	})
}

// The birth of a map brings its profile, and a standby has it from the stream.
func TestBirthWithAProfile(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.profile = []byte(`{"initial":{"name":"x","gender":"y"},"read_only":["gender"],"other_keys":"allow"}`)
		for _, name := range []string{"a", "b"} {
			f.addMember(name)
		}
		a, b := f.member("a"), f.member("b")
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
		require.Equal(t, "x", b.has("name"))
		require.Equal(t, problem.NotUpdatable, (<-a.begin(put("gender", "z"))).code())
	})
}

// The largest profile and the largest transaction there are reach every replica, and are
// read back.
func TestTheLargestProfileAndTransactionAreKept(t *testing.T) {
	testsize.FullOnly(t)
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		text := `{"initial": {"name": "x"}}`
		f.profile = []byte(text + strings.Repeat(" ", store.MaxProfile-len(text)))
		f.grow = 6
		f.addMember("a")
		f.addMember("b")
		a, b := f.member("a"), f.member("b")
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		value := strings.Repeat("v", 1<<20)
		largest := as(kv.ID{Key: strings.Repeat("k", kv.MaxIDKey)}, put("last", value[:1<<20-400]))
		for key := 'a'; key < 'h'; key++ {
			largest.Then = append(largest.Then, put(string(key), value).Then...)
		}
		require.Greater(t, largest.Size(), kv.MaxTxn-200)
		require.NoError(t, (<-a.begin(largest)).err)
		a.crash()
		a.start()
		f.registry.promote("b", "a")
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
		require.Equal(t, value, a.has("g"))
		require.Equal(t, "x", a.has("name"))
	})
}

// Under a seal nothing is judged and nothing is read. Requests that arrive meanwhile wait
// until there is another primary, which their answers name, or until the seal ends.
func TestNothingIsAnsweredUnderASeal(t *testing.T) {
	for _, promoted := range []bool{true, false} {
		inPair(t, func(t *testing.T, f *fixture, a, b *member) {
			a.write("before", "v")
			at, err := a.replica.Quiesce(t.Context(), 1, b.dir.UUID())
			require.NoError(t, err)
			require.Equal(t, a.seq(), at.Seq)
			written := a.begin(put("k", "v"))
			read := make(chan error, 1)
			go func() {
				_, err := a.read("before")
				read <- err
			}()
			time.Sleep(500 * time.Millisecond)
			require.Empty(t, written)
			require.Empty(t, read)
			require.Equal(t, at.Seq, a.seq(), "nothing is appended")
			if promoted {
				f.registry.promote("b")
				require.Equal(t, problem.NotPrimary, (<-written).code())
				require.Error(t, <-read)
				f.eventually("b begins where a ended", func() bool { return b.seq() == at.Seq+1 })
				return
			}
			require.NoError(t, (<-written).err, "the seal ends by itself")
			require.NoError(t, <-read)
		})
	}
}

// mine is a caller's own id.
func mine(key string) kv.ID { return kv.ID{Key: key} }

// numbered is the id of the first transaction of a session that was born at seq.
func numbered(birth protocol.Seq) kv.ID {
	return kv.ID{Session: kv.SessionID{1}, StartSeq: birth, Serial: 1, Lowest: 1}
}

// All copies of a write end in one record, whether the first is committed, waits
// for its standby, or waits in the same queue.
func TestRetryWhileTheOriginalIsOnItsWay(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		end := a.seq()
		release := a.disk.Stall("journal sync")
		busy := a.begin(put("busy", "v")) // the others are one batch after it
		replicas := []<-chan outcome{a.begin(as(mine("1"), create("k", "v"))), a.begin(as(mine("1"), create("k", "v")))}
		release()
		require.NoError(t, (<-busy).err)
		first, second := <-replicas[0], <-replicas[1]
		require.Equal(t, "succeeded", summary(first))
		require.Equal(t, "succeeded", summary(second), "and not refused because of the first")
		require.Equal(t, first.Revision, second.Revision)
		require.Equal(t, []bool{false, true}, []bool{first.Duplicate, second.Duplicate})
		require.Equal(t, end+2, a.seq())

		f.registry.mute("a", true)
		f.net.Cut("b", "a") // b has it, and a does not learn so
		first0 := a.begin(as(mine("2"), create("l", "v")))
		again := a.begin(as(mine("2"), create("l", "v")))
		reused := a.begin(as(mine("2"), create("l", "other")))
		time.Sleep(300 * time.Millisecond)
		require.Empty(t, first0)
		require.Empty(t, again, "nothing is said of what may be lost")
		require.Empty(t, reused)
		f.net.HealAll()
		first, second = <-first0, <-again
		require.NoError(t, first.err)
		require.NoError(t, second.err)
		require.Equal(t, first.Revision, second.Revision)
		require.True(t, second.Duplicate)
		require.Equal(t, 2, second.Replicas)
		require.Equal(t, problem.IDReused, (<-reused).code())
		require.Equal(t, end+3, a.seq())
	})
}

// A repeat is an answer about the state: it is confirmed like a read. One that is
// not says what it cannot know, and how to ask again.
func TestRepeatIsConfirmed(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.settings.Hold = protocol.Duration(time.Second)
		f.registry.tellAll()
		first := <-a.begin(as(mine("1"), put("k", "v")))
		require.NoError(t, first.err)
		f.registry.mute("a", true)
		f.net.CutBoth("a", "b")
		f.registry.promote("b", "a")
		f.registry.waitInSync("b")
		again := a.begin(as(mine("1"), put("k", "v")))
		reused := a.begin(as(mine("1"), put("k", "w")))
		time.Sleep(300 * time.Millisecond)
		require.Empty(t, again, "a has been deposed and does not know it")
		require.Empty(t, reused)
		out := <-again
		require.Equal(t, problem.OutcomeUnknown, out.code(), "it may be applied, and this primary cannot say")
		require.Equal(t, "1", keyOf(t, out.err))
		require.Equal(t, problem.NoPrimary, (<-reused).code(), "it was certainly not applied")
	})
}

func keyOf(t *testing.T, err error) string {
	t.Helper()
	var p *problem.Error
	require.ErrorAs(t, err, &p)
	return p.Key
}

// What became unknown at the deposed primary is asked again at the new one, by
// the key that the answer named.
func TestRetryAcrossAFailover(t *testing.T) {
	for name, kept := range map[string]bool{"the standby has it": true, "the standby never got it": false} {
		t.Run(name, func(t *testing.T) {
			inPair(t, func(t *testing.T, f *fixture, a, b *member) {
				a.write("k", "before")
				id := numbered(a.seq())
				f.registry.mute("a", true)
				if kept {
					f.net.Cut("b", "a")
				} else {
					f.net.CutBoth("a", "b")
				}
				first := a.begin(as(id, put("k", "v")))
				plain := a.begin(put("other", "v"))
				f.registry.promote("b", "a")
				f.registry.mute("a", false)
				lost := <-first
				f.registry.waitInSync("b") // what is on its way from a comes too late
				f.net.HealAll()
				require.Equal(t, problem.OutcomeUnknown, lost.code())
				require.ErrorContains(t, lost.err, id.AsKey())
				require.Empty(t, keyOf(t, (<-plain).err), "it has no id to ask again with")
				f.registry.waitInSync("a", "b")

				asked, err := kv.ParseKey(keyOf(t, lost.err))
				require.NoError(t, err)
				end := b.seq()
				again := <-b.begin(as(asked, put("k", "v")))
				require.NoError(t, again.err)
				require.Equal(t, kept, again.Duplicate)
				if kept {
					require.Equal(t, end, b.seq())
				} else {
					require.Equal(t, end+1, b.seq(), "it was set aside, so it is judged now")
				}
				third := <-b.begin(as(id, put("k", "v")))
				require.True(t, third.Duplicate)
				require.Equal(t, again.Revision, third.Revision)
				f.sameState(a, b)
			})
		})
	}
}

// What did not change anything is remembered as well: a copy that comes late, after a
// failover, is not judged by the new state.
func TestLateCopyOfARefusal(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "1")
		end := a.seq()
		require.Equal(t, failed, summary(<-a.begin(as(mine("create"), create("k", "2")))))
		require.NoError(t, (<-a.begin(as(mine("delete"), deletion("absent")))).err)
		require.Equal(t, end+2, a.seq(), "both are recorded")
		require.NoError(t, (<-a.begin(deletion("k"))).err)
		a.write("absent", "here now")

		a.crash()
		f.registry.promote("b", "a")
		f.registry.waitInSync("b")
		late := <-b.begin(as(mine("create"), create("k", "2")))
		require.Equal(t, failed, summary(late))
		require.True(t, late.Duplicate)
		require.Empty(t, b.has("k"))
		late = <-b.begin(as(mine("delete"), deletion("absent")))
		require.NoError(t, late.err)
		require.True(t, late.Duplicate)
		require.Equal(t, "here now", b.has("absent"))
		require.Equal(t, "succeeded", summary(<-b.begin(as(mine("other"), create("k", "2")))), "another request is judged")
	})
}

// The answers are part of what a snapshot brings.
func TestSnapshotBringsTheAnswers(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		first := <-a.begin(as(mine("1"), put("k", "v")))
		require.NoError(t, first.err)
		b.crash()
		f.registry.waitInSync("a")
		trimmed(f, a)
		b.start()
		f.registry.waitInSync("a", "b")
		require.Greater(t, b.journal.First(), first.Seq, "it begins with the snapshot")
		a.crash()
		b.crash()
		b.start()
		f.registry.promote("b", "a")
		f.registry.waitInSync("b")
		again := <-b.begin(as(mine("1"), put("k", "v")))
		require.NoError(t, again.err)
		require.True(t, again.Duplicate)
		require.Equal(t, first.Revision, again.Revision)
	})
}

// A caller's key is remembered for ten minutes of the map's time, through
// changes of the primary, and a session for as long after its last use.
func TestWhatIsForgotten(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		id, mine := numbered(a.seq()), as(mine("1"), put("k", "1"))
		require.NoError(t, (<-a.begin(as(id, put("s", "1")))).err)
		require.NoError(t, (<-a.begin(mine)).err)
		time.Sleep(5 * time.Minute)
		a.write("any", "u") // the next primary goes on from the time of the last record
		f.registry.promote("b")
		f.registry.waitInSync("a", "b")
		time.Sleep(5*time.Minute - time.Second)
		b.write("any", "v")
		require.True(t, (<-b.begin(mine)).Duplicate)
		time.Sleep(2 * time.Second)
		require.True(t, (<-b.begin(mine)).Duplicate, "time passes with records only")
		b.write("any", "w")
		again := <-b.begin(mine)
		require.NoError(t, again.err)
		require.False(t, again.Duplicate, "it is another request now")

		for range 1024 {
			b.write("any", "x")
		}
		gone := <-b.begin(as(id, put("s", "1")))
		require.Equal(t, problem.SessionExpired, gone.code())
		var p *problem.Error
		require.ErrorAs(t, gone.err, &p)
		require.NoError(t, (<-b.begin(as(numbered(protocol.Seq(p.Seq)), put("s", "2")))).err, "a new session is born there")
		require.Equal(t, "2", b.has("s"))
	})
}

// A write on too few copies is no success, and neither is its repeat until there
// are enough.
func TestRepeatOnTooFewCopies(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.registry.settings.MinReplicas = 2
		f.registry.tellAll()
		f.registry.mute("a", true)
		f.net.CutBoth("a", "b")
		txn := as(mine("1"), put("k", "v"))
		first := a.begin(txn)
		f.registry.mute("a", false)
		f.registry.waitInSync("a")
		require.Equal(t, problem.OutcomeUnknown, (<-first).code())
		require.Equal(t, problem.TooFewReplicas, (<-a.begin(txn)).code())
		f.net.HealAll()
		f.registry.waitInSync("a", "b")
		again := <-a.begin(txn)
		require.NoError(t, again.err)
		require.True(t, again.Duplicate)
		require.Equal(t, 2, again.Replicas)
	})
}

// A batch that is judged and not appended, because the epoch has ended meanwhile:
// what is new in it is certainly not applied, but the first copy of a repeat may
// be.
func TestRepeatInABatchThatIsNotAppended(t *testing.T) {
	fresh, again := &write{txn: &kv.Txn{}, done: make(chan writeResult, 1)}, &write{txn: &kv.Txn{}, done: make(chan writeResult, 1)}
	b := &batch{writes: []evaluatedWrite{{request: fresh, wrote: true}, {request: again, wrote: true, repeated: true}}}
	b.fail(problem.Errorf(problem.NotPrimary, "the epoch is over"))
	require.Equal(t, problem.NotPrimary, problem.CodeOf((<-fresh.done).err))
	require.Equal(t, problem.OutcomeUnknown, problem.CodeOf((<-again.done).err))
}

// counter is a client that counts up by compare-and-set, and sends every request
// at least twice, to members that may be the primary, until one copy is answered.
type counter struct {
	r      *fixture
	rng    *rand.Rand
	id     kv.ID // of the newest request
	done   int   // increments that were acknowledged
	copies sync.WaitGroup
}

// TestCountersWithEveryRequestSentTwice moves the primary back and forth under
// clients that count up by compare-and-set. Requests are lost, late and doubled, and yet each
// counter equals the number of increments that were acknowledged.
func TestCountersWithEveryRequestSentTwice(t *testing.T) {
	inTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
		f.registry.settings.Hold = protocol.Duration(500 * time.Millisecond)
		f.registry.tellAll()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var counters []*counter
		var clients sync.WaitGroup
		for i := range 8 {
			k := &counter{r: f, rng: rand.New(rand.NewPCG(uint64(i), 3)), id: kv.ID{Session: kv.SessionID{1, byte(i)}, StartSeq: a.seq()}}
			counters = append(counters, k)
			clients.Go(func() {
				for ctx.Err() == nil && k.increment(fmt.Sprintf("counter-%d", i%4)) {
				}
			})
		}
		for _, next := range []string{"b", "c", "a", "b", "a", "c"} {
			time.Sleep(200 * time.Millisecond)
			old := f.byUUID(f.registry.config().Primary.UUID)
			f.net.CutBoth(old.name, next) // what is on its way between them is lost
			time.Sleep(20 * time.Millisecond)
			f.registry.promote(next)
			time.Sleep(20 * time.Millisecond)
			f.net.HealAll()
			f.registry.waitInSync("a", "b", "c")
		}
		time.Sleep(200 * time.Millisecond)
		cancel()
		clients.Wait()
		for _, k := range counters {
			k.copies.Wait()
		}
		require.False(t, t.Failed())
		f.sameState(a, b, c)
		total, done := 0, 0
		for i := range 4 {
			n, err := strconv.Atoi(c.has(fmt.Sprintf("counter-%d", i)))
			require.NoError(t, err)
			total += n
		}
		for _, k := range counters {
			done += k.done
		}
		require.Equal(t, done, total)
		require.Greater(t, done, 200)
	})
}

// increment counts up by one, or finds that another client was faster. It returns false if
// there is no answer for too long.
func (c *counter) increment(key string) bool {
	e, ok := c.look(key)
	if !ok {
		c.r.t.Error("the counter cannot be read")
		return false
	}
	txn := create(key, "1")
	if e != nil {
		n, _ := strconv.Atoi(e.Value)
		txn = put(key, strconv.Itoa(n+1))
		txn.If = []kv.Cond{{Key: key, Target: kv.TargetMod, Numbers: []uint64{uint64(e.Mod)}}}
	}
	c.id.Serial++
	c.id.Lowest = c.id.Serial
	out, ok := c.send(as(c.id, txn))
	if !ok {
		c.r.t.Error("a write was not answered")
		return false
	}
	if out.Succeeded {
		c.done++
	}
	return true
}

// look reads the newest value from any member that answers.
func (c *counter) look(key string) (*kv.Entry, bool) {
	for start := time.Now(); time.Since(start) < waitTimeout; time.Sleep(time.Millisecond) {
		m := c.r.members[c.rng.IntN(3)]
		if e, err := m.entry(context.Background(), key, kv.Linearizable, 0); err == nil {
			return e, true
		}
	}
	return nil, false
}

// send sends two copies at a time, at times to two members, until one of them is
// answered; the other goes on, and may come late.
func (c *counter) send(txn *kv.Txn) (outcome, bool) {
	responses := make(chan outcome, 1)
	for start := time.Now(); time.Since(start) < waitTimeout; {
		for range 2 {
			m := c.r.byUUID(c.r.registry.config().Primary.UUID)
			if c.rng.IntN(10) == 0 {
				m = c.r.members[c.rng.IntN(3)]
			}
			late := time.Duration(c.rng.IntN(20)) * time.Millisecond
			c.copies.Go(func() {
				time.Sleep(late)
				out := m.send(context.Background(), txn)
				// An error says that this copy was not answered: the other was, or is tried
				// again.
				if out.err == nil {
					select {
					case responses <- out:
					default:
					}
				} else if out.code() == problem.IDReused {
					c.r.t.Error(out.err)
				}
			})
		}
		select {
		case out := <-responses:
			return out, true
		case <-time.After(30 * time.Millisecond):
		}
	}
	return outcome{}, false
}
