package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
)

// TestOfferMutants removes the rules by which offered commands run once and in order.
func TestOfferMutants(t *testing.T) {
	const (
		tests   = "./deploy/test/integration/redis"
		call    = "pkg/store/call.go"
		primary = "appnode/internal/replica/primary.go"
		writer  = "appnode/internal/replica/primary_write.go"
	)

	caughtBy(t, tests, "TestOffers_RunOnceAndInOrder",
		mutant.One("a decline follows the lookup of the ID", writer, "if err := p.prepareOffers(w); err != nil {",
			"if t.IsCall() && p.settings.offersDisabled.Load() { return &kv.TxnResult{Outcome: kv.Outcome{Succeeded: true}}, nil }\n"+
				"if err := p.prepareOffers(w); err != nil {"),
		mutant.One("a call with a record counts as a write", call, "eval.unrevised = true", ""))
	caughtBy(t, tests, "TestOffers_SequencesEndWithRollback",
		mutant.One("a rollback ends all sequences", writer, "e.evaluator = nil", ""))

	// A client sees a fault only if both rules are missing, because an offer that expects a successor gets a record.
	unrecorded := mutant.Edit{File: call, Old: "if isRead() {", New: "if isRead() { if next.Call != nil { next.Call.OnRecord() }"}
	caughtBy(t, "./pkg/store", "TestCall_", mutant.Mutant{Rule: "a call without a record advances no sequence", Edits: []mutant.Edit{unrecorded}})
	caughtBy(t, tests, "TestOffers_EmptyPopPrecedesFollowingPush", mutant.Mutant{Rule: "only records advance a sequence", Edits: []mutant.Edit{
		unrecorded, {File: "appnode/evaluator/run.go", Old: "NeedsRecord: r.continuesSequence,", New: ""},
	}})

	caughtBy(t, tests, "TestOffers_SequencesEndWithEpoch", mutant.Mutant{Rule: "a new epoch ends all sequences", Edits: []mutant.Edit{
		{File: primary, Old: "type primary struct {", New: "type primary struct {\nkept *evaluator.Evaluator"},
		{
			File: "appnode/internal/replica/offers.go", Old: "return e.evaluator.Bind(w.offers)",
			New: "if e.kept == nil { e.kept = e.evaluator }\nreturn e.kept.Bind(w.offers)",
		},
	}})
	caughtBy(t, tests, "TestOffers_DelayedAttemptHasNoEffect",
		mutant.One("a retry is not a first attempt", "pkg/transport/routing/retry.go", "r.txn.IsFirstAttempt = false", ""))
}

func TestJointPopMutants(t *testing.T) {
	const jointPops = redisEngine + "/joint_pops.go"

	caughtBy(t, redisEngine, "TestJointPops_",
		mutant.One("no waiter overtakes one for another key", jointPops, "!next.followsOnly(joined)", "false"),
		mutant.One("an outage withdraws the offer", jointPops, "routing.WithWantedFunc(ctx, client.IsWanted)", "ctx"),
		mutant.One("a failed watch replaces no element", redisEngine+"/blocking.go",
			"if !w.program.IsBlocked() {", "if err == nil && !w.program.IsBlocked() {"))
}

func TestSharedDraftMutants(t *testing.T) {
	caughtBy(t, redisRounds, "TestOverwrite_",
		mutant.One("a rollback restores the bytes", redisExecutor+"/undo.go", "a.Item.undoOverwrites(before)", ""),
		mutant.One("an escaping string is copied", redisExecutor+"/draft.go", "if i.isVolatile {", "if false {"),
		mutant.One("a rollback ends the draft", redisExecutor+"/undo.go", "a.Item.draft = nil", ""))
}
