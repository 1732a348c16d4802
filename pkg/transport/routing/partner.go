package routing

import (
	"context"
	"sync/atomic"
	"time"

	"understudy.example/pkg/problem"
)

// partnerTimeout is how long a read waits for the partner before it goes to the primary.
const partnerTimeout = 50 * time.Millisecond

// partner is the standby of [Route.LocalPartner]. It decides for itself whether it may serve a read, so an outdated route
// only adds latency. It is safe for concurrent use.
type partner struct {
	address   string
	node      Node
	skipUntil atomic.Pointer[time.Time] // end of the latest backoff; nil if there was none
}

func (p *partner) backOff() { p.skipUntil.Store(new(time.Now().Add(standbyBackoff))) }

func (p *partner) isSkipped(now time.Time) bool {
	until := p.skipUntil.Load()
	return until != nil && now.Before(*until)
}

// setPartner replaces the partner, or removes it if address is empty. Reads in flight at the previous one fall back to the
// primary. Only the resolver calls it.
func (c *Client) setPartner(address string) {
	if previous := c.partner.Load(); previous != nil {
		if previous.address == address {
			return
		}
		c.partner.Store(nil)
		c.disconnect(previous.node)
	}

	if address != "" {
		c.partner.Store(&partner{address: address, node: c.connect(address)})
	}
}

// readAtPartner attempts a read that allows a read lease at the partner, and stores the result in r. If done is false, the
// read must go to the primary. That includes every rejection, because the standby's user list may be outdated.
//
// A success does not count as served for [request.noteStall], or reads would hide that writes cannot reach the primary.
func (r *request) readAtPartner(ctx context.Context) (done bool, err error) {
	p := r.client.partner.Load()
	if p == nil || p.isSkipped(r.start) || !r.client.HasRoute() {
		return false, nil
	}
	if isWanted := WantedFuncFromContext(ctx); isWanted != nil && !isWanted(*r.client.lastOutage.Load()) {
		return true, ErrWithdrawn
	}

	limited, cancel := context.WithTimeout(ctx, partnerTimeout)
	defer cancel()
	res, err := p.node.Txn(limited, r.txn)
	if err == nil {
		r.client.observeRevision(res.Revision)
		r.txnRes = res
		return true, nil
	}

	// A prompt rejection is cheap, and often concerns only one key. The timeout can also arrive as a rejection, because
	// the standby knows the deadline.
	isUnresponsive := problem.CodeOf(err) == "" || time.Since(r.start) >= partnerTimeout
	if isUnresponsive && ctx.Err() == nil {
		p.backOff()
	}
	return false, nil
}
