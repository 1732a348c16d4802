package quota

import (
	"context"
	"sync"
)

// Account is the account of one caller in a [Ledger]. It is a small value that may be copied. The zero value has no
// bounds.
type Account struct {
	ledger *Ledger
	caller Caller
	credit *credit // nil unless the account is from ForConnection
	bulk   bool    // the account is from ForBulk
	ahead  bool    // the account is from Ahead
}

// Caller returns the owner of the account.
func (a Account) Caller() Caller { return a.caller }

// Charge returns a charge that holds nothing yet.
func (a Account) Charge() Charge { return Charge{account: a} }

// ForConnection returns the same account for a connection with many calls at a time. It takes calls and bytes from the
// ledger in larger pieces, so that most small calls do not touch the ledger's mutex. It holds nothing while no charge
// does, so it need not be closed.
func (a Account) ForConnection() Account {
	a.credit = new(credit)
	return a
}

// ForBulk returns the same account for work that comes in great numbers, and can wait or be left out, such as the
// events of watches. Like a large request, its charges must leave an eighth of the account free, so that the caller's
// next call has room.
func (a Account) ForBulk() Account {
	a.credit, a.bulk = nil, true
	return a
}

// Ahead returns the same account for a later step of a request that may hold room already. Such a step never waits behind
// new requests, which may be waiting for this one to end.
func (a Account) Ahead() Account {
	a.ahead = true
	return a
}

func (a Account) take(c claim) bool {
	if a.credit != nil {
		return a.credit.take(a.ledger, c)
	}
	return a.ledger.take(c)
}

func (a Account) await(ctx context.Context, c claim) bool {
	granted := a.ledger.await(ctx, c)
	if granted && a.credit != nil {
		a.credit.add(c)
	}
	return granted
}

func (a Account) overdraw(c claim) {
	a.ledger.overdraw(c)
	if a.credit != nil {
		a.credit.add(c)
	}
}

func (a Account) release(amounts Amounts) {
	if a.credit != nil {
		amounts = a.credit.release(amounts)
	}
	a.ledger.release(a.caller, amounts)
}

// credit is what a connection has taken from the ledger in advance. The ledger counts spare as held by the caller.
//
// A connection takes as much in advance as it has in use, up to a piece, and never keeps more than twice that. A fixed
// piece for each would fill an account with the credit of idle connections.
type credit struct {
	mu           sync.Mutex // guards the fields below; taken before the ledger's mutex
	inUse, spare Amounts
}

// advance returns how much of a resource the connection should have spare. mu is held.
func (c *credit) advance(r Resource) int64 {
	pieces := Amounts{Calls: 32, Bytes: 64 << 10}
	return min(pieces[r], c.inUse[r])
}

// take charges a claim to the credit, and fills that up from the ledger if necessary.
func (c *credit) take(l *Ledger, want claim) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	r, withAdvance := want.resource, want
	withAdvance.amount += c.advance(r)
	switch {
	case want.large: // Only the ledger knows whether it leaves room for small requests.
		if !l.take(want) {
			return false
		}
	case want.amount <= c.spare[r]:
		c.spare[r] -= want.amount
	case l.take(withAdvance):
		c.spare[r] += withAdvance.amount - want.amount
	case !l.take(want): // There was no room for the advance, so the claim is tried alone.
		return false
	}
	c.inUse[r] += want.amount
	return true
}

// add notes a claim that the ledger has granted directly.
func (c *credit) add(granted claim) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.inUse[granted.resource] += granted.amount
}

// release takes amounts back, and returns the part that must go back to the ledger.
func (c *credit) release(amounts Amounts) (excess Amounts) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for r := range resources {
		c.inUse[r] -= amounts[r]
		c.spare[r] += amounts[r]
		if keep := c.advance(r); c.spare[r] > 2*keep {
			excess[r] = c.spare[r] - keep
			c.spare[r] = keep
		}
	}
	return excess
}

// Charge is what one connection, call or answer holds in an [Account]. Its owner adds to it before it spends, and
// releases it afterwards. The zero value has no bounds. A Charge must not be copied while it holds anything, and its
// methods must not be called concurrently.
type Charge struct {
	account Account
	held    Amounts
}

// Account returns the account that the charge is on.
func (c *Charge) Account() Account { return c.account }

// Held returns how much of a resource the charge holds.
func (c *Charge) Held(r Resource) int64 { return c.held[r] }

// TryAdd adds n of a resource if the account has room now. It does nothing if n is 0 or less, so a caller can pass what
// it needs minus what it holds. Without room it changes nothing, and returns a [problem.Error]: TooLarge if the charge
// can never hold so many bytes, and else Overloaded.
func (c *Charge) TryAdd(r Resource, n int64) error {
	if c.tryAdd(r, n) {
		return nil
	}
	if err := c.account.ledger.checkSize(c.claim(r, n), c.held[r]+n); err != nil {
		return err
	}
	return c.account.ledger.refusal(c.claim(r, n))
}

// Add is [Charge.TryAdd], but waits for room until ctx ends, for at most [WaitTimeout]. Only a request that is charged
// as a call may wait, so that the number of waiters is bounded.
func (c *Charge) Add(ctx context.Context, r Resource, n int64) error {
	if c.tryAdd(r, n) {
		return nil
	}
	if err := c.account.ledger.checkSize(c.claim(r, n), c.held[r]+n); err != nil {
		return err
	}
	if !c.account.await(ctx, c.claim(r, n)) {
		return c.account.ledger.refusal(c.claim(r, n))
	}
	c.held[r] += n
	return nil
}

// Overdraw adds n of a resource even if the account has no room. It is for the last step of a request that was admitted,
// and that would otherwise wait for the room which it holds itself. n must be bounded by what the request was charged.
// The caller's next requests are refused until the account is within its share again.
func (c *Charge) Overdraw(r Resource, n int64) {
	if !c.tryAdd(r, n) {
		c.account.overdraw(c.claim(r, n))
		c.held[r] += n
	}
}

func (c *Charge) tryAdd(r Resource, n int64) bool {
	if n <= 0 {
		return true
	}
	if c.account.ledger != nil && !c.account.take(c.claim(r, n)) {
		return false
	}
	c.held[r] += n
	return true
}

func (c *Charge) claim(r Resource, n int64) claim {
	large := c.account.bulk || (r == Bytes && c.held[r]+n > largeRequest)
	grows := c.account.ahead || c.held[r] >= largeRequest
	return claim{caller: c.account.caller, resource: r, amount: n, large: large, grows: grows}
}

// Split moves up to n of a resource into a new charge on the same account. It is for a part that lives longer than the
// rest, such as an answer that waits to be sent.
func (c *Charge) Split(r Resource, n int64) Charge {
	part := c.account.Charge()
	part.held[r] = max(0, min(n, c.held[r]))
	c.held[r] -= part.held[r]
	return part
}

// MoveTo moves all that the charge holds to another account. If that has no room, the charge stays where it is, and the
// error is that of [Charge.TryAdd].
func (c *Charge) MoveTo(a Account) error {
	moved := a.Charge()
	for r := range resources {
		if err := moved.TryAdd(r, c.held[r]); err != nil {
			moved.Release()
			return err
		}
	}
	c.Release()
	*c = moved
	return nil
}

// ShrinkTo releases all but n of a resource.
func (c *Charge) ShrinkTo(r Resource, n int64) {
	excess := c.Split(r, c.held[r]-n)
	excess.Release()
}

// Release releases everything. The charge can be used again.
func (c *Charge) Release() {
	if c.account.ledger != nil && c.held != (Amounts{}) {
		c.account.release(c.held)
	}
	c.held = Amounts{}
}
