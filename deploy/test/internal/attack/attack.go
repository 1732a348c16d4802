// Package attack runs resource exhaustion attacks against a process, as an unauthenticated attacker or a user's faulty
// client would. The attacks form a table with one [Cell] for each combination of [Protocol], [Resource] and [Caller].
// During each attack, another user must still be served. Authenticated attacks do not target unaccounted memory, which
// docs/security.md lists as undefended.
//
// The package relies only on addresses, passwords and the limits in docs/guarantees.md. It accepts any dial function,
// so the same attacks run in virtual time and against real processes. The calling tests add external checks: memory
// usage, and the absence of failovers.
//
// Start with attack.go. burst.go sizes the attacks and verifies that they take effect, and neighbour.go implements the
// user who must be served. A new protocol needs a file like rpc.go and an entry in [Protocols].
package attack

import (
	"context"
	"fmt"
	"net"
	"slices"
	"time"

	"understudy.example/pkg/sys/quota"
)

// Protocols returns the rows of the table.
func Protocols() []Protocol {
	return []Protocol{httpProtocol(), grpcProtocol(), gatewayProtocol(), socketProtocol(), rpcProtocol(), handshakeProtocol()}
}

// Resource is the resource that an attack tries to exhaust.
type Resource string

// The resources.
const (
	Connections     Resource = "connections"
	SmallCalls      Resource = "small calls"
	LargeCalls      Resource = "large calls"
	UnreadResponses Resource = "unread responses"
	CostlyWork      Resource = "costly work"
)

// Caller identifies the kind of attacker.
type Caller string

// The attackers.
const (
	Anonymous          Caller = "anonymous"            // no password, one address
	MultiHostAnonymous Caller = "multi-host anonymous" // no password, several addresses
	Reader             Caller = "reader"               // a user with read access to all maps
	Writer             Caller = "writer"               // a user with write access to all maps
)

// anonymousHosts is the number of addresses used by [MultiHostAnonymous]. Each may take half of the remaining capacity,
// so many more would exhaust the anonymous call pool, as docs/security.md documents.
const anonymousHosts = 4

// Cell is one attack.
type Cell struct {
	Protocol Protocol
	Resource Resource
	Caller   Caller
}

// Resources returns the columns of the table.
func Resources() []Resource {
	return []Resource{Connections, SmallCalls, LargeCalls, UnreadResponses, CostlyWork}
}

// Table returns all cells. Cells with the same protocol and caller are adjacent.
func Table() []Cell {
	var all []Cell
	for _, protocol := range Protocols() {
		for _, caller := range []Caller{Anonymous, MultiHostAnonymous, Reader, Writer} {
			for _, resource := range Resources() {
				all = append(all, Cell{protocol, resource, caller})
			}
		}
	}
	return all
}

// Find returns the cells with these names, in this order. It panics if one does not exist.
func Find(names ...string) (found []Cell) {
	all := Table()
	for _, name := range names {
		i := slices.IndexFunc(all, func(c Cell) bool { return c.String() == name })
		if i < 0 {
			panic(fmt.Sprintf("the table has no cell %q", name))
		}
		found = append(found, all[i])
	}
	return found
}

// String returns the name of the cell, such as "rpc/large calls/reader".
func (c Cell) String() string { return fmt.Sprintf("%s/%s/%s", c.Protocol, c.Resource, c.Caller) }

// Dial connects without encryption, like [net.Dialer.DialContext].
type Dial func(ctx context.Context, network, address string) (net.Conn, error)

// Setup describes the target cluster, which must have a secret. The attacks use keys with the prefix "attack/" in the
// default map.
type Setup struct {
	Target string // host:port of the attacked process
	Other  string // host:port of a second process that must serve the neighbour
	// Forward allows the target to forward rpc calls. It must be set unless the target is the primary.
	Forward bool
	// VirtualTime must be set inside a synctest bubble. Virtual time does not advance while a goroutine waits for a
	// mutex, as the watches of an unread stream do, so each such stream gets only one watch.
	VirtualTime bool
	// From returns the dial function for a host. Each host must have its own address. The neighbour is host 0, and the
	// attacker uses hosts 1 to 4.
	From func(host int) Dial
	// The passwords of three users. Neighbour must have write permission.
	Reader, Writer, Neighbour string

	Limits  quota.Limits  // the target's limits
	Keys    int           // keys scanned by a costly call; also scales the number of calls
	Timeout time.Duration // for all requests of one neighbour probe
	// WorkTime is the minimum duration of a burst of costly calls. The attacker then disconnects without waiting for
	// the rest.
	WorkTime time.Duration
	// Begin, if not nil, is called after the attack's keys are written and before its first burst.
	Begin func()
	// AtPeak is called after a burst has taken effect and before it is withdrawn. An error fails the cell.
	AtPeak func(Report) error
	// AfterOverwrites, if not nil, causes the value to be overwritten between the writer's calls for long responses and
	// events. It is called after such a burst is withdrawn. An error fails the cell.
	AfterOverwrites func() error
}

// Run runs the attack. It returns an error if the neighbour was not served or the attack had no effect.
//
// A cell's bursts run sequentially. If they ran concurrently, the first could exhaust the quota, and the process would
// reject a second burst even if it failed to account for it.
func (c Cell) Run(ctx context.Context, s Setup) error {
	since, err := prepare(ctx, s, c.Resource)
	if err != nil {
		return fmt.Errorf("write the keys for the attack: %w", err)
	}
	if s.Begin != nil {
		s.Begin()
	}
	for _, b := range burstsFor(c.Resource) {
		f := newFlood(c, s, b, since)
		err := f.run(ctx)
		if err == nil && f.shouldOverwrite() {
			if err = s.AfterOverwrites(); err == nil {
				since, err = prepare(ctx, s, c.Resource) // The old revision has been compacted.
			}
		}
		if err != nil {
			return fmt.Errorf("%s: %w", b.name, err)
		}
	}
	if c.Resource == LargeCalls && c.Protocol.txn != nil {
		c.Protocol.message = c.Protocol.txn
		b := burst{"transactions that grow", expanding, complete, 0}
		if err := newFlood(c, s, b, since).run(ctx); err != nil {
			return fmt.Errorf("%s: %w", b.name, err)
		}
	}
	return nil
}

// IsAnonymous reports whether the attack is unauthenticated.
func (c Cell) IsAnonymous() bool {
	return c.Caller == Anonymous || c.Caller == MultiHostAnonymous || c.Protocol.preAuth
}

// Bound returns the maximum memory, in bytes, that the attacker can make a process retain.
func (c Cell) Bound(l quota.Limits) int64 {
	if c.IsAnonymous() {
		return Memory(l.Anonymous)
	}
	return Memory(Share(l.Clients))
}

// Share returns the maximum that a single caller can acquire from pool.
func Share(pool quota.Amounts) quota.Amounts {
	for r, n := range pool {
		pool[r] = n - n/2
	}
	return pool
}

// Memory returns the bytes that a process may use for callers that hold the given amounts. Connections, calls and
// watches also need buffers and goroutines, which the quota ledger tracks by count and not in bytes.
func Memory(amounts quota.Amounts) int64 {
	const perConnection, perCall = 64 << 10, 16 << 10
	return amounts[quota.Bytes] + amounts[quota.Connections]*perConnection +
		(amounts[quota.Calls]+amounts[quota.Watches])*perCall
}

// sleep waits for d or until ctx is done.
func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}
