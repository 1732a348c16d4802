package rpc

import (
	"context"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
)

// resultFactor bounds the memory for a transaction's operation results, excluding their entries, as a multiple of
// [kv.Txn.Size].
const resultFactor = 3

// chargeSlack is the number of extra bytes charged each time, so that a small response accesses the ledger only once.
const chargeSlack = 512

// response is the client-side state of a call's response. Its encoded and decoded forms are charged to the caller in
// the call's context before they are allocated. The request itself was charged by the protocol that received it.
//
// Requiring free quota for every response could deadlock, because requests buffered during a failover can exhaust an
// account, and each releases its charge only after receiving its response. A response about as small as its request may
// therefore overdraw the account: it replaces the encoded copy of the request, which has been sent by then. Any other
// response requires free quota. A long response waits for quota before it is fetched. A short one is dropped, because
// the reader must not block, and the call is retried.
type response struct {
	text           string
	charge         quota.Charge
	used           int64      // portion of the charged bytes in use
	overdraftLimit int64      // bytes of text that may overdraw the account
	decoder        kv.Decoder // stored inline to save an allocation
}

// newResponse returns an empty response for a call.
func newResponse(ctx context.Context, ledger *quota.Ledger, spec *callSpec) *response {
	r := &response{charge: ledger.Charge(ctx), overdraftLimit: smallResponse}
	r.charge = r.charge.Account().WithPriority().Charge()
	if spec.method != methodWatch { // A watch's request is not charged for the duration of the watch.
		r.overdraftLimit += int64(spec.size)
	}
	return r
}

// admitShort charges the text of a short response.
func (r *response) admitShort(size int) error { return r.add(int64(size), r.overdraftLimit) }

// admitLong charges the text of a long response, waiting for quota if necessary.
func (r *response) admitLong(ctx context.Context, size int) error {
	if int64(size) <= r.overdraftLimit {
		return r.admitShort(size)
	}
	r.used = int64(size)
	return r.charge.Add(ctx, quota.Bytes, int64(size))
}

// Allocate implements [kv.Meter]. It does not block, because responses whose text is already charged could deadlock
// waiting for each other.
func (r *response) Allocate(bytes int64) error {
	return r.add(bytes, resultFactor*r.overdraftLimit)
}

// add charges additional bytes. As long as the response totals at most overdraftLimit bytes, it overdraws the account and
// cannot fail.
func (r *response) add(bytes, overdraftLimit int64) error {
	switch shortfall := r.used + bytes - r.charge.Amount(quota.Bytes); {
	case shortfall <= 0:
	case r.used+bytes <= overdraftLimit:
		r.charge.Overdraw(quota.Bytes, shortfall+chargeSlack)
	default:
		if err := r.charge.TryAdd(quota.Bytes, shortfall+chargeSlack); err != nil {
			return err
		}
	}
	r.used += bytes
	return nil
}

// release releases the charge. It is idempotent and may be called on a nil response.
func (r *response) release() {
	if r != nil {
		r.charge.Release()
		r.text = ""
	}
}
