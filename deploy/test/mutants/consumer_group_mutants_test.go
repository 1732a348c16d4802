package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
)

func TestRedisConsumerGroupMutants(t *testing.T) {
	const (
		collection = "./pkg/redis/collection"
		commands   = "./pkg/redis/commands"
	)

	caughtBy(t, collection, "TestGroup_",
		mutant.One("a claim takes the entry from its owner", collection+"/consumer_group.go", "old.Consumer != d.Consumer", "false"),
		mutant.One("groups have wide nodes", collection+"/collection.go", "shape = TypeHash", "shape = TypeStream"))
	caughtBy(t, redisRounds, "TestGroups_DeliverOnceAndKeepPending",
		mutant.One("a delivery commits with its pending record", commands+"/consumer_group_reads.go", "!o.noAck", "false"))
	caughtBy(t, redisRounds, "TestGroups_IdlePollsWriteNothing",
		mutant.One("only a delivery updates its consumer", commands+"/consumer_group_delivery.go", "len(b.replies) > 0", "true"))
	caughtBy(t, redisEngine, "TestPolls_",
		mutant.One("an empty poll is noted", commands+"/consumer_group_delivery.go",
			"b.call.NotePoll(b.keyIndex, b.group, b.consumer)", ""),
		mutant.One("a deleted consumer stays deleted", redisExecutor+"/polls.go",
			"consumer, exists && ", "consumer, !exists || "),
		mutant.One("a round ends its renewals", redisRounds+"/round.go", "defer stopRenewing()", "_ = stopRenewing"),
		mutant.One("a duplicate update places no intent", redisRounds+"/runner.go", "all[i].retry.DeferIntents()", ""))
	caughtBy(t, redisRounds, "TestGroups_WakeOldestReaderOfEach",
		mutant.One("a deletion wakes the readers", redisEngine+"/blocking.go", "w.revision < k.seenAt", "w.revision < k.readyAt"))
	caughtBy(t, redisRounds, "TestGroups_TolerateDifferentClocks",
		mutant.One("a time in the future strands no job", commands+"/consumer_groups.go", "max(elapsed, -elapsed)", "max(elapsed, 0)"))
	caughtBy(t, redisRounds, "TestGroups_DeliverLargestEntries",
		mutant.One("streams share the reply", commands+"/consumer_group_reads.go", "len(reads) > 1", "false"),
		mutant.One("a history is never cut short", commands+"/consumer_group_reads.go", " && !r.isHistory {\n\t\t\tr.maxFirst", " {\n\t\t\tr.maxFirst"))
	caughtBy(t, redisRounds, "TestGroups_LimitAndShareBytes",
		mutant.One("XCLAIM leaves nothing out", commands+"/consumer_group_claims.go", "batch.takesAll = true", ""))
	caughtBy(t, redisRounds, "TestGroups_DrainFullMap",
		mutant.One("workers may use the whole reserve", redisRounds+"/full_map.go", "&& isGroupWork(before, after):", "&& false:"),
		mutant.One("a read adds little to a full map", commands+"/consumer_group_delivery.go", "c.IsMapFull()", "false"))
}
