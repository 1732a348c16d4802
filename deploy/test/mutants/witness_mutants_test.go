package mutants

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

const witnessRules, witnessVoter = "monitor/witness/rules.go", "monitor/witness/voter.go"

// TestWitnessRulesMutants checks that the exploration finds a safety violation when any one of these rules is removed.
func TestWitnessRulesMutants(t *testing.T) {
	mutanttest.Run(t, []mutant.Mutant{
		mutant.One("each write has a nonce", witnessRules, "o.Nonce = r.current.nonce", ""),
		mutant.One("acquire requires this monitor to be listed", witnessRules, "slices.Contains(o.InSync, r.self) && ", ""),
		mutant.One("acquire removes the other monitor", witnessRules, "InSync: []string{r.self}, Index", "InSync: o.InSync, Index"),
		mutant.One("acquire always writes", witnessRules, "\tcase raft.Term != r.current.acquireTerm",
			"\tcase len(o.InSync) == 1:\n r.HandleWrite()\n return Step{}\n\tcase raft.Term != r.current.acquireTerm"),
		mutant.One("acquire holds only after the response", witnessRules, "	return r.write(Object{InSync: []string{r.self}",
			"\tr.HandleWrite()\n\treturn r.write(Object{InSync: []string{r.self}"),
		mutant.One("a hold lasts one term", witnessRules, " && r.heldTerm == term", ""),
		mutant.One("an uncommitted entry requires the hold", witnessRules, "!r.IsHeld(term) && index > committed", "false"),
		mutant.One("a new object lists no monitor", witnessRules, "InSync: []string{}}", "InSync: raft.Monitors}"),
		mutant.One("release queries the peer after its read", witnessRules, "return Step{Action: QueryPeer}",
			"r.heldTerm = 0\n return r.write(Object{InSync: raft.Monitors, Index: r.acknowledged.Index})"),
		mutant.One("release requires an entry of this term", witnessRules, "r.acknowledged.Term != raft.Term", "false"),
		mutant.One("release requires the peer in this term", witnessRules, "a.Term != raft.Term || ", ""),
		mutant.One("release requires the peer at the latest entry", witnessRules, " || a.Index < r.acknowledged.Index", ""),
		mutant.One("release stops holding before it writes", witnessRules, "if len(raft.Monitors) > 1 {", "if false {"),
	}, mutant.Trial{Package: "./monitor/witness", Tests: "^TestExploration_", Env: []string{"UNDERSTUDY_VOTE_BOUNDS=3 3 1 1"}, Timeout: time.Hour},
		func(t *testing.T, r mutant.Result) {
			require.Regexp(t, "committed (entry|index)|two leaders", r.Output)
		})
}

// TestWitnessCloneMutants checks that, without this rule, a cloned cluster overwrites the original's witness object.
func TestWitnessCloneMutants(t *testing.T) {
	mutanttest.Run(t, []mutant.Mutant{
		mutant.One("release never lowers the entry", witnessRules, "raft.LastIndex < o.Index", "false"),
	}, mutant.Trial{Package: "./monitor/witness", Tests: "^TestClone_"}, func(t *testing.T, r mutant.Result) {
		require.Contains(t, r.Output, "the original's object is overwritten")
	})
}

// TestWitnessVoterMutants covers the rules that the exploration does not model: those about disks, time and voter
// changes.
func TestWitnessVoterMutants(t *testing.T) {
	mutanttest.Run(t, []mutant.Mutant{
		mutant.One("acquire writes to the log first", witnessRules, "return Step{Action: WriteLog}", "return Step{Action: Read}"),
		mutant.One("acquire requires a log that reaches the entry", witnessRules, " && raft.LastIndex >= o.Index", ""),
		mutant.One("acquire ends with its term", witnessRules, "raft.Term != r.current.acquireTerm || ", ""),
		mutant.One("a follower does not acquire", witnessRules, " || raft.Role == Follower", ""),
		mutant.One("acquire preserves the entry", witnessRules, ", Index: o.Index}", "}"),
		mutant.One("an earlier term lowers nothing", witnessRules, "term > a.Term || ", "term != a.Term || "),
		mutant.One("a sole monitor releases only while it holds", witnessRules, "return r.IsHeld(raft.Term)", "return true"),
		mutant.One("a sole monitor keeps holding", witnessRules, "if len(raft.Monitors) > 1 {", "if true {"),
		mutant.One("a shorter log starts no release", witnessVoter, "case raft.LastIndex < v.object.Index:", "case false:"),
		mutant.One("a stale object ends the hold", witnessVoter, "v.rules.Observe(o)", ""),
		mutant.One("a rejected write grants no hold", witnessVoter, "if !written {", "if false {"),
		mutant.One("release requires a store that passed the test", witnessVoter, "v.conformance != passed || ", ""),
		mutant.One("a store that failed the test grants no vote", witnessVoter, "\t\tif v.conformance == failed {", "		if false {"),
		mutant.One("an unneeded acquire is abandoned", witnessVoter, " && !v.needsAcquire(now, raft) {", " && false {"),
		mutant.One("acquire waits for a node", witnessVoter, " && !v.awaitsNode(now):", ":"),
		mutant.One("a pre-vote waits for a node", witnessVoter, "granted && v.awaitsNode(now)", "false"),
		mutant.One("each need requires its own heartbeat", witnessVoter, "v.need = need{}", ""),
		mutant.One("the wait for a node is bounded", witnessVoter, "if v.need.since.IsZero() {", "if true {"),
		mutant.One("a leader without a vote steps down", witnessVoter, "return now.Before(v.lastQuorumAt.Add(acquireGracePeriod))", "return true"),
	}, mutant.Trial{Package: "./monitor/witness", Env: []string{"UNDERSTUDY_ALL="}}, nil)
}
