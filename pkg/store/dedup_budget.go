package store

import (
	"cmp"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// This file bounds the memory of the stored answers in an [dedupCache]. There is one budget, in bytes, for the answers of
// sessions and for those of clients' own idempotency keys.
//
// An answer must not be dropped early, so the only way to stay within the budget is to refuse new ids. Only the primary
// does that, before it evaluates a transaction. Other replicas store every answer that a record has, and a repeated id
// always gets its answer. So the budget may differ between nodes, and has no effect on the replicated state.
//
// A client may hold three fifths of what the others leave. So there is room for another one. Two more rules keep
// ordinary writes going, whose ids are of sessions and confirm earlier answers:
//   - They have a reserve beyond the budget. It is needed because many clients with keys can use up nearly all of the
//     budget, and because the budget falls when a node with less memory joins. Only users and root have such a reserve,
//     and not addresses, so their number is bounded.
//   - Large answers of sessions have a share of their own. The last answers of a session are never confirmed, and a
//     few large ones would otherwise have all writes of their client refused for ten minutes.
//
// The record of a key names its client. That of a session does not, because older nodes could not read a record that
// did. So only the primary that has evaluated such a write knows its client. At any later primary, the answer counts
// for the unknown client 0. The clients then have new shares, but only of what is left.

const (
	// DefaultDedupBytes is the budget for the stored answers of a map, unless [Map.LimitDedupCache] sets another.
	DefaultDedupBytes = 256 << 20
	// MinDedupBytes is the least budget that suits all transactions. The largest answer counts a quarter of it.
	MinDedupBytes = 4 * outcomeFactor * maxResponseBytes
	// reserveDivisor sets the reserve: a session may count on one part in so many of the budget, whatever others hold.
	reserveDivisor = 16
	// largeResponseBytes is the size of the entries from which an answer is large.
	largeResponseBytes = 4 << 10
)

// What the stored answers count towards the budget, in bytes.
const (
	// MinDedupEntryCost is about the memory of an answer without results, with its key and its place in the table.
	MinDedupEntryCost = 256
	// outcomeFactor is how many times its encoded size a larger answer counts. In memory it takes up to 2.4 times as
	// much. With the default budget, one client then cannot fill [MaxTotalDedupBytes], and have others' answers cut.
	outcomeFactor = DefaultDedupBytes / MaxTotalDedupBytes
	// sessionCost is the memory of a session without answers.
	sessionCost = 1024
)

// cost returns what an answer counts towards the budget.
func (e *dedupEntry) cost() int64 { return max(MinDedupEntryCost, outcomeFactor*e.size()) }

// dedupCosts adds up what the stored answers count towards the budget.
type dedupCosts struct {
	total    int64
	byClient *btree.Map[uint32, int64] // by [kv.ID.Client]; has no entry for a client without answers
}

func (c *dedupCosts) of(client uint32) int64 {
	n, _ := c.byClient.Get(client)
	return n
}

// add counts n more bytes for a client, or fewer if n is negative.
func (c *dedupCosts) add(client uint32, n int64) {
	c.total += n
	if own := c.of(client) + n; own != 0 {
		c.byClient.Set(client, own)
	} else {
		c.byClient.Delete(client)
	}
}

// DedupBudget is the budget for stored answers, in bytes. Several maps may share it.
type DedupBudget struct {
	Bytes     int64
	OtherMaps int64 // what the answers of the other maps count
	// OtherMapsOf returns the part of that which is one client's. It may be nil if Elsewhere is 0.
	OtherMapsOf func(client uint32) int64
}

// Remaining returns what the other maps leave of the budget. It may be negative.
func (b DedupBudget) Remaining() int64 { return b.Bytes - b.OtherMaps }

// LimitDedupCache sets the budget for the stored answers. b.Bytes should be at least [MinDedupBytes]. If it is 0,
// [DefaultDedupBytes] applies.
func (m *Map) LimitDedupCache(b DedupBudget) { m.dedupBudget = b }

// DedupBytes returns what the stored answers count towards their budget.
func (s *state) DedupBytes() int64 { return s.dedup.costs.total }

// DedupBytesOf returns the part of [state.DedupBytes] that is one client's.
func (s *state) DedupBytesOf(client uint32) int64 { return s.dedup.costs.of(client) }

// checkCapacity refuses a new id of a client if there is no room for its answer. need is what the answer will count, or
// 0 if that is little or not known. Only the primary calls it.
//
// The client's room is the budget without the answers of all other clients, in this map and in others. The id is
// accepted if the client's own answers and need stay below three fifths of that room. There are three exceptions for
// the id of a session:
//   - If it confirms earlier answers, the room is at least the reserve.
//   - The answers that it confirms do not count, because its record will drop them.
//   - If it is the oldest open write of its session, and later ones are answered, the client may have seven eighths.
func (m *Map) checkCapacity(id kv.ID, client uint32, need int64, meter *Meter) error {
	t := &m.dedup
	s := t.session(id.Session)
	if s != nil && s.count >= t.limits.responses && s.countFrom(id.Lowest) >= t.limits.responses {
		return problem.RetryLater(problem.Overloaded,
			"deduplication cache is full: session has %d cached responses, starting at request %d",
			t.limits.responses, max(s.lowest, id.Lowest))
	}
	budget, all := cmp.Or(m.dedupBudget.Bytes, t.limits.bytes), t.costs.total+m.dedupBudget.OtherMaps
	if all+need < budget*3/5 {
		return nil // There is room even if all answers are this client's.
	}
	own := t.costs.of(client)
	if m.dedupBudget.OtherMaps > 0 {
		own += min(m.dedupBudget.OtherMaps, m.dedupBudget.OtherMapsOf(client))
	}
	available := budget - (all - own)
	if id.Lowest > 0 {
		available = max(available, budget/reserveDivisor)
	}
	if own+need >= available*3/5 && s != nil {
		// Only a record can drop the answers that this id confirms, so they must not keep it from getting one.
		for a := range s.responses {
			if a.serial >= id.Lowest {
				break
			}
			meter.Pace(a.cost() / MinDedupEntryCost)
			if a.client == client {
				own -= a.cost()
			} else {
				available += a.cost()
			}
		}
		// The sender can confirm no later answer before it has this one, so it gets some more room.
		if id.Serial == id.Lowest && s.count > 0 && id.Serial < s.latest() && own+need < available*7/8 {
			return nil
		}
	}
	if own+need < available*3/5 {
		return nil
	}
	return problem.RetryLater(problem.Overloaded,
		"deduplication cache is full: responses to this client's writes in the last %s use %d bytes, "+
			"limit %d; use fewer idempotency keys, or return less data from writes",
		DedupRetention, own+need, max(0, available*3/5))
}

// hasExpired reports whether further records at the map time now would drop any answer.
func (d *dedupCache) hasExpired(now int64, meter *Meter) (found bool) {
	if k := d.keys.oldest(); k != nil && expired(k.time, now) {
		return true
	}
	if d.sessions != nil {
		d.sessions.Scan(func(_ string, s *session) bool {
			found = expired(s.lastUsed, now)
			return meter.Pace(1) && !found
		})
	}
	return found
}

// ExpireDedupEntries applies an empty record if any answer has expired, and then sets [Evaluation.Retry]. The results are as
// for [Map.ExecuteMetered], which calls it before it refuses an id.
//
// Answers expire only when a record is applied. If all writes were refused, none ever would. Accepting the id instead
// would let its client take all the room that the expired answers free.
func (m *Map) ExpireDedupEntries(meter *Meter, next NextRecord, buf []byte) (Evaluation, []byte, error) {
	meter.commit()
	v := Evaluation{Revision: m.revision}
	if !m.dedup.hasExpired(max(m.time, next.Time), meter) {
		return v, buf, nil
	}
	record := &txnRecord{time: next.Time, txn: &kv.Txn{}}
	v.Recorded, v.Retry, v.Steps = true, true, expirationsPerRecord*changeSteps
	meter.Pace(v.Steps)
	_, _, err := m.apply(next.Position, record, meter)
	return v, appendTxnRecord(buf, record), err
}
