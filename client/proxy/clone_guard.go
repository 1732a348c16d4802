package proxy

import (
	"context"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/clusterclient"
	"understudy.example/pkg/transport/wire"
)

// cloneCheckTimeout is how long the first connection waits for the proxy's own node, if that does not respond.
const cloneCheckTimeout = time.Second

// cloneGuard is a login that opens no connection from a clone of a node's machine, such as a snapshot that was booted as a
// staging server. It is safe for concurrent use.
//
// Stopping the original's proxy would be worse than letting a clone serve. The guard therefore decides only once, before
// the proxy has served anything, and rejects only on proof: the node that this login belongs to responds with another boot
// ID. Addresses are no proof, because of NAT, and neither are machine IDs, which a snapshot may keep.
type cloneGuard struct {
	clusterclient.Login
	addresses []string // of the cluster's processes
	bootID    string
	log       zerolog.Logger

	isClaimed atomic.Bool   // set by the call of Dial that decides
	decided   chan struct{} // closed once rejection is final
	rejection error
}

func newCloneGuard(login clusterclient.Login, addresses []string, bootID string, log zerolog.Logger) *cloneGuard {
	addresses = slices.Compact(slices.Sorted(slices.Values(addresses)))
	return &cloneGuard{Login: login, addresses: addresses, bootID: bootID, log: log, decided: make(chan struct{})}
}

// Dial implements [clusterclient.Login].
func (g *cloneGuard) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	select {
	case <-g.decided:
		if g.rejection != nil {
			return nil, g.rejection
		}
	default:
	}

	// A clone may boot before its network works, so only a successful connection counts as contact with the cluster.
	conn, err := g.Login.Dial(ctx, network, address)
	if err != nil {
		return nil, err
	}
	if !g.isClaimed.Swap(true) {
		if g.rejection = g.check(); g.rejection != nil {
			g.log.Error().Err(g.rejection).Msg("rejecting all requests")
		}
		close(g.decided)
	}

	<-g.decided // This takes at most cloneCheckTimeout.
	if g.rejection != nil {
		_ = conn.Close() // Nothing was sent.
		return nil, g.rejection
	}
	return conn, nil
}

// check asks all processes at the same time, because the login does not record which address is that of its node.
func (g *cloneGuard) check() error {
	ctx, cancel := context.WithTimeout(context.Background(), cloneCheckTimeout)
	defer cancel()

	hosts := make([]wire.ProxyHost, len(g.addresses))
	var wg sync.WaitGroup
	for i, address := range g.addresses {
		wg.Go(func() {
			_ = getOnNewConnection(ctx, g.Login, address, wire.PathProxyHost, &hosts[i]) // A failure proves nothing.
			if hosts[i].BootID == g.bootID {
				cancel()
			}
		})
	}
	wg.Wait()

	var rejection error
	for _, host := range hosts {
		if host.BootID == g.bootID {
			return nil
		}
		if host.BootID != "" {
			rejection = problem.Errorf(problem.Unauthenticated, "this login works only on the machine of %s. "+
				"On a clone of that machine, run understudy leave. "+
				"On another host, see /usr/share/understudy/docs/proxy.md#hosts-outside-the-cluster",
				host.Node)
		}
	}
	return rejection
}
