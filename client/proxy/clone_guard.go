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
	"understudy.example/pkg/transport/wire"
)

const (
	// cloneCheckTimeout is how long the first connection waits for the proxy's own node, if that does not respond.
	cloneCheckTimeout = time.Second
	// cloneRecheckInterval is how often a proxy that rejects its clients looks for a node on its machine.
	cloneRecheckInterval = 5 * time.Second
)

// cloneGuard is a login that opens no connection from a clone of a node's machine, such as a snapshot that was booted as a
// staging server. It is safe for concurrent use.
//
// Stopping the original's proxy would be worse than letting a clone serve. The guard therefore rejects only before the
// proxy has served anything, and only on proof: the node that this login belongs to responds with another boot ID.
// Addresses are no proof, because of NAT, and neither are machine IDs, which a snapshot may keep.
//
// A copy of a machine can become a member, by replacing a lost machine or its own original. The rejection therefore ends
// once any node responds with this machine's boot ID. Silence of the original's node never ends it, or a clone would serve
// whenever that node restarts.
type cloneGuard struct {
	clusterclient.Login
	addresses []string // of the cluster's processes, in addition to those that the login lists now
	bootID    string
	log       zerolog.Logger

	isClaimed atomic.Bool           // set by the call of Dial that decides
	decided   chan struct{}         // closed once that call has decided
	rejection atomic.Pointer[error] // nil unless the guard rejects
}

func newCloneGuard(login clusterclient.Login, addresses []string, bootID string, log zerolog.Logger) *cloneGuard {
	return &cloneGuard{Login: login, addresses: addresses, bootID: bootID, log: log, decided: make(chan struct{})}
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
		g.decide()
	}

	<-g.decided // This takes at most cloneCheckTimeout.
	if rejection := g.rejection.Load(); rejection != nil {
		_ = conn.Close() // Nothing was sent.
		return nil, *rejection
	}
	return conn, nil
}

func (g *cloneGuard) decide() {
	defer close(g.decided)

	isMember, original := g.askNodes(context.Background())
	if isMember || original == "" {
		return
	}

	var rejection error = problem.Errorf(problem.Unauthenticated, "this login works only on the machine of %s, "+
		"and this is a copy or another host: see /usr/share/understudy/docs/proxy.md#copied-machines", original)
	g.rejection.Store(&rejection)
	g.log.Error().Err(rejection).Msg("rejecting all requests")
}

// run ends a rejection once this machine has become a member. It returns then, or when ctx is done.
func (g *cloneGuard) run(ctx context.Context) {
	select {
	case <-g.decided:
	case <-ctx.Done():
	}

	for g.rejection.Load() != nil && wake.Sleep(ctx, cloneRecheckInterval) == nil {
		if isMember, _ := g.askNodes(ctx); isMember {
			g.rejection.Store(nil)
			g.log.Info().Msg("a node runs on this machine, serving requests")
		}
	}
}

// askNodes reports whether a node runs on this machine. original is the login's own node, if that has responded.
//
// It asks all processes at the same time, because the login does not record which address is that of its node.
func (g *cloneGuard) askNodes(ctx context.Context) (isMember bool, original string) {
	ctx, cancel := context.WithTimeout(ctx, cloneCheckTimeout)
	defer cancel()
	isHere := func(host wire.ProxyHost) bool { return host.MemberBootID == g.bootID }

	addresses := slices.Concat(g.addresses, g.Addresses())
	slices.Sort(addresses)
	addresses = slices.Compact(addresses)

	hosts := make([]wire.ProxyHost, len(addresses))
	var wg sync.WaitGroup
	for i, address := range addresses {
		wg.Go(func() {
			_ = getOnNewConnection(ctx, g.Login, address, wire.PathProxyHost, &hosts[i]) // A failure proves nothing.
			if isHere(hosts[i]) {
				cancel()
			}
		})
	}
	wg.Wait()

	for _, host := range hosts {
		original = cmp.Or(original, host.Node)
	}
	return slices.ContainsFunc(hosts, isHere), original
}
