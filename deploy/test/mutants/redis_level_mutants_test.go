package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
)

// TestRedisLevelMutants covers what feature level 4 adds to transactions.
func TestRedisLevelMutants(t *testing.T) {
	caughtBy(t, redisEngine, "TestLevel_",
		mutant.One("a proxy waits for the level", redisEngine+"/level.go", ">= protocol.LevelRedisWrites", "<= protocol.LevelRedisWrites"))
	caughtBy(t, "./pkg/store", "TestEvents_",
		mutant.One("a record waits for the level", "pkg/store/evaluate.go", "next.Level >= protocol.LevelRedisWrites", "true"))

	caughtBy(t, "./pkg/store", "TestUnchangedSince_",
		mutant.One("compacted deletions count", "pkg/store/unchanged.go", "if r.mayHaveCompactedDeletion(c.Key, c.End, since) {", "if false {"))
	caughtBy(t, redisEngine, "TestWatch_",
		mutant.One("a commit validates watched missing keys", redisExecutor+"/watch.go", "it.isWatched = true", ""),
		mutant.One("a created and deleted key reaches the history", redisExecutor+"/item.go",
			"if !i.Exists && (i.isBlind || !i.Stored.Exists) {", "if false {"))

	caughtBy(t, redisServer, "TestUnsubscribe_",
		mutant.One("UNSUBSCRIBE waits for counted messages", redisEngine+"/feed.go", "!position.Summary && res.Succeeded", "true"))
	caughtBy(t, "./appnode/internal/replica", "TestCompaction_LetsWatchersPass",
		mutant.One("watchers can pass a flush", "appnode/internal/replica/compaction.go", "return g.before", "return s.revision"))
}
