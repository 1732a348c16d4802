package retry

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

var start = time.Unix(1, 0)

// model is a batch and its first program, as the engine drives them.
type model struct {
	State
	width Width
}

func (m *model) decide(a Attempt) Decision {
	if m.width == Wide {
		m.RunAlone()
	}

	a.Width = m.width
	d := m.Decide(a)
	if d.Verdict == Widen {
		m.width = Wide
	}
	if d.Verdict == Narrow {
		m.width = Narrowed
	}
	return d
}

func (d Decision) isFinal() bool { return d.Verdict == FailProgram || d.Verdict == ReturnBatch }

// allModels returns every combination of a width and the flags that rejections read or set, reachable or not.
func allModels() (all []model) {
	for width := range Narrowed + 1 {
		for bits := range 1 << 8 {
			plan := Plan{bits&1 != 0, bits&2 != 0, bits&4 != 0, bits&64 != 0}
			state := State{
				plan: plan, triedReserve: bits&8 != 0, intentsRejected: bits&16 != 0, rejectsLarge: bits&32 != 0,
				wasPinned: bits&128 != 0,
			}
			all = append(all, model{state, width})
		}
	}
	return all
}

// rejections returns every rejection that m can meet. Forbidden stands for the codes that no rule mentions.
func (m *model) rejections() (all []Attempt) {
	outcomes := []Outcome{ReadRejected, CommitRejected}
	if m.width == Wide {
		outcomes = append(outcomes, LockRejected)
	}

	for _, outcome := range outcomes {
		for _, code := range []problem.Code{problem.TooLarge, problem.OutOfMemory, problem.BadRequest, problem.Forbidden} {
			for bits := range 1 << 6 {
				all = append(all, Attempt{
					Outcome: outcome, Code: code, WritesLarge: bits&8 != 0,
					UsesManyKeys: bits&1 != 0, IntentsRejected: bits&2 != 0, ReserveUnclaimed: bits&4 != 0,
					ReadLate: bits&16 != 0, UsedPatches: bits&32 != 0, WritesInSteps: true,
				})
			}
		}
	}
	return all
}

// interruptions are what other programs and clients can do to a batch, besides causing a rejection.
var interruptions = []Attempt{
	{Outcome: Withdrawn},
	{Outcome: HugeCommit},
	{Outcome: Blocked},
	{Outcome: Blocked, IntentsRejected: true},
	{Outcome: Conflict},
	{Outcome: Conflict, ReadLate: true},
	{Outcome: Conflict, Wrote: true},
}

func TestRejections_AlwaysEnd(t *testing.T) {
	testsize.FullOnly(t)
	known := map[model]int{} // 0 while the state is being explored

	// longest returns the length of the longest sequence of rejections from m.
	var longest func(m model) int
	longest = func(m model) (length int) {
		if length, ok := known[m]; ok {
			require.NotZero(t, length, "endless retries from %+v", m)
			return length
		}

		known[m] = 0
		for _, a := range m.rejections() {
			next := m
			if d := next.decide(a); !d.isFinal() {
				length = max(length, longest(next))
			}
		}
		known[m] = length + 1
		return length + 1
	}
	require.Equal(t, 10, longest(model{}), "nine remedies, and then the failure")

	// No other outcome between two rejections makes a remedy available again.
	for _, m := range allModels() {
		for outcome := range WideRunEnded + 1 {
			next := m
			next.decide(Attempt{Outcome: outcome, Now: start})
			require.LessOrEqual(t, longest(next), longest(m), "outcome %d in %+v", outcome, m)
		}
	}
}

func TestRejections_FailOnlyProgramThatRanAlone(t *testing.T) {
	testsize.FullOnly(t)
	for _, m := range allModels() {
		for _, a := range m.rejections() {
			next := m
			d := next.decide(a)

			require.NotEqual(t, ReturnBatch, d.Verdict, "the rest of the pipeline must still run")
			if !m.plan.Alone && m.width != Wide {
				require.Equal(t, Isolate, d.Verdict, "%+v in %+v", a, m)
				require.True(t, next.plan.Alone)
			}
		}
	}
}

// The batch is one conflict from failing, but its own keys no longer change. The test visits every state that it can reach.
func TestInterruptions_NeverFailBystander(t *testing.T) {
	visited := map[model]bool{}

	var visit func(m model)
	visit = func(m model) {
		if visited[m] {
			return
		}
		visited[m] = true

		for _, a := range interruptions {
			next := m
			a.Now = start.Add(time.Hour)
			require.False(t, next.decide(a).isFinal(), "%+v in %+v", a, m)

			next.OnSnapshot(false, true)
			require.Equal(t, m.conflicts, next.conflicts)
			visit(next)
		}
	}

	for _, m := range allModels() {
		m.conflicts = maxConflicts - 1
		m.firstSetback = start
		visit(m)
	}
}

func TestContention_Escalates(t *testing.T) {
	var m model
	conflict := func(now time.Time) Verdict {
		defer m.OnSnapshot(true, true)
		return m.decide(Attempt{Outcome: Conflict, Wrote: true, Now: now}).Verdict
	}

	for i := range maxConflicts {
		require.True(t, m.MayPlaceIntents())
		require.Equal(t, i >= 2, m.WantsLock(Ordinary))
		require.Equal(t, i >= starvedConflicts, m.Lane(Ordinary) == StarvedLane)
		require.Equal(t, Retry, conflict(start))
	}

	deadline := start.Add(maxContentionTime)
	for range maxLockAttempts {
		require.Equal(t, Retry, conflict(deadline), "the lock may still help")
		m.OnLockAttempt()
	}
	require.Equal(t, Isolate, conflict(deadline))
	require.Equal(t, Retry, conflict(deadline.Add(-time.Nanosecond)))
	require.Equal(t, FailProgram, conflict(deadline))
}

func TestContention_IsolatesStarvingProgram(t *testing.T) {
	var m model
	for i := range maxConflicts {
		verdict := m.decide(Attempt{Outcome: Conflict, Wrote: true, Now: start}).Verdict
		require.Equal(t, i == isolatingConflicts, verdict == Isolate)
		m.OnSnapshot(true, false)
	}
}

func TestWideRun_DelaysLockUnlessItMayRunAgain(t *testing.T) {
	for _, test := range []struct {
		width    Width
		attempts int
		timedOut bool
		want     Decision
	}{
		{Wide, maxLockAttempts - 1, false, Decision{Rule: "run again"}},
		{Wide, maxLockAttempts, false, Decision{"wide run starved", Narrow, Contended, true}},
		{Wide, maxLockAttempts, true, Decision{"wide run timed out", FailProgram, LockTimeout, true}},
		{Narrowed, maxLockAttempts, true, Decision{Rule: "wide run exceeded a limit", DelaysLock: true}},
		{Ordinary, maxLockAttempts, true, Decision{Rule: "wide run exceeded a limit", DelaysLock: true}},
	} {
		m := model{State{lockAttempts: test.attempts}, test.width}
		require.Equal(t, test.want, m.decide(Attempt{Outcome: WideRunEnded, LockTimedOut: test.timedOut}))
	}
}

func TestReader_NeedsNoValidationAfterConflict(t *testing.T) {
	var s State
	s.Decide(Attempt{Outcome: Conflict, ReadLate: true})
	require.True(t, s.Plan().StrictRead)
	require.Equal(t, ReaderLane, s.Lane(Ordinary))

	s.OnWrite()
	require.Equal(t, OrdinaryLane, s.Lane(Ordinary))
}

func TestDecide_DoesNotAllocate(t *testing.T) {
	s := new(State)
	require.Zero(t, testing.AllocsPerRun(100, func() { s.Decide(Attempt{Outcome: Conflict, Now: start}) }))
}

func TestRejections_PostponeIntentsUntilSetback(t *testing.T) {
	var s State
	s.Decide(Attempt{Outcome: CommitRejected, Code: problem.OutOfMemory, IntentsRejected: true})
	require.False(t, s.MayPlaceIntents())

	s.Decide(Attempt{Outcome: Conflict, Wrote: true, Now: start})
	require.True(t, s.MayPlaceIntents())
}
