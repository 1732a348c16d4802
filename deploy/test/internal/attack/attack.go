// Package attack tries to exhaust a process, as an unauthenticated attacker or as a user's faulty client would. It has a
// table of attacks: each [Protocol] into a process, for each [Resource], by each [Caller]. In each [Cell] another user must
// still be served. The users' cells do not aim at uncharged memory: SECURITY.md lists that as not defended.
//
// The package knows only addresses, passwords and the limits that docs/guarantees.md states. It works on any dial
// function, so the same attacks run in virtual time and against real processes. Their tests add what they can see from
// outside: the memory, and that no failover happens.
//
// Read attack.go first. volley.go says how much is sent, and checks that it arrives. neighbour.go has the user who must
// be served. A new protocol needs a file like rpc.go, and an entry in [Protocols].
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

// Resource is what an attack tries to use up.
type Resource string

// The resources.
const (
	Connections     Resource = "connections"
	SmallCalls      Resource = "small calls"
	LargeCalls      Resource = "large calls"
	UnreadResponses Resource = "unread answers"
	CostlyWork      Resource = "costly work"
)

// Caller is the attacker.
type Caller string

// The attackers.
const (
	Anonymous          Caller = "stranger"                // has no password, and one address
	MultiHostAnonymous Caller = "stranger with addresses" // has no password, and several addresses
	Reader             Caller = "reader"                  // a user who may read all maps
	Writer             Caller = "writer"                  // a user who may write them
)

// anonymousHosts is the number of addresses of [MultiHostAnonymous]. Each may take half of what the others leave, so many more
// would fill the strangers' pool of calls. SECURITY.md says so.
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

// Table returns all cells. Those of one way and caller follow each other.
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

// Setup describes the cluster that is attacked. It must have a secret. The attacks use keys of the default map that
// begin with "attack/".
type Setup struct {
	Target string // host:port of the process that is attacked
	Other  string // host:port of a second process at which the neighbour must be served
	// Forward lets the target pass calls of package rpc on. It must be set unless the target is the primary.
	Forward bool
	// VirtualTime must be set in a bubble of package synctest. Time stands still there while a goroutine waits for a
	// mutex, as the watches of one unread stream do. So each such stream then gets only one watch.
	VirtualTime bool
	// From returns how the machine with this number connects. Each must have an address of its own. The neighbour has
	// number 0, and the attacker the next four.
	From func(host int) Dial
	// These are the passwords of three users. The neighbour must have the right to write.
	Reader, Writer, Neighbour string

	Limits  quota.Limits  // of the target
	Keys    int           // how many keys a costly call visits; more keys also mean more calls
	Timeout time.Duration // for the requests of one visit of the neighbour together
	// WorkTime is how long costly calls go on at least. Their attacker then leaves, and does not wait for the rest.
	WorkTime time.Duration
	// Begin is called when the keys for an attack are written, before its first volley. It may be nil.
	Begin func()
	// AtPeak is called when a volley has arrived, and before it is withdrawn. An error fails the cell.
	AtPeak func(Report) error
	// AfterOverwrites lets the value be overwritten between the writer's calls for long answers and events. It is called
	// when such a volley was withdrawn. An error fails the cell. It may be nil.
	AfterOverwrites func() error
}

// Run makes the attack. It returns an error if the neighbour was not served, or if the attack did not arrive.
//
// A cell has several volleys, which run one after the other. If they ran together, the first could fill the account,
// and the process would refuse a second one that it forgets to charge.
func (c Cell) Run(ctx context.Context, s Setup) error {
	since, err := prepare(ctx, s, c.Resource)
	if err != nil {
		return fmt.Errorf("write the keys for the attack: %w", err)
	}
	if s.Begin != nil {
		s.Begin()
	}
	for _, v := range burstsFor(c.Resource) {
		f := newFlood(c, s, v, since)
		err := f.run(ctx)
		if err == nil && f.overwrites() {
			if err = s.AfterOverwrites(); err == nil {
				since, err = prepare(ctx, s, c.Resource) // The history no longer has the old revision.
			}
		}
		if err != nil {
			return fmt.Errorf("%s: %w", v.name, err)
		}
	}
	if c.Resource == LargeCalls && c.Protocol.txn != nil {
		c.Protocol.message = c.Protocol.txn
		v := burst{"transactions that grow", growing, orderly, 0}
		if err := newFlood(c, s, v, since).run(ctx); err != nil {
			return fmt.Errorf("%s: %w", v.name, err)
		}
	}
	return nil
}

// IsAnonymous reports whether the process cannot know the user of the attack.
func (c Cell) IsAnonymous() bool {
	return c.Caller == Anonymous || c.Caller == MultiHostAnonymous || c.Protocol.beforeLogin
}

// Bound returns how many bytes of memory the attacker can make a process hold.
func (c Cell) Bound(l quota.Limits) int64 {
	if c.IsAnonymous() {
		return Memory(l.Anonymous)
	}
	return Memory(Share(l.Clients))
}

// Share returns the most that one caller can have of a pool.
func Share(pool quota.Amounts) quota.Amounts {
	for r, n := range pool {
		pool[r] = n - n/2
	}
	return pool
}

// Memory returns how many bytes the attacks may make a process use for callers that hold these amounts. Connections,
// calls and watches have buffers and goroutines, which the ledger counts by their number and not as bytes.
func Memory(held quota.Amounts) int64 {
	const perConnection, perCall = 64 << 10, 16 << 10
	return held[quota.Bytes] + held[quota.Connections]*perConnection + (held[quota.Calls]+held[quota.Watches])*perCall
}

// sleep waits for d, or until ctx ends.
func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}
