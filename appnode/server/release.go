package server

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// This file releases spare copies. A copy is spare if its map still exists, but the configuration no longer wants
// it on this node. [replicaManager.release] is the only place that deletes a copy of a map that still exists.
//
// The invariant is that a copy is deleted only if the wanted number of other replicas was up and in sync after
// the copy became spare. The configuration alone cannot show that. If the machines of all replicas in sync are
// lost together, no primary is left to change the in-sync set, and the spare copy is the last one. So the node
// asks the primary:
//
//  1. The goroutine [node.confirmStrays] makes a linearizable read at the primary, and then fetches its report. If
//     both confirm the other replicas, it stores a confirmation in the localReplica and wakes [replicaManager.Run].
//  2. Run, which alone stops and deletes copies, checks the confirmation against the newest assignment.
//  3. Run stops the replica and checks again, because a running replica can get in sync at any moment.
//  4. Run deletes the data. It sets the data aside instead if the copy may have writes that the primary lacks.
//
// No lock is held across these steps. Instead a confirmation counts for one version of the configuration only, so
// it is void if the node has been a member meanwhile.
//
// The questions have a goroutine of their own, because a question to a dead primary takes long and Run must open
// replicas meanwhile. The rules themselves are those of [replication.StrayReplica].
// See "Deleting a copy" in pkg/protocol/DESIGN.md.

const (
	// confirmInterval is the least time between two rounds of questions to the primaries.
	confirmInterval = 250 * time.Millisecond
	// confirmTimeout bounds the reads at a primary, and then the request for its report. It is long, because this
	// node may be a former follower and far away.
	confirmTimeout = protocol.AsyncStandbyTimeout
)

// confirmStrays asks the primaries about the spare copies, until ctx ends. While there is such a copy, each answer
// of the leading monitor starts another round.
func (n *node) confirmStrays(ctx context.Context) error {
	m := n.replicas
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-m.straysFound:
		}
		a := m.assignment() // not nil: Assign stores one when it rings
		byPrimary := map[protocol.UUID][]*localReplica{}
		for _, config := range a.Maps {
			if c := m.Get(config.Map); c != nil && c.Replica != nil && m.isStray(config, a) {
				byPrimary[config.Primary.UUID] = append(byPrimary[config.Primary.UUID], c)
			}
		}
		var wg sync.WaitGroup
		for primary, strays := range byPrimary {
			wg.Go(func() { n.confirmAt(ctx, primary, strays, a) })
		}
		wg.Wait()
		_ = wake.Sleep(ctx, confirmInterval)
	}
}

// confirmAt asks one node about the spare copies of the maps whose primary it is in the assignment. It fetches the
// node's report once, after all reads, because the report has all maps of that node.
func (n *node) confirmAt(ctx context.Context, primary protocol.UUID, strays []*localReplica, a *wire.Assignment) {
	address, _ := n.registry.addressOf(primary) // without an address the reads fail
	errs := n.readAt(ctx, address, strays)
	report := sync.OnceValues(func() (*wire.Heartbeat, error) { return n.reportAt(ctx, address) })
	for i, c := range strays {
		err := errs[i]
		var hb *wire.Heartbeat
		if err == nil {
			hb, err = report()
		}
		if err == nil {
			err = n.replicas.acceptConfirmation(c, a, hb)
		}
		if err != nil && ctx.Err() == nil && !c.loggedKept {
			c.loggedKept = true
			n.log.Info().Str("map", c.Name).Str("primary", n.registry.nameOf(primary)).Str("reason", err.Error()).
				Msg("keeping stray replica until the primary confirms the other replicas")
		}
	}
}

// readAt makes a linearizable read of each map at an address, and returns the errors in the order of the copies. An
// empty transaction is such a read. The reads run at the same time, so that a map whose confirm round hangs does
// not hold up the others.
func (n *node) readAt(ctx context.Context, address string, strays []*localReplica) []error {
	ctx, cancel := context.WithTimeout(access.WithPeer(ctx, access.Peer{}), confirmTimeout)
	defer cancel()
	client := rpc.NewClient(rpc.ClientOptions{Dial: n.opts.Network.Dial, Address: address, Conns: 1})
	defer client.Close()
	errs := make([]error, len(strays))
	var reading sync.WaitGroup
	for i, c := range strays {
		reading.Go(func() { _, errs[i] = client.Txn(ctx, &kv.Txn{Map: c.ID}) })
	}
	reading.Wait()
	return errs
}

// reportAt fetches the present report of the node at an address.
func (n *node) reportAt(ctx context.Context, address string) (*wire.Heartbeat, error) {
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()
	hb := new(wire.Heartbeat)
	if err := web.Call(ctx, n.client, http.MethodGet, address, wire.PathProbe, nil, hb); err != nil {
		return nil, fmt.Errorf("fetch the primary's report: %w", err)
	}
	return hb, wire.CheckFormat(hb.V)
}

// isStray reports whether the configuration wants no copy on this node, and has enough others in sync.
//
// The copies of a follower are never spare. After an adoption a follower is in no configuration for a moment, and
// it might need hours to load its copies again.
func (m *replicaManager) isStray(config protocol.MapConfig, a *wire.Assignment) bool {
	o := m.opts.Replica
	return !o.Async && !needsReplica(config, o.Me.UUID) && len(config.InSync) >= a.Settings.ReplicationFactor
}

// strayOf returns what the rules need to know about a copy.
func (m *replicaManager) strayOf(c *localReplica, a *wire.Assignment) replication.StrayReplica {
	return replication.StrayReplica{
		UUID:              m.opts.Replica.Me.UUID,
		Report:            c.Replica.Status(),
		Config:            configOf(a, c.ID),
		ReplicationFactor: a.Settings.ReplicationFactor,
	}
}

// acceptConfirmation asks Run to release a copy, or returns why the copy must be kept. The order of the evidence
// matters: the caller had the assignment before it began the read, and fetched the primary's report after the
// read was answered.
func (m *replicaManager) acceptConfirmation(c *localReplica, a *wire.Assignment, primary *wire.Heartbeat) error {
	s := m.strayOf(c, a)
	confirmation := replication.Confirmation{
		VersionBeforeRead: s.Config.Version,
		By:                protocol.ReplicaIncarnation{UUID: primary.UUID, Incarnation: primary.Incarnation},
		Disk:              primary.Disk,
		Report:            primary.Map(c.ID),
	}
	if err := s.CheckRelease(confirmation); err != nil {
		return err
	}
	c.confirmation.Store(&confirmation)
	m.reconcileNeeded.Notify()
	return nil
}

// release deletes a copy if it has a confirmation that is still valid. If the copy may have acknowledged writes that
// the other replicas lack, it is set aside for the operator instead. Only Run calls it.
func (m *replicaManager) release(c *localReplica) error {
	confirmation := c.confirmation.Swap(nil)
	if confirmation == nil {
		return nil
	}
	if _, ok := m.recheck(c, *confirmation); !ok {
		return nil
	}
	if err := m.stopAndClose(c); err != nil {
		return err
	}
	// Until the replica ended, it could take a newer configuration and get in sync again.
	s, ok := m.recheck(c, *confirmation)
	if !ok {
		return nil // reconcile opens the copy again
	}
	if reason := s.Loss(*confirmation); reason != "" {
		m.opts.Log.Warn().Str("map", c.Name).Str("reason", reason).
			Msg("map is fully replicated elsewhere, quarantining stray replica")
		return m.opts.Dir.Quarantine(c.ID, reason, s.Config.Epoch)
	}
	m.opts.Log.Info().Str("map", c.Name).Msg("map is fully replicated elsewhere, deleting stray replica")
	return m.opts.Dir.Release(c.ID, s.Config.Epoch)
}

// recheck reports whether a confirmation is still valid for the newest assignment.
func (m *replicaManager) recheck(c *localReplica, confirmation replication.Confirmation) (replication.StrayReplica, bool) {
	a := m.assignment()
	s := m.strayOf(c, a)
	return s, s.CheckRelease(confirmation) == nil
}
