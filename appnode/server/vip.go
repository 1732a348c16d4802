package server

import (
	"context"
	"net"
	"slices"
	"sync"

	"understudy.example/appnode/internal/vip"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// openVIP returns the VIP holder, or nil if no VIP is configured. It wraps Network.Listen so that the listener also
// accepts connections to the VIP. It must be called before the listener is wrapped in TLS, because the holder must also
// track connections that are still handshaking.
func (o *Options) openVIP() (*vip.Holder, error) {
	if o.VIP == "" {
		return nil, nil
	}
	a, err := vip.Parse(o.VIP)
	if err == nil && o.Machine == nil {
		o.Machine, err = vip.Kernel(a)
	}
	if err != nil {
		return nil, err
	}
	holder := vip.New(a, o.Machine, o.Log)
	o.Network.Listen = holder.Listen(o.Network.Listen)
	return holder, nil
}

// recordPromotion retains the first configuration received in each epoch of the default map, because only that one
// shows which nodes were in sync and up at the time of promotion. The caller must hold registryMu.
func (n *node) recordPromotion() {
	config := n.registry.config(protocol.DefaultMap)
	if last := n.promotion.Load(); last == nil || last.Epoch != config.Epoch {
		n.promotion.Store(&config)
	}
}

// vipNode implements [vip.Node] by supplying the state of the default map and the peers. All decisions are made in
// package vip.
type vipNode struct{ *node }

// Epoch implements [vip.Node].
func (v vipNode) Epoch() (protocol.Epoch, <-chan struct{}) {
	changed := v.routeChanged.Next() // subscribe before reading the state, so that no change is missed
	if lr := v.replicas.Get(protocol.DefaultMap); lr != nil && lr.Replica != nil {
		return lr.Replica.PrimaryEpoch(), changed
	}
	return 0, changed
}

// Confirm implements [vip.Node].
func (v vipNode) Confirm(ctx context.Context) error {
	r, err := v.lookupReplica(protocol.DefaultMap)
	if err != nil {
		return err
	}
	return r.Confirm(ctx)
}

// QueryPeers implements [vip.Node]. It queries the primary and the nodes that were in sync and up at the last
// promotion. Nodes that were down are skipped, so that a failover does not wait for the failed node.
func (v vipNode) QueryPeers(ctx context.Context) vip.Claim {
	config := v.registry.config(protocol.DefaultMap)
	if r, err := v.lookupReplica(protocol.DefaultMap); err == nil && r.MapConfig().Version > config.Version {
		config = r.MapConfig()
	}
	nodes := v.registry.nodes()
	responses := make([]vip.Claim, len(nodes)+1) // one extra, because slices.Max panics on an empty slice
	var wg sync.WaitGroup
	for i, info := range nodes {
		promotion, u := v.promotion.Load(), info.UUID
		wasUp := promotion != nil && promotion.IsInSync(u) && !promotion.IsDown(u)
		if u != v.dir.UUID() && (u == config.Primary.UUID || wasUp) {
			wg.Go(func() { responses[i] = v.queryPeer(ctx, info.Address, config.IsInSync(u)) })
		}
	}
	wg.Wait()
	return slices.Max(responses)
}

// queryPeer returns one peer's claim. An unresponsive peer that has left the in-sync set has stopped or failed, so it
// has no claim.
func (v vipNode) queryPeer(ctx context.Context, address string, inSync bool) vip.Claim {
	switch hb, err := v.peers.fetchHeartbeat(ctx, address, peerTimeout); {
	case err != nil && inSync:
		return vip.ClaimUnknown
	case err != nil, !v.hasClaim(hb):
		return vip.ClaimNone
	case hb.VIP.State == protocol.VIPHeld:
		return vip.ClaimOwned
	}
	return vip.ClaimPending
}

// hasClaim reports whether hb's sender is awaiting, holding or releasing the same VIP as this node.
func (v vipNode) hasClaim(hb *wire.Heartbeat) bool {
	return hb.VIP.Address == v.vip.Status().Address && hb.VIP.State != protocol.VIPAbsent
}

// PeerHasAddress implements [vip.Node] using the latest polls. A passive asynchronous standby does not poll, so it
// queries the primary.
func (v vipNode) PeerHasAddress() bool {
	if hb := v.peers.fetchUnpolled(v.registry.config(protocol.DefaultMap).Primary.UUID); hb != nil {
		return v.hasClaim(hb)
	}
	return slices.ContainsFunc(v.peers.snapshot(nil), func(s peerState) bool {
		return s.failure == "" && s.heartbeat != nil && v.hasClaim(s.heartbeat)
	})
}

// HolderUnreachable implements [vip.Node]. It uses the primary's state from the last poll.
func (v vipNode) HolderUnreachable(ctx context.Context) bool {
	config, self := v.registry.config(protocol.DefaultMap), v.dir.UUID()
	if config.Primary.UUID == self || !config.IsInSync(self) {
		return false
	}
	address, primary := v.vip.Status().Address, v.primaryHeartbeat(config).VIP
	if primary.Address != address || primary.State != protocol.VIPHeld || !primary.Usable {
		return false
	}
	_, port, _ := net.SplitHostPort(v.opts.Listen) // Already validated. All nodes use the same port.
	return !v.opts.Network.CanReach(ctx, net.JoinHostPort(address, port))
}

// CheckedAddress implements [vip.Node].
func (v vipNode) CheckedAddress() string {
	address, _ := v.dir.VIP() // if the file is corrupt, the conflict check is repeated
	return address
}

// SetCheckedAddress implements [vip.Node].
func (v vipNode) SetCheckedAddress(address string) {
	if err := v.dir.SetVIP(address); err != nil {
		v.log.Warn().Err(err).Msg("failed to persist virtual IP conflict check, repeating it on the next start")
	}
}
