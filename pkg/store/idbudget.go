package store

import (
	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// This file has the budget of the stored answers: one for each map, in bytes, for sessions and clients' own keys alike.
//
// An answer must not be dropped early, so the only way to stay within the budget is to refuse new ids. Only the primary
// does that, before it evaluates a transaction. Other replicas store every answer that a record has, and a repeated id
// always gets its answer. So the budget may differ between nodes, and has no effect on the replicated state.
//
// A client may hold three fifths of what the others leave. So there is always room for another one.
//
// The record of a key names its client. That of a session does not, and version 0.1.0 could not read it otherwise. So
// only the primary that has evaluated such a write knows its client. At any later primary, the answer counts for the
// unknown client 0. The clients then have new shares, but only of what is left.

// DefaultAnswerBytes is the budget for the stored answers of a map, unless [Map.LimitAnswerBytes] sets another.
const DefaultAnswerBytes = 256 << 20

// What the stored answers count towards the budget, in bytes.
const (
	// MinAnswerCost is about the memory of an answer without results, with its key and its place in the table.
	MinAnswerCost = 256
	// outcomeFactor is how many times its encoded size a larger answer counts. In memory it takes up to 2.4 times as
	// much. With the default budget, one client then cannot fill [MaxTotalAnswerBytes], and have others' answers cut.
	outcomeFactor = DefaultAnswerBytes / MaxTotalAnswerBytes
	// sessionCost is the memory of a session without answers.
	sessionCost = 1024
)

// cost returns what an answer counts towards the budget.
func (a *answer) cost() int64 { return max(MinAnswerCost, outcomeFactor*a.size()) }

// answerCosts adds up what the stored answers count towards the budget.
type answerCosts struct {
	total    int64
	byClient *btree.Map[uint32, int64] // by [kv.ID.Client]; has no entry for a client without answers
}

func (c *answerCosts) of(client uint32) int64 {
	n, _ := c.byClient.Get(client)
	return n
}

// add counts n more bytes for a client, or fewer if n is negative.
func (c *answerCosts) add(client uint32, n int64) {
	c.total += n
	if own := c.of(client) + n; own != 0 {
		c.byClient.Set(client, own)
	} else {
		c.byClient.Delete(client)
	}
}

// LimitAnswerBytes sets the budget for the stored answers. The last answer that is accepted may exceed it, by 4 MiB at
// most. So it should be at least 16 MiB. A map that is above it refuses all new ids until answers have expired.
func (m *Map) LimitAnswerBytes(n int64) { m.ids.limits.bytes = n }

// AnswerBytes returns what the stored answers count towards their budget.
func (s *state) AnswerBytes() int64 { return s.ids.costs.total }

// checkCapacity refuses a new id of a client if there is no room for its answer. Only the primary calls it.
func (t *idTable) checkCapacity(id kv.ID, client uint32, meter *Meter) error {
	s := t.session(id.Session)
	if s != nil && s.count >= t.limits.answers && s.countFrom(id.Lowest) >= t.limits.answers {
		return problem.RetryLater(problem.Overloaded,
			"the table of request ids is full: %d answers of the session are kept, from request %d on",
			t.limits.answers, max(s.lowest, id.Lowest))
	}
	own := t.costs.of(client)
	room := t.limits.bytes - (t.costs.total - own)
	if own >= room*3/5 && s != nil {
		// Only a record can drop the answers that this id confirms, so they must not keep it from getting one.
		for a := range s.answers {
			if a.serial >= id.Lowest {
				break
			}
			meter.Pace(a.cost() / MinAnswerCost)
			if a.client == client {
				own -= a.cost()
			} else {
				room += a.cost()
			}
		}
		// The sender can confirm no later answer before it has this one, so it gets some more room.
		if id.Serial == id.Lowest && s.count > 0 && id.Serial < s.newest() && own < room*4/5 {
			return nil
		}
	}
	if own < room*3/5 {
		return nil
	}
	return problem.RetryLater(problem.Overloaded,
		"the table of request ids is full: the answers to this client's writes of the last %s take %d bytes, "+
			"and it can have %d now: send fewer idempotency keys, or writes that return less",
		AnswerRetention, own, max(0, room*3/5))
}

// hasExpired reports whether further records at the map time now would drop any answer.
func (t *idTable) hasExpired(now int64, meter *Meter) (found bool) {
	if k := t.keys.oldest(); k != nil && expired(k.time, now) {
		return true
	}
	if t.sessions != nil {
		t.sessions.Scan(func(_ string, s *session) bool {
			found = expired(s.lastUsed, now)
			return meter.Pace(1) && !found
		})
	}
	return found
}

// refuseID returns the result for an id that checkCapacity has refused.
//
// Answers expire only when a record is applied. If all writes were refused, none ever would. To accept the id instead
// would let its client take the places of all others. So as long as any answer has expired, the transaction gets an
// empty record without its id, and is to be evaluated again.
func (m *Map) refuseID(refusal error, next NextRecord, meter *Meter, buf []byte) (Evaluation, []byte, error) {
	meter.commit()
	v := Evaluation{Err: refusal, Revision: m.revision}
	if !m.ids.hasExpired(max(m.time, next.Time), meter) {
		return v, buf, nil
	}
	record := &txnRecord{time: next.Time, txn: &kv.Txn{}}
	v.Recorded, v.Again, v.Steps = true, true, dropsPerRecord*changeSteps
	meter.Pace(v.Steps)
	_, _, err := m.apply(next.Position, record, meter)
	return v, appendTxnRecord(buf, record), err
}
