package engine

import (
	"time"

	"understudy.example/client/redis/resp"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/collection"
)

// A group executes no further programs once they have written or returned this many bytes, or used this much time. The
// time is far below [reservationTTL], so that a group can commit within a reservation.
const (
	maxGroupWrites  = 1 << 20
	maxGroupReplies = kv.MaxRead
	maxGroupTime    = 25 * time.Millisecond
)

// budget counts what a group's programs have used of these limits.
type budget struct {
	started      time.Time // when the programs began to run
	writtenBytes int
	replyBytes   int
}

func (b *budget) isSpent() bool {
	return b.writtenBytes >= maxGroupWrites || b.replyBytes >= maxGroupReplies || time.Since(b.started) >= maxGroupTime
}

// charge counts an execution that has succeeded with these accesses.
func (b *budget) charge(x *execution, accesses []itemAccess) {
	b.replyBytes += resp.ReplyBytes(x.program.Reply)
	b.writtenBytes += int(max(0, x.written))
	for _, access := range accesses {
		b.writtenBytes += access.overhead()
	}
}

// overhead estimates the bytes that a write adds to the commit or the undo log, beyond what [execution.written] counts.
func (a itemAccess) overhead() int {
	if a.item.writes == a.before.writes {
		return 0
	}

	bytes := kv.EntryCost + len(a.item.Key) + len(a.before.newValue.Text)
	if c := a.item.Collection(); c != nil && a.before.writes == 0 {
		bytes += int(min(c.Bytes(), int64(collection.DefaultGeometry.InlineBytes)))
	}
	return bytes
}
