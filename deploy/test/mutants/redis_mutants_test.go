package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

const (
	redisEngine   = "./client/redis/engine"
	redisExecutor = "./pkg/redis/executor"
	redisRetry    = "./client/redis/rounds/retry"
	redisRounds   = "./client/redis/rounds"
	redisServer   = "./client/redis/server"
)

// caughtBy requires that the tests of pkg whose names begin with prefix catch each of the mutants.
func caughtBy(t *testing.T, pkg, prefix string, mutants ...mutant.Mutant) {
	t.Helper()
	trial := mutant.Trial{Package: pkg, Tests: "^" + prefix}
	t.Run(prefix, func(t *testing.T) { mutanttest.Run(t, mutants, trial, nil) })
}

// TestRedisInvariantMutants follows the invariants in the package comments of rounds and engine.
func TestRedisInvariantMutants(t *testing.T) {
	// A program takes effect at one instant.
	caughtBy(t, redisRounds, "TestCommit_PrecedesReplyOfDependentReader",
		mutant.One("a reply waits for the writes that it has seen", redisRounds+"/round.go",
			"r.executed = append(r.executed, b)", "if len(b.writeSet) == 0 { b.finish(b.executed, nil) } else { r.executed = append(r.executed, b) }"))
	caughtBy(t, redisRounds, "TestRound_RepeatsOnlyDependentPrograms",
		mutant.One("a reply waits for its own validation", redisRounds+"/commit.go",
			"len(pending) == 1 || res.Op(i).Txn.Succeeded", "i >= 0"))
	caughtBy(t, redisRounds, "TestCommit_ValidatesLateReadsOfReader",
		mutant.One("a reader validates its late reads", redisRounds+"/commit.go", "return b.hasLateItems() ||", "return false ||"))

	// It commits at most once.
	caughtBy(t, redisRounds, "TestCommit_IsNotRepeatedIfOutcomeIsUnknown",
		mutant.One("an unknown outcome is not retried", redisRounds+"/batch.go",
			"a.Outcome = retry.Failed", "a.Outcome = retry.Withdrawn"))
	caughtBy(t, "./pkg/transport/routing", "TestWithdrawal_",
		mutant.One("retries of a commit share an ID", "pkg/transport/routing/retry.go",
			"txn.ID = r.pendingID.id()", "txn.ID = r.client.ids.issue(\"\").id()"))

	// A connection's programs take effect in order.
	caughtBy(t, redisRounds, "TestWideProgram_BeginsAboveLimit",
		mutant.One("no program overtakes a wide one", redisRounds+"/round.go",
			"commit without it.\n\t\t\tbreak", "commit without it.\n\t\t\tcontinue"))
	caughtBy(t, redisServer, "TestPipeline_SharesCommit",
		mutant.One("a pipeline runs in order", redisRounds+"/round.go", "b.programs[b.executed]", "b.programs[b.chosen-1-b.executed]"))

	// One program's error or size never fails another.
	caughtBy(t, redisRounds, "TestScript_FailsAloneAtLimit",
		mutant.One("a program beyond a limit is rolled back", redisRounds+"/round.go",
			"r.Undo.RollBack(first)\n\t\tp.Fail(err)", "p.Fail(err)"))
	caughtBy(t, redisRounds, "TestRound_IsolatesRejectedProgram",
		mutant.One("rejected batches run singly", redisRounds+"/committer.go", " && !b.isAlone() && !chosen[0].isAlone()", ""),
		mutant.One("a rejected pipeline runs singly", redisRounds+"/committer.go", "(b.isAlone() || ", "("))
	caughtBy(t, redisRetry, "TestRejections_",
		mutant.One("only a program that ran alone fails", redisRetry+"/rules.go",
			"(f.isRejected() || f.Outcome == HugeCommit)", "f.Outcome == HugeCommit"),
		mutant.One("a program is widened only once", redisRetry+"/rules.go", "f.Width == Ordinary &&", "f.Width != Wide &&"))
	caughtBy(t, redisRetry, "TestInterruptions_",
		mutant.One("only conflicts on its own keys count", redisRetry+"/retry.go",
			"s.hadConflict && keysChanged", "s.hadConflict"))

	// Pages never change.
	caughtBy(t, redisRounds, "TestPageCache_IsNeverStale",
		mutant.One("each commit gives its pages new names", "pkg/redis/collection/format.go", "e.Scope.Batch = e.newID()", "e.Scope.Batch = 1"))
	caughtBy(t, redisRounds, "TestPages_SurviveRepeatedRandomNumbers",
		mutant.One("IDs depend on the revision", "pkg/redis/collection/collection.go", "uint64(revision)", "0"),
		mutant.One("the first pages get a new ID", "pkg/redis/collection/format.go", "e.hasPages && !c.HasPages()", "false"))

	// An outage delays a program, but does not fail it.
	caughtBy(t, redisServer, "TestOutage_DelaysCommands",
		mutant.One("a command outlasts an outage", "client/redis/server/pipeline.go", "!resp.IsOutage(err) || wake", "true || wake"))
	caughtBy(t, redisRounds, "TestOutage_DoesNotCountAsContention",
		mutant.One("time alone starves no program", redisRetry+"/rules.go", "f.conflicts >= maxConflicts && ", ""))
	caughtBy(t, redisRounds, "TestCommit_OutlastsOutage",
		mutant.One("a commit waits for its outcome", redisRounds+"/round.go",
			"routing.WithWantedFunc(ctx, r.isWanted)", "routing.WithWantedFunc(ctx, nil)"))

	// A popped element is either delivered or put back.
	caughtBy(t, redisEngine, "TestPop_IsPutBackIfClientHasLeft",
		mutant.One("an undelivered element is put back", redisEngine+"/delivery.go", "c.engine.executeDetached(ctx, undos)", ""))
	caughtBy(t, redisEngine, "TestPop_IsNotDeliveredIfPutBack",
		mutant.One("an element that is put back is not delivered", redisEngine+"/delivery.go", "p.Reply = errPutBack", ""))

	// Safety depends only on validation.
	caughtBy(t, redisRounds, "TestRound_RepeatsOnlyDependentPrograms",
		mutant.One("a commit validates its read set", redisRounds+"/commit.go", "t.If = appendUnchanged(t.If, it, r.Revision)", ""))
	caughtBy(t, redisRounds, "TestRound_DoesNotLoseConcurrentTouch",
		mutant.One("a commit validates deadlines", redisRounds+"/commit.go", "if read.Deadline != 0 {", "if false {"))
	caughtBy(t, redisRounds, "TestReadLease_AffectsOnlyReads",
		mutant.One("no write depends on a read lease", redisRounds+"/commit.go", "r.snapshot.allowsReadLease &&", "false &&"))
}

// TestRedisBulkMutants covers the programs whose keys exceed a request.
func TestRedisBulkMutants(t *testing.T) {
	const bulk = redisRounds + "/bulk.go"

	caughtBy(t, redisRounds, "TestBulkRead_",
		mutant.One("a part omits later values", bulk, " || stored.Version.Revision > s.Revision", ""),
		mutant.One("a part includes deleted keys", bulk, "!stored.Exists || ", ""),
		mutant.One("a part omits later keys", bulk, "if r.existenceOnly {", "if false {"),
		mutant.One("a later deadline is validated", bulk, "stored.Expires && res.Seq != s.seq", "false"),
		mutant.One("the parts share a clock", bulk, "result.Expiry.Now = now", ""),
		mutant.One("due keys are deleted first", redisRounds+"/snapshot.go", "s.isPinned = true", ""))
	caughtBy(t, redisRounds, "TestBulkCommit_DetectsOtherProtocols",
		mutant.One("a summary covers all keys", redisRounds+"/wide.go", "kv.After(next.Key)", "next.Key"))
}

// TestRedisWriteLockMutants covers the rules of the write lock.
func TestRedisWriteLockMutants(t *testing.T) {
	// The lock stops all other Redis writes.
	caughtBy(t, redisRounds, "TestWideProgram_DelaysEveryOtherWrite",
		mutant.One("a commit respects the lock", redisRounds+"/commit.go", "t.If = append(t.If, NotLocked)", ""),
		mutant.One("a native write respects the lock", redisEngine+"/native.go", "append(t.If, rounds.NotLocked)", "append(t.If, kv.Absent(`unused`))"),
		mutant.One("a flush respects the lock", redisEngine+"/keyspace.go", "If: []kv.Cond{rounds.NotLocked}, ", ""))
	caughtBy(t, redisRounds, "TestWriteLock_IsRenewedUntilCommit",
		mutant.One("the holder renews the lock", redisRounds+"/lock.go", "l.renew(ctx)", "_ = ctx"))
	caughtBy(t, redisRounds, "TestWriteLock_OverridesIntents",
		mutant.One("the holder ignores intents", redisRounds+"/commit.go", "if r.lock == nil {", "if true {"))

	// A holder that stalls loses only its own work.
	caughtBy(t, redisRounds, "TestWriteLock_BelongsToSuccessor",
		mutant.One("the lock has one holder", redisRounds+"/lock.go", "If: []kv.Cond{NotLocked}, ", ""),
		mutant.One("the revision fences the commit", redisRounds+"/commit.go", "r.lock.isHeld()", "kv.Exists(r.lock.isHeld().Key)"),
		mutant.One("only the holder renews", redisRounds+"/lock.go",
			"If: []kv.Cond{l.isHeld()}, Then: []kv.Op{extend", "Then: []kv.Op{extend"),
		mutant.One("only the holder releases", redisRounds+"/lock.go",
			"If: []kv.Cond{l.isHeld()}, Then: []kv.Op{release", "Then: []kv.Op{release"))
	caughtBy(t, redisRounds, "TestWideProgram_RunsAgainAfterInterference",
		mutant.One("prefixes are validated against other protocols", redisRounds+"/prefix_index.go",
			"t.If = append(t.If, r.snapshot.isUnwritten(leaf.prefix, kv.PrefixEnd(leaf.prefix)))", ""),
		mutant.One("a failed run releases the lock", redisRounds+"/lock.go", "if l.isReleased {", "if true {"))

	// Other writers wait for a limited time.
	caughtBy(t, redisRounds, "TestWriteLock_IsRenewedUntilCommit",
		mutant.One("the commit releases the lock", redisRounds+"/commit.go", "t.Then = append(t.Then, releaseLockOp())", ""))
	caughtBy(t, redisRounds, "TestWriteLock_ExpiresIfHolderIsUnreachable",
		mutant.One("the lock expires", redisRounds+"/lock.go", "\"\", lockTTL.Milliseconds()", "\"\", time.Hour.Milliseconds()"))
	caughtBy(t, redisRounds, "TestWriteLock_YieldsBetweenPrograms",
		mutant.One("a proxy yields between two locks", redisRounds+"/lock.go",
			"r.runner.deferLock(lockYieldTime + min(r.roundTime, lockTTL))", ""))
	caughtBy(t, redisRounds, "TestWideProgram_NamesItsLimitAndDelaysNext",
		mutant.One("the lock has a time limit", redisRounds+"/lock.go", "Add(maxLockTime)", "Add(time.Hour)"),
		mutant.One("a run ends with its lock", redisRounds+"/lock.go", "defer l.hasEnded.Store(true)", ""),
		mutant.One("a failure delays the next lock", redisRounds+"/lock.go", "r.deferLock(lockPenalty)", ""))
	caughtBy(t, redisRetry, "TestWideRun_",
		mutant.One("runs under the lock are limited", redisRetry+"/rules.go", "f.lockAttempts >= maxLockAttempts", "false"))

	// A program that needs the lock gets it.
	caughtBy(t, redisRounds, "TestWriteLock_PenaltyFailsNoOtherProgram",
		mutant.One("too many contended keys take the lock", redisRounds+"/round.go", "b.hasMaxIntents()", "false"),
		mutant.One("a program outlasts the penalty of another", redisRetry+"/rules.go",
			"f.isSetback() && f.WantsLock(f.Width)", "false"))
	caughtBy(t, redisRounds, "TestWideProgram_EmptiesFullMapWithoutQueue",
		mutant.One("a full map can be locked", "pkg/store/quota.go", "keys := []string{redisformat.LockKey}", "var keys []string"))
}

func TestRedisTrialMutants(t *testing.T) {
	const file = redisRounds + "/trial.go"
	caughtBy(t, redisRounds, "TestTrial_",
		mutant.One("a trial is undone", file, "r.Undo.RollBack(first)", "_ = first"),
		mutant.One("a trial's reply does not count", file, "if !x.IsTrial {\n\t\treturn x", "if true {\n\t\treturn x"),
		mutant.One("placeholders are removed", file, "delete(r.Items, read.key)", "_ = read"))
}

func TestRedisLargeMemberMutants(t *testing.T) {
	const (
		pkg  = "./pkg/redis/collection"
		file = pkg + "/sorted_set.go"
	)
	caughtBy(t, pkg, "TestLargeMember_",
		mutant.One("a name at the limit is not large", file, "len(name) > MaxElement", "len(name) >= MaxElement"),
		mutant.One("a large member needs version 3", pkg+"/format.go", "mayOverflow && c.kind == TypeSortedSet", "false"),
		mutant.One("later writes keep version 3", pkg+"/format.go", ">= redisformat.OverflowVersion", "== redisformat.OverflowVersion"),
		mutant.One("a large member is indexed by its whole name", file, `if e.value == "" {`, "if true {"),
		mutant.One("a bound is ordered like its member", file, "name = sortName(name)", "_ = name"),
		mutant.One("stored members never share a key", file, "e.key == entries[i-1].key", "false"),
		mutant.One("a large member ends a scan's step", file, "isFull || isLargeName(m.Name)", "false"))
	caughtBy(t, redisRounds, "TestLargeMembers_DifferFromCraftedTwin",
		mutant.One("members never share a key", file, "p.leaf[p.index].key == key", "false"))
	caughtBy(t, redisRounds, "TestLargeMember_SweepsFullMap",
		mutant.One("a large member is a large write", "pkg/redis/commands/sorted_sets.go", "c.CheckElement(m.Name)", ""))
}

func TestRedisReserveMutants(t *testing.T) {
	const file = redisRounds + "/full_map.go"
	caughtBy(t, redisRounds, "TestReserve_",
		mutant.One("a push claims nothing", file, "share = kv.NoReserve", "share = kv.HalfReserve"),
		mutant.One("bookkeeping uses the whole reserve", file, "case !isBookkeeping(a):", "default:"),
		mutant.One("a similar name is not bookkeeping", file, "strings.HasSuffix(name, celeryJobs) ||", "strings.Contains(name, celeryJobs) ||"),
		mutant.One("commits claim the reserve", redisRounds+"/commit.go", ", Reserve: r.reserveClaim()", ""),
		mutant.One("a program that runs alone claims it", redisRetry+"/rules.go", "f.ReserveUnclaimed", "false"))
}

func TestRedisSharedRejectionMutants(t *testing.T) {
	const file = redisRounds + "/shared_rejection.go"
	caughtBy(t, redisRounds, "TestSharedRejection_",
		mutant.One("a smaller write is tried", file, "d.createdBytes < r.rejected.createdBytes", "d.createdBytes == 0"),
		mutant.One("a write with a larger share is tried", file, " || d.reserveShare > r.rejected.reserveShare", ""),
		mutant.One("a wide program ends the rejection", file, "p.isWide()", "false"),
		mutant.One("an overwrite is tried", file, "a.Before().Exists || ", ""),
		mutant.One("another write ends the rejection", file, "r.err = nil", "return nil"))
}

func TestRedisContentionMutants(t *testing.T) {
	caughtBy(t, redisRounds, "TestContention_",
		mutant.One("the first conflict places an intent", redisRounds+"/commit.go", "b.guessContended(r.Items)", ""),
		mutant.One("no pause follows a conflict", redisRounds+"/committer.go", ", c.hasCommitted:", ":"),
		mutant.One("a starving program runs alone", redisRetry+"/rules.go", "f.conflicts >= isolatingConflicts && !f.plan.Alone", "false"),
		mutant.One("it becomes wide if it has many keys", redisRounds+"/commit.go", "UsesManyKeys: b.usedManyKeys(),", ""),
		mutant.One("a full map's script takes the lock", redisRetry+"/retry.go", "s.intentsRejected && s.conflicts >= starvedConflicts", "false"),
		mutant.One("it does not wait for a rejected lock", redisRounds+"/lock.go", "(err):\n\t\tr.countLockAttempt()", "(err):"),
		mutant.One("only that program fails", redisRetry+"/rules.go", "FailProgram, cause: Contended", "ReturnBatch, cause: Contended"))
}

func TestRedisBlindWriteMutants(t *testing.T) {
	caughtBy(t, redisRounds, "TestBlindWrite_",
		mutant.One("only a first use is blind", redisExecutor+"/item.go", " && i.uses == 1", ""),
		mutant.One("a blind write keeps no deadline", redisExecutor+"/writes.go", " && !i.isBlind", ""),
		mutant.One("a blind key is created before it is deleted", redisExecutor+"/writes.go", "i.isBlind || ", ""),
		mutant.One("GET and KEEPTTL are not blind", "pkg/redis/commands/strings.go", "!r.returnsOld && !r.keepTTL", "true"))
}

func TestRedisLargeMessageMutants(t *testing.T) {
	const file = redisEngine + "/feed.go"
	caughtBy(t, redisEngine, "TestLargeMessage_",
		mutant.One("a failed read repeats the event", file, "values := make(", "f.request = next; values := make("),
		mutant.One("deleted pages are read from the history", file, ", At: at}", "}"),
		mutant.One("the pages are in a database's folder", "pkg/redis/collection/layout.go", "redisformat.DatabaseFolder(0))", `"")`))
}

func TestRedisFullMapMutants(t *testing.T) {
	caughtBy(t, "./pkg/store", "TestFullMap_Accepts",
		mutant.One("a cache's declaration is exempt", "pkg/store/quota.go", "keys = append(keys, redisformat.CacheKey(database))", ""),
		mutant.One("a long value is not exempt", "pkg/store/quota.go", " && len(p.unpack().Value) <= maxValue", ""),
		mutant.One("an exempt key frees nothing", "pkg/store/quota.go", "q.charge(m.limitedUse())", "before"))
	caughtBy(t, "./appnode/internal/replica", "TestMemoryFull_FollowsRejections",
		mutant.One("freed memory is no recovery", "appnode/internal/replica/memory_rejections.go",
			".bytes; limit == 0 || limit > r.report.Limit", ".free; limit > r.report.Limit/2"))
}

func TestRedisLimitMutants(t *testing.T) {
	caughtBy(t, "./pkg/redis/commands", "TestScan_",
		mutant.One("an unknown cursor starts over", "pkg/redis/commands/cursors.go", "not found\")\n\treturn \"\"", `not found"); return "~"`))
	caughtBy(t, redisRounds, "TestLargeElement_IsRejectedIfUnreadable",
		mutant.One("an unreadable entry is rejected", redisExecutor+"/large.go", "readMargin; size > limit", "readMargin; false"))
}

func TestRedisDebuggingMutants(t *testing.T) {
	caughtBy(t, redisServer, "TestDebugging_",
		mutant.One("MONITOR shows no password", redisServer+"/command_feed.go", "args = redactArguments(name, args)", ""),
		mutant.One("nor does SLOWLOG", redisServer+"/slow_log.go", "redactArguments(c.name, args)", "args"))
	caughtBy(t, redisServer, "TestIdleClient_",
		mutant.One("a client with state is not displaced", redisServer+"/idle_clients.go", "&& !hasState", "&& (hasState || true)"))
}

func TestRedisNotificationMutants(t *testing.T) {
	caughtBy(t, "./pkg/store", "TestSummaryWatch_",
		mutant.One("other watches get no causes", "./pkg/store/watch.go", "if w.Summary {", "if true {"),
		mutant.One("a snapshot keeps them", "./pkg/store/snapshot.go", "packDeletion(e.Mod, e.Cause)", "packDeletion(e.Mod, 0)"))
}
