package rounds

import (
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// A round executes no further programs once they have written or returned this many bytes, or used this much time. The
// time is far below [intentTTL], so that a round can commit before its intents expire.
const (
	maxRoundWrites  = 1 << 20
	maxRoundReplies = kv.MaxRead
	maxRoundTime    = 25 * time.Millisecond
)

// roundUsage counts what a round's programs have used of these limits.
type roundUsage struct {
	started      time.Time // when the programs began to run
	writtenBytes int
	replyBytes   int

	// draftBytes is the longest string that the programs edit in place, which is exempt from maxRoundWrites. The first
	// SETBIT in a bitmap of 1 MiB would otherwise fill the round, although the next ones add nothing to the commit.
	draftBytes int
}

func (u *roundUsage) isAtLimit() bool {
	hasMaxWrites := u.writtenBytes-u.draftBytes >= maxRoundWrites
	return hasMaxWrites || u.replyBytes >= maxRoundReplies || time.Since(u.started) >= maxRoundTime
}

// charge counts an execution that has succeeded with these accesses.
func (u *roundUsage) charge(x *execution, accesses []executor.Access) {
	u.replyBytes += resp.ReplyBytes(x.program.Reply)
	u.writtenBytes += int(max(0, x.Written))
	for _, access := range accesses {
		u.writtenBytes += access.Overhead()
		u.draftBytes = max(u.draftBytes, min(access.Item.DraftBytes(), resp.LargeBytes))
	}
}
