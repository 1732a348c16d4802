package store

import (
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// locks returns the leases with which a transaction has written keys under a condition. A lock can hang
// on them: others wait for the end of such a key. done is t as it was executed.
func (s *state) locks(t, done *kv.Txn) (ids []kv.LeaseID) {
	if s.leases.ttl == nil || !t.Conditional() {
		return nil
	}
	each(done, func(op *kv.Op) bool {
		if op.Kind == kv.OpPut && op.Lease != 0 {
			ids = append(ids, op.Lease)
		}
		return true
	})
	return ids
}

// checkLeases refuses a resolved transaction after which the map would have more than MaxLeases.
func (m *Map) checkLeases(t *kv.Txn) error {
	more := 0
	if alone(t) == kv.OpGrant {
		more = 1
	}
	each(t, func(op *kv.Op) bool {
		if op.TTL != 0 {
			more++
		}
		return true
	})
	if more == 0 || m.leases.len()+more <= MaxLeases {
		return nil
	}
	// Leases for one key may end, unless another key takes them: so try it on a copy.
	after := Map{state: m.share()}
	trial := runner{state: &after.state, next: after.revision + 1}
	trial.txn(t)
	after.commit(&trial)
	if more = after.leases.len() - m.leases.len(); more <= 0 || after.leases.len() <= MaxLeases {
		return nil
	}
	return problem.Errorf(problem.OutOfMemory, "the map has %d leases and keys that end, and the request would add %d: at most %d are possible, so end some", m.leases.len(), more, MaxLeases)
}

// alone returns the kind of the only operation of a resolved transaction, or 0. Operations on leases and
// the history are always alone.
func alone(t *kv.Txn) kv.OpKind {
	if ops, _ := taken(t); len(ops) == 1 {
		return ops[0].Kind
	}
	return 0
}
