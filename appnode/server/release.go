package server

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	protocolreplica "understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// A node deletes a copy of a map that still exists in one place only: [heldMaps.release].
//
// The registry says when a copy may be unneeded, but it cannot say that the other copies exist. If all
// their machines are lost together, no primary is left to change the in-sync set. So the goroutine
// [node.confirmSpares] asks the primary, and stores the answer in the heldMap. [heldMaps.Run], which owns
// the replicas, then stops the replica and decides again with the newest configuration. An answer counts
// for one version only, so it is void if the node has become a member meanwhile.
//
// The questions have a goroutine of their own because a dead primary answers slowly, and Run must open
// replicas meanwhile. They use only requests that release 0.1.0 answers.

const (
	// confirmPause is the time between two rounds of questions to the primaries.
	confirmPause = 250 * time.Millisecond
	// confirmTimeout bounds the reads at a primary, and then the request for its report. A former follower
	// may be far away.
	confirmTimeout = protocol.FollowerSilence
)

// isSpare returns true if the registry lists all wanted copies of a map at other nodes. A follower keeps its
// copies: it is in no record for a moment after an adoption, and may need hours to load them again.
func (m *heldMaps) isSpare(rec protocol.MapConfig, a *wire.Assignment) bool {
	me := m.opts.Replica
	return !me.Follower && !holds(rec, me.Me.UUID) && len(rec.InSync) >= a.Settings.WantCopies
}

// spare returns what the rules need to know about a copy.
func (m *heldMaps) spare(h *heldMap, a *wire.Assignment) protocolreplica.Spare {
	return protocolreplica.Spare{
		UUID: m.opts.Replica.Me.UUID, Own: h.Replica.Status(), Config: recordOf(a, h.ID), WantCopies: a.Settings.WantCopies,
	}
}

// confirmSpares asks the primaries about the copies that the registry does not need. While there is such
// a copy, each answer of the leading monitor starts another round.
func (n *node) confirmSpares(ctx context.Context) error {
	m := n.maps
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-m.spares:
		}
		a := m.assignment()
		byPrimary := map[protocol.UUID][]*heldMap{}
		for _, rec := range a.Maps {
			if h := m.Get(rec.Map); h != nil && h.Replica != nil && m.isSpare(rec, a) {
				byPrimary[rec.Primary.UUID] = append(byPrimary[rec.Primary.UUID], h)
			}
		}
		var asking sync.WaitGroup
		for primary, copies := range byPrimary {
			asking.Go(func() { n.confirmAt(ctx, primary, copies, a) })
		}
		asking.Wait()
		_ = wake.Sleep(ctx, confirmPause)
	}
}

// confirmAt asks one node about all copies whose primary it is in a. One report serves them all, because
// it has all maps of that node.
func (n *node) confirmAt(ctx context.Context, primary protocol.UUID, copies []*heldMap, a *wire.Assignment) {
	address, _ := n.known.addressOf(primary) // without an address the reads fail
	errs := n.readAt(ctx, address, copies)
	report := sync.OnceValues(func() (*wire.Heartbeat, error) { return n.reportAt(ctx, address) })
	for i, h := range copies {
		err := errs[i]
		var hb *wire.Heartbeat
		if err == nil {
			hb, err = report()
		}
		if err == nil {
			err = n.maps.confirm(h, a, hb)
		}
		if err != nil && ctx.Err() == nil && !h.keptLogged {
			h.keptLogged = true
			n.log.Info().Str("map", h.Name).Str("primary", n.known.nameOf(primary)).Str("reason", err.Error()).
				Msg("keeping this copy of the map until the primary confirms the others")
		}
	}
}

// readAt makes a linearizable read of each map at an address, and returns the errors in the order of the
// maps. An empty transaction is such a read. The reads run at the same time, so that a map without a
// confirm round does not hold up the others.
func (n *node) readAt(ctx context.Context, address string, copies []*heldMap) []error {
	ctx, cancel := context.WithTimeout(access.WithPeer(ctx, access.Peer{}), confirmTimeout)
	defer cancel()
	client := rpc.NewClient(rpc.ClientOptions{Dial: n.opts.Network.Dial, Address: address, Conns: 1})
	defer client.Close()
	errs := make([]error, len(copies))
	var reading sync.WaitGroup
	for i, h := range copies {
		reading.Go(func() { _, errs[i] = client.Txn(ctx, &kv.Txn{Map: h.ID}) })
	}
	reading.Wait()
	return errs
}

// reportAt returns the present report of the node at an address.
func (n *node) reportAt(ctx context.Context, address string) (*wire.Heartbeat, error) {
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()
	hb := new(wire.Heartbeat)
	if err := web.Call(ctx, n.client, http.MethodGet, address, wire.PathProbe, nil, hb); err != nil {
		return nil, fmt.Errorf("fetch the primary's report: %w", err)
	}
	return hb, wire.CheckFormat(hb.V)
}

// confirm has Run release a copy, or returns why it must be kept. The node had a before it began the
// read, and fetched the primary's report after the answer.
func (m *heldMaps) confirm(h *heldMap, a *wire.Assignment, primary *wire.Heartbeat) error {
	s := m.spare(h, a)
	c := protocolreplica.Confirmation{
		Asked: s.Config.Version, By: protocol.ReplicaBoot{UUID: primary.UUID, Boot: primary.Boot},
		Disk: primary.Disk, Report: primary.Map(h.ID),
	}
	if err := s.CheckRelease(c); err != nil {
		return err
	}
	h.confirmed.Store(&c)
	m.wake.Ring()
	return nil
}

// release deletes a copy if the primary has confirmed the others. If the copy may have acknowledged writes
// that they lack, it is set aside for the operator.
func (m *heldMaps) release(h *heldMap) error {
	c := h.confirmed.Swap(nil)
	if c == nil {
		return nil
	}
	if _, ok := m.releasable(h, *c); !ok {
		return nil
	}
	if err := m.end(h); err != nil {
		return err
	}
	// Until it ended, the replica could take a newer configuration and get in sync again.
	s, ok := m.releasable(h, *c)
	if !ok {
		return nil // follow opens it again
	}
	if why := s.Loss(*c); why != "" {
		m.opts.Log.Warn().Str("map", h.Name).Str("reason", why).Msg("other nodes hold all copies of the map, setting this one aside")
		return m.opts.Dir.SetAside(h.ID, why, s.Config.Epoch)
	}
	m.opts.Log.Info().Str("map", h.Name).Msg("other nodes hold all copies of the map, deleting this one")
	return m.opts.Dir.Release(h.ID, s.Config.Epoch)
}

// releasable reports whether a confirmation still holds for the registry's newest state.
func (m *heldMaps) releasable(h *heldMap, c protocolreplica.Confirmation) (protocolreplica.Spare, bool) {
	a := m.assignment()
	s := m.spare(h, a)
	return s, s.CheckRelease(c) == nil
}
