package commands

import (
	"math"

	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// A read of new entries or XAUTOCLAIM that exceeded the limits of a program or of a full map would fail again each time
// that its worker repeated it. It therefore delivers fewer entries instead.
const (
	maxDeliveredEntries = 10_000
	maxDeliveredBytes   = 8 << 20
	fullMapEntries      = 10

	// entryReplyOverhead is the most that an entry adds to a reply apart from its fields: two arrays and the longest ID.
	entryReplyOverhead = 3*resp.ElementBytes + 41
)

// quota limits what a command delivers from one stream. The stream's first entry may exceed it.
type quota struct{ entries, bytes int }

// wholeQuota returns the quota of a command with one stream. The commands of a transaction share the bytes.
func wholeQuota(c *executor.Call) quota {
	used, _ := c.ReplyBytes()
	q := quota{entries: maxDeliveredEntries, bytes: maxDeliveredBytes - used}
	if c.IsMapFull() {
		q.entries = fullMapEntries
	}
	return q
}

// deliveryBatch collects the entries that one command gives to a consumer from one stream.
type deliveryBatch struct {
	call     *executor.Call
	keyIndex int // of the stream, in call.Items
	group    collection.Group
	consumer string
	justIDs  bool
	takesAll bool // the quota does not apply

	quota         quota
	maxFirstBytes int // the limit on the first entry, to which the quota does not apply

	replies []resp.Reply
	bytes   int // of replies
}

// newDeliveryBatch returns an empty batch with the whole quota, and creates the consumer if necessary.
func newDeliveryBatch(c *executor.Call, keyIndex int, g collection.Group, consumer string) *deliveryBatch {
	addConsumer(c, keyIndex, g, consumer)
	return &deliveryBatch{
		call: c, keyIndex: keyIndex, group: g, consumer: consumer,
		quota: wholeQuota(c), maxFirstBytes: math.MaxInt,
	}
}

func (b *deliveryBatch) now() int64 { return b.call.Now().UnixMilli() }

// fits reports whether the batch can take another entry of that size.
func (b *deliveryBatch) fits(bytes int) bool {
	if len(b.replies) == 0 || b.takesAll {
		return bytes <= b.maxFirstBytes
	}
	return len(b.replies) < b.quota.entries && b.bytes+bytes <= b.quota.bytes && !b.call.ShouldStop()
}

// tryAdd adds an entry to the replies, and reports whether it fit. A mere ID always does. The caller records the delivery.
func (b *deliveryBatch) tryAdd(id collection.StreamID) bool {
	if b.justIDs {
		b.replies = append(b.replies, b.call.Hold(id.String()))
		return true
	}

	// The stored size is only a lower bound, but saves reading a large entry in vain.
	storedBytes, exists := b.group.Stream.SizeOf(id)
	if !b.fits(storedBytes) {
		return false
	}
	if !exists {
		b.replies = append(b.replies, []resp.Reply{id.String(), resp.NullArray{}})
		b.bytes += entryReplyOverhead
		return true
	}

	e := b.group.Stream.Get(id)
	bytes := entryReplyOverhead
	for _, text := range e.Fields {
		bytes += resp.ElementBytes + len(text)
	}
	if !b.fits(bytes) {
		return false
	}

	b.replies = append(b.replies, entryReply(b.call, e))
	b.bytes += bytes
	return true
}

// redelivery returns the delivery that replaces d.
func (b *deliveryBatch) redelivery(d collection.Delivery) collection.Delivery {
	d.Consumer = b.consumer
	d.Time = b.now()
	if !b.justIDs && d.Count < math.MaxInt64 {
		d.Count++
	}
	return d
}

// finish returns the replies. If there are none, the engine updates the consumer later, so that the poll writes nothing.
func (b *deliveryBatch) finish() []resp.Reply {
	if len(b.replies) > 0 {
		b.call.MarkPop()
		b.group.SetConsumer(collection.Consumer{Name: b.consumer, SeenAt: b.now(), ActiveAt: b.now()})
	} else {
		b.call.NotePoll(b.keyIndex, b.group, b.consumer)
	}
	return b.replies
}
