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

// openVIP returns the holder of the virtual address, or nil if the options have none. It wraps Network.Listen,
// so that the listener also accepts connections to that address. It must be called before the encryption wraps
// the listener, because the holder must know of connections that have not finished their handshake.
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

// recordPromotion keeps the first configuration that this node receives in each epoch of the default map. That one
// says which nodes were in sync and up at the promotion, and later ones do not. The caller holds registryMu.
func (n *node) recordPromotion() {
	config := n.registry.config(protocol.DefaultMap)
	if last := n.promotion.Load(); last == nil || last.Epoch != config.Epoch {
		n.promotion.Store(&config)
	}
}

// vipNode implements [vip.Node]. It gives the holder of the virtual address the facts about the default map and the
// other nodes. Package vip makes the decisions.
type vipNode struct{ *node }

// Epoch implements [vip.Node].
func (v vipNode) Epoch() (protocol.Epoch, <-chan struct{}) {
	changed := v.routeChanged.Next() // before the state is read, so that no change is missed
	if c := v.replicas.Get(protocol.DefaultMap); c != nil && c.Replica != nil {
		return c.Replica.PrimaryEpoch(), changed
	}
	return 0, changed
}

// Confirm implements [vip.Node].
func (v vipNode) Confirm(ctx context.Context) error {
	r, err := v.replicaOf(protocol.DefaultMap)
	if err != nil {
		return err
	}
	return r.Confirm(ctx)
}

// QueryPeers implements [vip.Node]. It asks the primary, and the nodes that were in sync and up at the last promotion.
// It leaves out nodes that were down then, so that a failover does not wait for the node that has failed.
func (v vipNode) QueryPeers(ctx context.Context) vip.Claim {
	config := v.registry.config(protocol.DefaultMap)
	if r, err := v.replicaOf(protocol.DefaultMap); err == nil && r.MapConfig().Version > config.Version {
		config = r.MapConfig()
	}
	nodes := v.registry.nodes()
	responses := make([]vip.Claim, len(nodes)+1) // one more, because slices.Max panics for an empty slice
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

// queryPeer returns the claim of one node. A node that does not answer and has left the in-sync set has stopped or
// failed, so it has no claim.
func (v vipNode) queryPeer(ctx context.Context, address string, inSync bool) vip.Claim {
	switch hb, err := v.peers.fetchHeartbeat(ctx, address, peerTimeout); {
	case err != nil && inSync:
		return vip.ClaimUnknown
	case err != nil, !v.claimsAddress(hb):
		return vip.ClaimNone
	case hb.VIP.State == protocol.AddressHeld:
		return vip.ClaimHeld
	}
	return vip.ClaimMoving
}

// claimsAddress reports whether the node of a heartbeat awaits, holds or releases the same virtual address as this
// node.
func (v vipNode) claimsAddress(hb *wire.Heartbeat) bool {
	return hb.VIP.Address == v.vip.Status().Address && hb.VIP.State != protocol.AddressAbsent
}

// PeerHasAddress implements [vip.Node]. It uses the last polls. A passive follower makes none, and asks the primary.
func (v vipNode) PeerHasAddress() bool {
	if hb := v.peers.fetchUnpolled(v.registry.config(protocol.DefaultMap).Primary.UUID); hb != nil {
		return v.claimsAddress(hb)
	}
	return slices.ContainsFunc(v.peers.snapshot(nil), func(s peerState) bool {
		return s.failure == "" && s.heartbeat != nil && v.claimsAddress(s.heartbeat)
	})
}

// HolderUnreachable implements [vip.Node]. It takes the primary's state from the last poll.
func (v vipNode) HolderUnreachable(ctx context.Context) bool {
	config, self := v.registry.config(protocol.DefaultMap), v.dir.UUID()
	if config.Primary.UUID == self || !config.IsInSync(self) {
		return false
	}
	address, primary := v.vip.Status().Address, v.primaryHeartbeat(config).VIP
	if primary.Address != address || primary.State != protocol.AddressHeld || !primary.Usable {
		return false
	}
	_, port, _ := net.SplitHostPort(v.opts.Listen) // The options were checked. All nodes have the same port.
	return !v.opts.Network.Reaches(ctx, net.JoinHostPort(address, port))
}

// CheckedAddress implements [vip.Node].
func (v vipNode) CheckedAddress() string {
	address, _ := v.dir.VIP() // if the file is damaged, the address is checked again
	return address
}

// SetCheckedAddress implements [vip.Node].
func (v vipNode) SetCheckedAddress(address string) {
	if err := v.dir.SetVIP(address); err != nil {
		v.log.Warn().Err(err).Msg("failed to persist virtual IP conflict check, repeating it on the next start")
	}
}
