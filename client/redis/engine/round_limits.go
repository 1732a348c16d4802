package engine

import (
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// A round executes no further programs once they have written or returned this many bytes, or used this much time. The
// time is far below [reservationTTL], so that a round can commit within a reservation.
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
}

func (u *roundUsage) isAtLimit() bool {
	return u.writtenBytes >= maxRoundWrites || u.replyBytes >= maxRoundReplies || time.Since(u.started) >= maxRoundTime
}

// charge counts an execution that has succeeded with these accesses.
func (u *roundUsage) charge(x *execution, accesses []executor.Access) {
	u.replyBytes += resp.ReplyBytes(x.program.Reply)
	u.writtenBytes += int(max(0, x.Written))
	for _, access := range accesses {
		u.writtenBytes += overhead(access)
	}
}

// overhead estimates the bytes that a write adds to the commit or the undo log, beyond what [executor.Usage.Written] counts.
func overhead(a executor.Access) int {
	if !a.IsWrite() {
		return 0
	}

	bytes := kv.EntryCost + len(a.Item.Key) + len(a.Before().NewText())
	if c := a.Item.Collection(); c != nil && a.Before().Writes() == 0 {
		bytes += int(min(c.Bytes(), int64(collection.DefaultGeometry.InlineBytes)))
	}
	return bytes
}
