package replica

import (
	"context"
	"strings"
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
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		release := a.disk.Stall("journal sync")
		appended := a.begin(put("appended", "v"))
		queued := a.begin(put("queued", "v"))
		refused := a.begin(create("appended", "other"))
		r.desk.promote("b", "a")
		require.Equal(t, problem.OutcomeUnknown, (<-appended).code())
		require.Equal(t, problem.NotPrimary, (<-queued).code())
		require.Equal(t, problem.NotPrimary, (<-refused).code(), "it was judged on what may be lost")
		_, err := a.read("appended")
		require.Error(t, err)
		release()
		r.desk.waitInSync("a", "b")
		r.sameState(a, b)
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
			inPair(t, func(t *testing.T, r *rig, a, b *member) {
				r.desk.mute("a", true)
				r.net.Cut("b", "a") // b has it, and a does not learn so
				write := a.begin(put("k", "v"))
				refusal := a.begin(create("k", "other"))
				nothing := a.begin(deletion("not there"))
				time.Sleep(300 * time.Millisecond)
				require.Empty(t, write)
				require.Empty(t, refusal)
				require.Empty(t, nothing)
				if !deposed {
					r.net.HealAll()
					require.NoError(t, (<-write).err)
					require.Equal(t, failed, summary(<-refusal))
					require.Equal(t, "succeeded", summary(<-nothing))
					return
				}
				r.desk.promote("b", "a")
				r.desk.mute("a", false)
				require.Equal(t, problem.OutcomeUnknown, (<-write).code())
				require.Equal(t, problem.NotPrimary, (<-refusal).code())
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
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		r.desk.settings.Hold = protocol.Duration(300 * time.Millisecond)
		r.desk.mute("a", true)
		r.desk.mute("a", false) // the settings arrive
		r.desk.mute("a", true)
		r.net.CutBoth("a", "b")
		out := <-a.begin(put("late", "v"))
		require.Equal(t, problem.OutcomeUnknown, out.code())
		require.InDelta(t, 0.3, out.took.Seconds(), 0.02)

		release := a.disk.Stall("journal sync")
		begun := a.begin(put("begun", "v"))
		queued := <-a.begin(put("queued", "v"))
		require.Equal(t, problem.Overloaded, queued.code())
		require.InDelta(t, 0.3, queued.took.Seconds(), 0.02)
		require.Equal(t, problem.OutcomeUnknown, (<-begun).code())
		release()

		r.desk.mute("a", false)
		r.net.HealAll()
		r.desk.waitInSync("a", "b")
		r.eventually("what was late is committed", func() bool { return b.has("late") == "v" && b.has("begun") == "v" })
		r.sameState(a, b)
		require.Empty(t, b.has("queued"))
	})
}

// A write waits for its commit also if its caller has gone, but not longer than the hold.
func TestCallerGoesAway(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		_, err := a.replica.Txn(ctx, put("k", "v"))
		require.NoError(t, err)

		r.desk.settings.Hold = protocol.Duration(300 * time.Millisecond)
		r.desk.tellAll()
		synctest.Wait()
		r.desk.mute("a", true)
		r.net.CutBoth("a", "b")
		began := time.Now()
		_, err = a.replica.Txn(ctx, put("k", "v"))
		require.Equal(t, problem.OutcomeUnknown, problem.CodeOf(err))
		require.InDelta(t, 0.3, time.Since(began).Seconds(), 0.02)
		r.desk.mute("a", false)
		r.net.HealAll()
	})
}

func TestMinCopies(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		r.desk.settings.MinCopies = 2
		a.write("two", "v")
		b.crash()
		r.desk.waitInSync("a")
		out := <-a.begin(put("one", "v"))
		require.Equal(t, problem.TooFewCopies, out.code())
		require.Zero(t, out.took, "it is refused at once")
		got, err := a.read("two")
		require.NoError(t, err)
		require.Equal(t, "v", got)
		b.start()
		r.desk.waitInSync("a", "b")
		a.write("again", "v")
	})
}

// The record still names the primary's earlier start. That is no other node to ask.
func TestPrimaryThatStartedAgain(t *testing.T) {
	inPair(t, func(_ *testing.T, r *rig, a, _ *member) {
		a.crash()
		a.start()
		r.eventually("it says that it has started again", func() bool {
			_, err := a.read("k")
			return problem.CodeOf(err) == problem.NoPrimary && strings.Contains(err.Error(), "a was the primary and has started again")
		})
	})
}

// Neither acknowledges nor reads: a primary that the others have left.
func TestPrimaryThatWasLeft(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		r.desk.settings.Hold = protocol.Duration(time.Second)
		r.desk.tellAll()
		r.net.CutBoth("a", "b") // or the standby would tell it
		r.desk.mute("a", true)
		r.desk.promote("b", "a")
		r.desk.waitInSync("b")
		b.write("new", "v")
		_, err := a.read("new")
		require.Equal(t, problem.NoPrimary, problem.CodeOf(err), "no standby confirms that it is still the primary")
		refusal := <-a.begin(deletion("not there"))
		require.Equal(t, problem.NoPrimary, refusal.code(), "an answer without effect is confirmed like a read")
		require.Equal(t, problem.OutcomeUnknown, (<-a.begin(put("old", "v"))).code())
		require.Equal(t, problem.Overloaded, (<-a.begin(create("old", "w"))).code(), "it was judged on what may be lost")
		r.net.HealBoth("a", "b")
		r.desk.mute("a", false)
		r.desk.waitInSync("a", "b")
		r.sameState(a, b)
		require.Empty(t, a.has("old"))
	})
}

// A primary that is cut off from the monitors learns from a standby that it is deposed.
func TestPrimaryLearnsItsFateFromItsStandby(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		r.desk.mute("a", true)
		r.desk.promote("b", "a")
		r.eventually("the old primary follows the new one", func() bool {
			return a.replica.Status().Role == protocol.RoleStandby && b.replica.Status().Serving
		})
		b.write("new", "v")
		r.eventually("and has what it writes", func() bool { return a.has("new") == "v" })
	})
}

// The end of a replica ends the wait of its writers and readers, whatever it
// waits for.
func TestEndWhileWritesWait(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		r.desk.mute("a", true)
		r.net.CutBoth("a", "b")
		write := a.begin(put("k", "v"))
		refusal := a.begin(create("k", "w"))
		a.stop()
		require.Equal(t, problem.OutcomeUnknown, (<-write).code())
		require.Error(t, (<-refusal).err)
	})
}

// The birth of a map brings its profile, and a standby has it from the stream.
func TestBirthWithAProfile(t *testing.T) {
	inRig(t, nil, func(t *testing.T, r *rig) {
		r.profile = []byte(`{"initial":{"name":"x","gender":"y"},"read_only":["gender"],"other_keys":"allow"}`)
		for _, name := range []string{"a", "b"} {
			r.addMember(name)
		}
		a, b := r.member("a"), r.member("b")
		r.desk.promote("a")
		r.desk.waitInSync("a", "b")
		r.sameState(a, b)
		require.Equal(t, "x", b.has("name"))
		require.Equal(t, problem.NotUpdatable, (<-a.begin(put("gender", "z"))).code())
	})
}

// The largest profile and the largest transaction there are reach every replica, and are
// read back.
func TestTheLargestProfileAndTransactionAreKept(t *testing.T) {
	testsize.FullOnly(t)
	inRig(t, nil, func(t *testing.T, r *rig) {
		text := `{"initial": {"name": "x"}}`
		r.profile = []byte(text + strings.Repeat(" ", store.MaxProfile-len(text)))
		r.grow = 6
		r.addMember("a")
		r.addMember("b")
		a, b := r.member("a"), r.member("b")
		r.desk.promote("a")
		r.desk.waitInSync("a", "b")
		value := strings.Repeat("v", 1<<20)
		largest := as(kv.ID{Key: strings.Repeat("k", kv.MaxIDKey)}, put("last", value[:1<<20-400]))
		for key := 'a'; key < 'h'; key++ {
			largest.Then = append(largest.Then, put(string(key), value).Then...)
		}
		require.Greater(t, largest.Size(), kv.MaxTxn-200)
		require.NoError(t, (<-a.begin(largest)).err)
		a.crash()
		a.start()
		r.desk.promote("b", "a")
		r.desk.waitInSync("a", "b")
		r.sameState(a, b)
		require.Equal(t, value, a.has("g"))
		require.Equal(t, "x", a.has("name"))
	})
}
