package rpc

import (
	"context"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
)

// resultFactor bounds the memory of the results of a transaction's operations, without their entries, as a multiple of
// [kv.Txn.Size].
const resultFactor = 3

// chargeAhead is how many bytes an answer charges beyond what it needs. So a small one asks the ledger only once.
const chargeAhead = 512

// response is the answer to a call, at the client. Its text and its decoded form are charged to the caller of the call's
// context before they are allocated. The protocol through which the request came has charged the request itself.
//
// If every answer needed room, there could be a deadlock. The requests that have waited for a failover can fill an
// account, and each gives its room back only when it has its answer. So an answer that is about as small as its request
// may overdraw the account. It takes the place of the encoded copy of the request, which was sent by then. Any other
// answer needs room. A long one waits for that before it is fetched. A short one is dropped, because the reader must
// not wait, and the call is sent again.
type response struct {
	text    string
	charge  quota.Charge
	used    int64      // of the bytes that charge holds
	assured int64      // the bytes of text that may overdraw the account
	decoder kv.Decoder // is here to save an allocation
}

// newResponse returns an empty answer for a call.
func newResponse(ctx context.Context, ledger *quota.Ledger, spec *callSpec) *response {
	a := &response{charge: ledger.Charge(ctx), assured: smallResponse}
	a.charge = a.charge.Account().Ahead().Charge()
	if spec.method != methodWatch { // The request of a watch is not charged while it lasts.
		a.assured += int64(spec.size)
	}
	return a
}

// admitShort charges the text of a short answer.
func (a *response) admitShort(size int) error { return a.add(int64(size), a.assured) }

// admitLong charges the text of a long answer, and waits for room if necessary.
func (a *response) admitLong(ctx context.Context, size int) error {
	if int64(size) <= a.assured {
		return a.admitShort(size)
	}
	a.used = int64(size)
	return a.charge.Add(ctx, quota.Bytes, int64(size))
}

// Allocate implements [kv.Meter]. It does not wait, because the answers that have their texts would wait for each other.
func (a *response) Allocate(bytes int64) error {
	return a.add(bytes, resultFactor*a.assured)
}

// add charges more bytes. It cannot fail while the answer has at most assured bytes in all, because it then overdraws
// the account.
func (a *response) add(bytes, assured int64) error {
	switch lack := a.used + bytes - a.charge.Held(quota.Bytes); {
	case lack <= 0:
	case a.used+bytes <= assured:
		a.charge.Overdraw(quota.Bytes, lack+chargeAhead)
	default:
		if err := a.charge.TryAdd(quota.Bytes, lack+chargeAhead); err != nil {
			return err
		}
	}
	a.used += bytes
	return nil
}

// release releases the charge. It may be called more than once, and on nil.
func (a *response) release() {
	if a != nil {
		a.charge.Release()
		a.text = ""
	}
}
