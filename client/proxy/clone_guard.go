package proxy

import (
	"cmp"
	"context"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/clusterclient"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

const (
	// cloneCheckTimeout is how long the first connection waits for the proxy's own node, if that does not respond.
	cloneCheckTimeout = time.Second
	// cloneRecheckInterval is the pause between two checks, and so about how long a clone serves after its original's return.
	cloneRecheckInterval = time.Second
	// memberRecheckInterval is how often a proxy that rejects its clients looks for a node on its machine.
	memberRecheckInterval = 5 * time.Second
)

// cloneGuard is a login that has no connection from a clone of a node's machine, such as a snapshot that was booted as a
// staging server. It is safe for concurrent use.
//
// Stopping the original's proxy would be worse than letting a clone serve, so the guard rejects only on proof: the node that
// this login belongs to responds with another boot ID, or the machine ID has changed since that node last ran here.
// Addresses are no proof, because of NAT. An unchanged machine ID is none either, because a snapshot may keep it, so a
// proxy whose node is down serves, and keeps asking.
//
// A copy of a machine can become a member, by replacing a lost machine or its own original. The rejection therefore ends
// once any node responds with this machine's boot ID. Silence of the original's node never ends it, or a clone would serve
// whenever that node restarts.
type cloneGuard struct {
	clusterclient.Login
	addresses []string // of the cluster's processes, in addition to those that the login lists now
	bootID    string
	home      homeMachineFile
	log       zerolog.Logger

	isClaimed atomic.Bool           // set by the call of Dial that runs the first check
	checked   chan struct{}         // closed after the first check
	isSettled atomic.Bool           // the proxy may serve, and needs no further check
	rejection atomic.Pointer[error] // nil unless the guard rejects

	// rejected is done from the first rejection on, which closes the connections that were opened before it.
	rejected    context.Context
	setRejected context.CancelFunc

	// unrelated holds the addresses that have responded without claiming the login. Only [cloneGuard.check] uses it.
	unrelated map[string]bool
}

func newCloneGuard(o Options, addresses []string) *cloneGuard {
	g := &cloneGuard{
		Login:     o.Login,
		addresses: addresses,
		bootID:    o.Supervisor.BootID,
		home:      newHomeMachineFile(o),
		log:       o.Log,
		checked:   make(chan struct{}),
		unrelated: map[string]bool{},
	}
	g.rejected, g.setRejected = context.WithCancel(context.Background())
	return g
}

// Dial implements [clusterclient.Login].
func (g *cloneGuard) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	if rejection := g.rejection.Load(); rejection != nil {
		return nil, *rejection
	}

	// A clone may boot before its network works, so only a successful connection counts as contact with the cluster.
	conn, err := g.Login.Dial(ctx, network, address)
	if err != nil {
		return nil, err
	}
	if !g.isClaimed.Swap(true) {
		g.check(context.Background())
		close(g.checked)
	}

	<-g.checked // This takes at most cloneCheckTimeout.
	if g.isSettled.Load() {
		return conn, nil
	}
	if rejection := g.rejection.Load(); rejection != nil {
		_ = conn.Close() // Nothing was sent.
		return nil, *rejection
	}
	return provisionalConn{conn, context.AfterFunc(g.rejected, func() {
		secure.DiscardUnsent(conn)
		_ = conn.Close()
	})}, nil
}

// provisionalConn is a connection that a later rejection closes.
type provisionalConn struct {
	net.Conn
	release func() bool
}

// NetConn lets [secure.Socket] reach the socket.
func (c provisionalConn) NetConn() net.Conn { return c.Conn }

func (c provisionalConn) Close() error {
	c.release()
	return c.Conn.Close()
}

// run repeats the check until the proxy may serve permanently, or ctx is done.
func (g *cloneGuard) run(ctx context.Context) {
	select {
	case <-g.checked:
	case <-ctx.Done():
	}

	for !g.isSettled.Load() {
		pause := cloneRecheckInterval
		if g.rejection.Load() != nil {
			pause = memberRecheckInterval
		}
		if wake.Sleep(ctx, pause) != nil {
			return
		}
		g.check(ctx)
	}
}

// check asks the cluster's processes where this machine belongs, and acts on their responses.
func (g *cloneGuard) check(ctx context.Context) {
	isRejecting := g.rejection.Load() != nil

	addresses := slices.Concat(g.addresses, g.Addresses())
	slices.Sort(addresses)
	addresses = slices.DeleteFunc(slices.Compact(addresses), func(a string) bool { return g.unrelated[a] && !isRejecting })
	hosts := g.askProcesses(ctx, addresses)

	var original string
	for address, host := range hosts {
		if host.MemberBootID == g.bootID {
			g.accept(host.Node)
			return
		}
		original = cmp.Or(original, host.Node)
		g.unrelated[address] = host.Node == ""
	}

	switch original = cmp.Or(original, g.home.nodeLeftBehind()); {
	case isRejecting:
	case original != "":
		g.reject(original)
	case len(hosts) == len(addresses): // The login belongs to no node, as on a host outside the cluster.
		g.isSettled.Store(true)
	}
}

// accept lets the proxy serve on a member's machine. node is that member if the login belongs to it, and otherwise "".
func (g *cloneGuard) accept(node string) {
	g.isSettled.Store(true)
	if g.rejection.Swap(nil) != nil {
		g.log.Info().Msg("a node runs on this machine, serving requests")
	}
	g.home.save(node)
}

func (g *cloneGuard) reject(original string) {
	var rejection error = problem.Errorf(problem.Unauthenticated, "this login works only on the machine of %s, "+
		"and this is a copy or another host: see /usr/share/understudy/docs/proxy.md#copied-machines", original)
	g.rejection.Store(&rejection)
	g.setRejected()
	g.log.Error().Err(rejection).Msg("rejecting all requests")
}

// askProcesses returns the responses by address. A monitor's is empty. It returns early if a node runs on this machine.
//
// It asks all processes at the same time, because the login does not record which address is that of its node.
func (g *cloneGuard) askProcesses(ctx context.Context, addresses []string) map[string]wire.ProxyHost {
	ctx, cancel := context.WithTimeout(ctx, cloneCheckTimeout)
	defer cancel()

	hosts := map[string]wire.ProxyHost{}
	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, address := range addresses {
		wg.Go(func() {
			var host wire.ProxyHost
			err := getOnNewConnection(ctx, g.Login, address, wire.PathProxyHost, &host)
			if err != nil && problem.CodeOf(err) != problem.NotFound {
				return // A failure proves nothing.
			}
			if host.MemberBootID == g.bootID {
				cancel()
			}

			mu.Lock()
			defer mu.Unlock()
			hosts[address] = host
		})
	}
	wg.Wait()
	return hosts
}
