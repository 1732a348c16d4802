package commands

import (
	"cmp"
	"iter"
	"math"
	"slices"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

const replyLastIDInGroup = resp.ErrorReply("ERR The $ ID is meaningless in the context of XREADGROUP: " +
	"you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. " +
	"The $ ID would just return an empty result set.")

// XREADGROUP GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key [key ...] id|> [id|> ...]
func xreadgroup(c *executor.Call) resp.Reply {
	o := parseReadOptions(c, true)
	executor.Check(o.hasGroup, "ERR Missing GROUP option for XREADGROUP")

	reads := make([]groupRead, len(c.Items))
	for i, position := range c.Args[len(c.Args)-len(c.Items):] {
		reads[i] = newGroupRead(c, i, openGroup(c, i, o.group, noGroupToRead), o.consumer, position)
	}
	if len(reads) > 1 {
		shareQuota(wholeQuota(c), slices.DeleteFunc(slices.Clone(reads), func(r groupRead) bool { return r.isHistory }))
	}

	var found resp.NestedMapReply
	space := spaceForEntries(c)
	hasDelivered := false
	for i, r := range reads {
		if hasDelivered && !r.isHistory {
			r.maxFirstBytes = space
		}
		replies := r.deliver(o)
		space -= r.bytes
		hasDelivered = hasDelivered || len(replies) > 0

		if len(replies) > 0 || r.isHistory {
			found = append(found, c.Name(i), replies)
		}
	}

	if len(found) > 0 {
		return found
	}
	if o.blocks {
		c.BlockInGroup(o.group, o.timeout)
	}
	return resp.NullArray{}
}

// spaceForEntries returns the bytes of entries beyond which the reply to XREADGROUP would fail its program.
func spaceForEntries(c *executor.Call) int {
	used, limit := c.ReplyBytes()
	for i := range c.Items {
		used += 3*resp.ElementBytes + len(c.Name(i)) // A stream's reply has its name and two arrays.
	}
	return limit - used - resp.ElementBytes
}

// groupRead is the part of an XREADGROUP that concerns one stream.
type groupRead struct {
	*deliveryBatch
	isHistory bool                // it repeats the consumer's pending entries, instead of delivering new ones
	after     collection.StreamID // where the history begins
}

func newGroupRead(c *executor.Call, keyIndex int, g collection.Group, consumer, position string) groupRead {
	executor.Check(position != "$", replyLastIDInGroup)

	r := groupRead{deliveryBatch: newDeliveryBatch(c, keyIndex, g, consumer), isHistory: position != ">"}
	if r.isHistory {
		r.after = streamIDArg(position, 0)
		r.takesAll = true // A short page tells a worker that its recovery is complete.
	}
	return r
}

// shareQuota divides whole among the streams that have something to deliver. It first reserves the next entry of each,
// because a backlog of small entries could otherwise displace another stream's large one in every read.
func shareQuota(whole quota, reads []groupRead) {
	active := 0
	for _, r := range reads {
		r.quota.bytes = 0
		for id := range r.ids(limitSpan(r.available(), 0, 1)) {
			r.quota.bytes, _ = r.group.Stream.SizeOf(id)
			whole.bytes -= r.quota.bytes
			active++
		}
	}

	active = max(active, 1)
	for _, r := range reads {
		r.quota.entries = max(whole.entries/active, 1)
		r.quota.bytes += max(whole.bytes/active, 0)
	}
}

// available returns the ranks that the read could deliver: in the consumer's pending list, or else in the stream.
func (r groupRead) available() collection.Span {
	if !r.isHistory {
		return r.group.Unread()
	}

	owned := r.group.PendingOf(r.consumer)
	return collection.Span{From: owned.CountBelow(r.after, true), To: owned.Len()}
}

// ids iterates over a part of [groupRead.available], during which the group may be modified.
func (r groupRead) ids(span collection.Span) iter.Seq[collection.StreamID] {
	if !r.isHistory {
		return r.group.Stream.IDs(span)
	}

	return func(yield func(collection.StreamID) bool) {
		for _, id := range r.group.EachEntry(r.group.PendingOf(r.consumer).IDs(span)) {
			if !yield(id) {
				return
			}
		}
	}
}

// deliver delivers as many of the available entries as it may, and returns their replies.
func (r groupRead) deliver(o readOptions) []resp.Reply {
	count := cmp.Or(o.count, math.MaxInt64)
	if !r.takesAll {
		count = min(count, int64(r.quota.entries))
	}

	var last collection.StreamID
	for id := range r.ids(limitSpan(r.available(), 0, count)) {
		if !r.tryAdd(id) {
			break
		}
		last = id

		switch {
		case r.isHistory && r.group.Stream.Has(id):
			d, _ := r.group.Delivery(id)
			r.group.Deliver(r.redelivery(d))
		case !r.isHistory && !o.noAck:
			r.group.Deliver(collection.Delivery{ID: id, Consumer: r.consumer, Time: r.now(), Count: 1})
		}
	}

	if !r.isHistory && len(r.replies) > 0 {
		r.group.SetLastID(last)
	}
	return r.finish()
}
