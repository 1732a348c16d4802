package engine

import (
	"time"

	"understudy.example/pkg/kv"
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
		u.writtenBytes += access.Overhead()
	}
}
