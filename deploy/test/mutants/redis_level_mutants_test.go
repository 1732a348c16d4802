package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
)

// TestRedisLevelMutants covers what feature level 4 adds to transactions.
func TestRedisLevelMutants(t *testing.T) {
	caughtBy(t, "./client/proxy", "TestFloorGuard_",
		mutant.One("a proxy checks the level", "client/proxy/floor.go", "< protocol.MinLevel {", "< 0 {"))
	caughtBy(t, "./pkg/store", "TestPatch_",
		mutant.One("a patch's result is verified", "pkg/kv/patch.go",
			"|| checksum(value.String()) !=", "|| false && checksum(value.String()) !="))
	caughtBy(t, "./appnode/internal/replica", "TestBatch_CountsResultsOfPatches",
		mutant.One("a batch counts what it expands", "appnode/internal/replica/primary_evaluate.go", "len(buf)+b.copiedBytes", "len(buf)"))
	caughtBy(t, redisRounds, "TestCommit_DoesNotPatch",
		mutant.One("a blind write has no base", redisExecutor+"/writes.go",
			"|| it.isBlind {\n\t\treturn nil\n\t}\n\treturn w.Differ", "{\n\t\treturn nil\n\t}\n\treturn w.Differ"))

	caughtBy(t, "./pkg/store", "TestUnchangedSince_",
		mutant.One("compacted deletions count", "pkg/store/unchanged.go", "if r.mayHaveCompactedDeletion(c.Key, c.End, since) {", "if false {"))
	caughtBy(t, redisRounds, "TestWatch_",
		mutant.One("a commit validates watched missing keys", redisExecutor+"/watch.go", "it.isWatched = true", ""),
		mutant.One("a created and deleted key reaches the history", redisExecutor+"/writes.go",
			"if !i.Exists && (i.isBlind || !i.Stored.Exists) {", "if false {"))

	caughtBy(t, redisServer, "TestUnsubscribe_",
		mutant.One("UNSUBSCRIBE waits for counted messages", redisEngine+"/feed.go", "!position.Summary && res.Succeeded", "true"))
	caughtBy(t, "./appnode/internal/replica", "TestCompaction_LetsWatchersPass",
		mutant.One("watchers can pass a flush", "appnode/internal/replica/compaction.go", "return g.before", "return s.revision"))
}
