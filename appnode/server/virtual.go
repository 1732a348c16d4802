package server

import (
	"context"
	"slices"
	"sync"

	"understudy.example/appnode/internal/vip"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// openVirtual returns the holder of the virtual address, or nil without one. It extends the
// network's listener, so it must come before the encryption.
func (o *Options) openVirtual() (*vip.Holder, error) {
	if o.VirtualAddress == "" {
		return nil, nil
	}
	a, err := vip.Parse(o.VirtualAddress)
	if err == nil && o.Machine == nil {
		o.Machine, err = vip.Kernel(a)
	}
	if err != nil {
		return nil, err
	}
	h := vip.New(a, o.Machine, o.Log)
	o.Network.Listen = h.Listen(o.Network.Listen)
	return h, nil
}

// notePromotion keeps the first record of each epoch of the default map. It says which nodes were up
// at the promotion, and later records do not. knowing is held.
func (n *node) notePromotion() {
	if rec, last := n.known.record(protocol.DefaultMap), n.promotion.Load(); last == nil || last.Epoch != rec.Epoch {
		n.promotion.Store(&rec)
	}
}

// holding implements [vip.Node].
type holding struct{ *node }

// Epoch implements [vip.Node].
func (n holding) Epoch() (protocol.Epoch, <-chan struct{}) {
	changed := n.news.Next() // first, so that no change is missed
	if h := n.maps.Get(protocol.DefaultMap); h != nil && h.Replica != nil {
		return h.Replica.OwnEpoch(), changed
	}
	return 0, changed
}

// Confirm implements [vip.Node].
func (n holding) Confirm(ctx context.Context) error {
	r, err := n.replicaOf(protocol.DefaultMap)
	if err != nil {
		return err
	}
	return r.Confirm(ctx)
}

// Others implements [vip.Node]. It asks the primary, and the nodes that were in sync and up at the
// last promotion. So a failover does not wait for the node that has failed.
func (n holding) Others(ctx context.Context) vip.Others {
	rec := n.known.record(protocol.DefaultMap)
	if r, err := n.replicaOf(protocol.DefaultMap); err == nil && r.Record().Version > rec.Version {
		rec = r.Record()
	}
	nodes := n.known.nodes()
	answers := make([]vip.Others, len(nodes)+1) // one more: there may be no nodes
	var asking sync.WaitGroup
	for i, info := range nodes {
		first, u := n.promotion.Load(), info.UUID
		if u != n.dir.UUID() && (u == rec.Primary.UUID || first != nil && first.IsInSync(u) && !first.IsDown(u)) {
			asking.Go(func() { answers[i] = n.ask(ctx, info.Address, rec.IsInSync(u)) })
		}
	}
	asking.Wait()
	return slices.Max(answers)
}

// ask asks one node. If it does not answer and has left the in-sync set, it has stopped or failed.
func (n holding) ask(ctx context.Context, address string, inSync bool) vip.Others {
	switch hb, err := n.peers.heartbeatOf(ctx, address); {
	case err != nil && inSync:
		return vip.Silent
	case err != nil, !n.shares(hb):
		return vip.None
	case hb.VirtualAddress.State == wire.AddressHeld:
		return vip.Held
	}
	return vip.Between
}

// shares returns true if another node has this one's virtual address, or is about to.
func (n holding) shares(hb *wire.Heartbeat) bool {
	return hb.VirtualAddress.Address == n.virtual.Status().Address && hb.VirtualAddress.State != wire.AddressAbsent
}

// IsUsed implements [vip.Node].
func (n holding) IsUsed() bool {
	return slices.ContainsFunc(n.peers.views(nil), func(s peerView) bool { return s.why == "" && s.said != nil && n.shares(s.said) })
}

// Checked implements [vip.Node].
func (n holding) Checked() string {
	address, _ := n.dir.VirtualAddress() // if the file is damaged, the address is checked again
	return address
}

// SetChecked implements [vip.Node].
func (n holding) SetChecked(address string) {
	if err := n.dir.SetVirtualAddress(address); err != nil {
		n.log.Warn().Err(err).Msg("cannot store that the virtual address is free: the next start checks it again")
	}
}
