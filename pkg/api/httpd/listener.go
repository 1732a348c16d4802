package httpd

import (
	"cmp"
	"context"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"sync"

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
)

const (
	// maxCandidates is how many connections pickIdle samples, unless none of them is idle.
	maxCandidates = 1000
	// memberHandshakes is how many connections from a member's host are discounted when choosing an anonymous
	// connection to evict. Members are anonymous too until their handshake completes.
	memberHandshakes = 32
)

// listener accepts the server's connections and charges each to exactly one ledger account.
//
// Clients and cluster members share one port. If clients could exhaust the file descriptors, heartbeats and replication
// would fail and a healthy primary would be replaced. A simple connection limit does not prevent that, because the
// caller is unknown until the handshake or first request completes. Each connection is therefore first charged to its
// address as [quota.Anonymous], and moves whenever its caller changes:
//
//   - After the handshake, it moves to the member or the holder of the secret. Without TLS, it moves to its address's
//     account, unless that is nearly full.
//   - On each request, it moves to that request's caller. A request without valid credentials is anonymous.
//
// If the new account is full, another connection in the same pool is evicted:
//
//   - For an anonymous caller, the victim is the oldest connection of the address with the most, even if it is busy. A
//     new connection is thus always accepted, and neither one address nor many can prevent others from authenticating.
//   - For any other caller, the victim is an idle connection of a caller that holds more, or else one of its own. If
//     there is none, the connection stays in its account and the request is rejected.
//
// Accept never waits for quota, because the kernel has a single accept queue and members would wait too.
//
// The invariant is that no authenticated HTTP/1.1 request executes on an evicted connection, where the client would get
// no response to a write that took effect. Each connection has one atomic state. claimIdle moves it from idle to closed
// by compare-and-swap, and the connection's goroutine moves it from idle to busy. If claimIdle wins, beginRequest
// aborts the request. Anonymous connections are evicted and reassigned under mu, so only one of the two can happen.
//
// A request whose connection already has the right owner does not acquire mu. mu is acquired before the ledger's mutex
// and is not held while closing a connection.
type listener struct {
	net.Listener
	ledger     *quota.Ledger
	users      *access.Users       // may be nil
	mustLogIn  bool                // see [Options]
	redis      RedisProtocol       // may be nil
	onOverload func(*http.Request) // may be nil
	log        zerolog.Logger

	mu      sync.Mutex                     // guards the fields below and each connection's charge and seq
	byOwner map[quota.Caller][]*connection // in arrival order; no list is empty
	lastSeq uint64                         // number of connections ever added to byOwner
}

func newListener(ln net.Listener, opts Options) *listener {
	l := &listener{
		Listener:   ln,
		ledger:     opts.Ledger,
		users:      opts.Users,
		mustLogIn:  opts.MustLogIn,
		redis:      opts.Redis,
		onOverload: opts.OnOverload,
		log:        opts.Log,
		byOwner:    map[quota.Caller][]*connection{},
	}
	secure.Start(ln, l.admit)
	return l
}

// Accept implements [net.Listener].
func (l *listener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if c, admitted := conn.(*connection); admitted { // Package secure called admit before the handshake.
			c.markIdle() // A pre-opened connection's idle time starts only now.
			return c, nil
		}
		pending, err := l.admit(conn, false)
		if err == nil {
			return pending.Ready(conn), nil
		}
		l.warnRejection(err)
		_ = conn.Close() // The client fails fast and can try another process.
	}
}

// admit charges a newly accepted socket to an anonymous account. It is a [secure.Gate].
func (l *listener) admit(socket net.Conn, isMember bool) (secure.Pending, error) {
	host, _, _ := net.SplitHostPort(socket.RemoteAddr().String())
	c := &connection{
		Conn: socket, socket: socket, listener: l, fromMemberHost: isMember, anonymous: access.AnonymousCaller(host),
	}
	if isMember {
		c.anonymous.Name = host // Other machines on the same IPv6 network must not evict it.
	}
	c.closeCtx, c.cancel = context.WithCancel(context.Background())
	c.markIdle()
	if err := l.assign(c, c.anonymous); err != nil {
		c.cancel()
		return nil, err
	}
	return c, nil
}

// isNearlyFull reports whether one more connection would leave owner less than an eighth of its quota.
func (l *listener) isNearlyFull(owner quota.Caller) bool {
	probe := l.ledger.Account(owner).ForBulk().Charge()
	defer probe.Release()
	return probe.TryAdd(quota.Connections, 1) != nil
}

// assign moves c to owner's account, evicting other connections if necessary. On error, c stays in its current account.
func (l *listener) assign(c *connection, owner quota.Caller) error {
	for {
		victim, err := l.tryAssign(c, owner)
		if victim == nil {
			return err
		}
		victim.abort()
	}
}

// tryAssign moves c to owner's account if it has capacity. Otherwise it returns the error and, if one is available, a
// victim that the caller must close before retrying.
func (l *listener) tryAssign(c *connection, owner quota.Caller) (victim *connection, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if c.state.Load() == stateClosed {
		return nil, problem.RetryLater(problem.Overloaded, "connection evicted to admit another")
	}
	if c.owner() == owner && c.charge.Amount(quota.Connections) > 0 {
		return nil, nil
	}
	charge := l.ledger.Account(owner).Charge()
	if err := charge.TryAdd(quota.Connections, 1); err != nil {
		if owner.Kind == quota.Anonymous {
			victim = l.claimAnonymous()
		} else {
			victim = l.claimIdleFor(owner)
		}
		if victim != nil {
			l.remove(victim)
		}
		return victim, err
	}
	l.remove(c)
	l.lastSeq++
	c.account, c.seq = charge.Account(), l.lastSeq
	c.charge = charge.Split(quota.Connections, 1)
	l.byOwner[owner] = append(l.byOwner[owner], c)
	return nil, nil
}

// remove detaches c from its owner, if any. l.mu must be held.
func (l *listener) remove(c *connection) {
	conns := l.byOwner[c.owner()]
	i := slices.Index(conns, c)
	switch {
	case i < 0:
	case len(conns) == 1:
		delete(l.byOwner, c.owner())
	default:
		l.byOwner[c.owner()] = slices.Delete(conns, i, i+1)
	}
	c.charge.Release()
}

// claimAnonymous marks as closed, and returns, the oldest connection of the anonymous caller with the most connections.
// It returns nil if there are no anonymous connections. l.mu must be held.
func (l *listener) claimAnonymous() (victim *connection) {
	maxCount := 0
	for owner, conns := range l.byOwner {
		if owner.Kind != quota.Anonymous {
			continue
		}
		oldest, count := conns[0], len(conns)
		if oldest.fromMemberHost {
			count -= memberHandshakes
		}
		if victim == nil || count > maxCount || (count == maxCount && oldest.seq < victim.seq) {
			victim, maxCount = oldest, count
		}
	}
	if victim != nil {
		victim.state.Store(stateClosed)
	}
	return victim
}

// claimIdleFor marks an idle connection as closed to free capacity for caller, and returns it. It tries callers in the
// same pool that hold more connections, largest first, and then caller itself. It returns nil if none has an idle
// connection. l.mu must be held.
func (l *listener) claimIdleFor(caller quota.Caller) *connection {
	callerConns := l.byOwner[caller]
	var larger [][]*connection
	for owner, conns := range l.byOwner {
		samePool := owner.Kind != quota.Anonymous && (owner.Kind == quota.Member) == (caller.Kind == quota.Member)
		if samePool && len(conns) > len(callerConns) {
			larger = append(larger, conns)
		}
	}
	slices.SortFunc(larger, func(a, b []*connection) int { return cmp.Compare(len(b), len(a)) })
	for _, conns := range append(larger, callerConns) {
		if c := claimIdle(conns); c != nil {
			return c
		}
	}
	return nil
}

// claimIdle marks an idle connection as closed and returns it, or returns nil if none is idle.
func claimIdle(conns []*connection) *connection {
	for {
		c, idleSince := pickIdle(conns)
		if c == nil || c.state.CompareAndSwap(idleSince, stateClosed) {
			return c
		}
		// The state changed since pickIdle read it, usually because a request arrived. Pick again.
	}
}

// pickIdle returns the connection to evict and its state, or nil if none is idle.
//
// It picks the longest-idle connection, unless more than a quarter of the sample is idle and has never been used, in
// which case it picks the oldest of those. Active clients thus keep their connections while another client on the same
// account opens many.
func pickIdle(conns []*connection) (_ *connection, idleSince int64) {
	type candidate struct {
		conn  *connection
		since int64
	}
	var oldest, oldestUnused candidate
	first, examined, unused := 0, 0, 0
	if len(conns) > maxCandidates {
		first = rand.IntN(len(conns)) //nolint:gosec // it only spreads the choice
	}
	for i := range conns {
		c := conns[(first+i)%len(conns)]
		if state := c.state.Load(); state > stateBusy {
			if oldest.conn == nil || state < oldest.since {
				oldest = candidate{c, state}
			}
			if !c.used.Load() {
				unused++
				if oldestUnused.conn == nil || state < oldestUnused.since {
					oldestUnused = candidate{c, state}
				}
			}
		}
		examined++
		if examined >= maxCandidates && oldest.conn != nil {
			break
		}
	}
	if unused > examined/4 {
		return oldestUnused.conn, oldestUnused.since
	}
	return oldest.conn, oldest.since
}

// warnRejection logs a rejected connection or request.
func (l *listener) warnRejection(err error) {
	l.log.Warn().Func(logs.Sampled()).Err(err).
		Msg("rejecting requests: caller exceeded its quota, which scales with memory and the open file limit (ulimit -n)")
}
