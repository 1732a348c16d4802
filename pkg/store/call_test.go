package store

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// fakeCall is a [Call] with one operation.
type fakeCall struct {
	run           func(*Reader) CallResult
	runs, records int
}

func (c *fakeCall) Reject() CallResult { return CallResult{Verdicts: []string{"rejected"}} }
func (c *fakeCall) OnRecord()          { c.records++ }

func (c *fakeCall) Run(r *Reader) CallResult {
	c.runs++
	return c.run(r)
}

func newCallPair(t *testing.T, run func(*Reader) CallResult) (*clockedPair, *fakeCall) {
	p, call := newClockedPair(t), &fakeCall{run: run}
	p.call = call
	p.write(put("other", ""))
	return p, call
}

func returning(verdict string, writes ...kv.Op) func(*Reader) CallResult {
	return func(*Reader) CallResult { return CallResult{Verdicts: []string{verdict}, Writes: writes} }
}

func callTxn(serial uint64, isFirstAttempt bool) *kv.Txn {
	id := kv.ID{Session: kv.SessionID{1}, StartSeq: 1, Serial: serial, Lowest: 1}
	return &kv.Txn{ID: id, IsFirstAttempt: isFirstAttempt, Then: []kv.Op{{Kind: kv.OpCall, Value: "request"}}}
}

func TestCall_RetryGetsSameVerdictFromAnyReplica(t *testing.T) {
	verdict := strings.Repeat("v", 256<<10)
	p, call := newCallPair(t, returning(verdict, put("k", "1"), del("other")))
	want := kv.Outcome{Succeeded: true, Ops: []kv.OpResult{{Verdict: &verdict}}}
	require.Equal(t, want, p.execute(callTxn(1, true)).Outcome)
	require.Equal(t, encode(t, p.primary.ReadView()), encode(t, p.standby.ReadView()))
	require.True(t, p.standby.usesLevel4, "an older release must not read the snapshot")

	for _, m := range []*Map{p.primary, p.standby, reload(t, p.standby)} {
		p.primary = m
		eval := p.execute(callTxn(1, false))
		require.True(t, eval.Duplicate)
		require.Equal(t, want, eval.Outcome)
		require.Equal(t, 1, m.Len())
	}
	require.Equal(t, []int{1, 1}, []int{call.runs, call.records})
}

func TestCall_HasRecordUnlessItIsFirstAttemptWithoutEffect(t *testing.T) {
	for _, test := range []struct{ isFirstAttempt, writes, needsRecord, want bool }{
		{isFirstAttempt: true},
		{isFirstAttempt: true, writes: true, want: true},
		{isFirstAttempt: true, needsRecord: true, want: true},
		{want: true},
	} {
		result := CallResult{Verdicts: []string{"v"}, NeedsRecord: test.needsRecord}
		if test.writes {
			result.Writes = []kv.Op{del("missing")}
		}

		p, call := newCallPair(t, func(*Reader) CallResult { return result })
		eval := p.execute(callTxn(1, test.isFirstAttempt))
		require.Equal(t, "v", eval.Outcome.Verdict(0))
		require.Equal(t, []bool{test.want, test.want, test.want}, []bool{eval.Recorded, eval.Wrote(), call.records == 1}, "%+v", test)
	}
}

func TestCall_IsDeclinedWithoutImplementation(t *testing.T) {
	p, call := newCallPair(t, returning("v", put("k", "1")))
	p.call = nil
	require.True(t, p.execute(callTxn(1, false)).Recorded)

	p.call = call
	eval := p.execute(callTxn(1, true))
	require.Equal(t, kv.Outcome{Succeeded: true}, eval.Outcome, "the proxy has since run the commands itself")
	require.Zero(t, call.runs)
}

func TestCall_AppliesNothingIfWritesAreRejected(t *testing.T) {
	for name, writes := range map[string][]kv.Op{
		"invalid":       {put("k", "1"), put("k", "2")},
		"missing key":   {put("k", "1"), {Kind: kv.OpPut, Key: "missing", KeepLease: true}},
		"full map":      {put("k", strings.Repeat("x", kv.MaxValue))},
		"too much work": {put("k", "1"), {Kind: kv.OpDelete, Key: "page", End: "pagf"}},
	} {
		p, _ := newCallPair(t, returning("v", writes...))
		p.fill("page", maxCallWriteSteps/changeSteps, 0)
		p.primary.LimitBytes(p.primary.Bytes()+1000, "--max-bytes")

		before := p.primary.Revision()
		eval := p.execute(callTxn(1, false))
		require.NoError(t, eval.Err, name)
		require.Equal(t, "rejected", eval.Outcome.Verdict(0), name)
		require.Equal(t, before, p.standby.Revision(), name)
	}
}

func TestCall_RunsAgainOnceAllDueKeysAreDeleted(t *testing.T) {
	p, call := newCallPair(t, func(r *Reader) CallResult {
		_, _, exists := r.Get("a000000")
		return CallResult{Verdicts: []string{fmt.Sprint(exists, len(slices.Collect(r.Range("b", "c"))))}}
	})
	p.fill("a", 2, time.Second)
	p.fill("b", 3, time.Second)
	eval := p.execute(callTxn(1, true))
	require.Equal(t, "true 3", eval.Outcome.Verdict(0))

	p.sleep(2 * time.Second)
	p.expiryRecords, call.runs = 0, 0
	eval = p.execute(callTxn(2, true))
	require.Equal(t, "false 0", eval.Outcome.Verdict(0))
	require.Equal(t, []int{1, 2, 2}, []int{p.expiryRecords, call.runs, p.standby.Len()}, "the unread key remains")
}
