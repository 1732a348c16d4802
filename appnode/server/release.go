package server

import (
	"context"
	"sync"
	"time"

	"understudy.example/appnode/replication"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/wire"
)

// This file releases stray replicas. A replica is stray if its map still exists but the configuration no longer places
// it on this node. [replicaManager.release] is the only code that deletes a replica of an existing map.
//
// The invariant is that a replica is deleted only if, after it became stray, enough other replicas to meet the
// replication factor were up and in sync. The configuration alone cannot prove this: if all in-sync replicas are lost
// together, no primary remains to update the in-sync set, and the stray replica is the last one. The node therefore
// checks with the primary:
//
//  1. [strayConfirmer.Run] performs a linearizable read on the primary and then fetches its report. If both confirm the
//     other replicas, it stores a confirmation in the localReplica and wakes [replicaManager.Run].
//  2. The manager, which alone stops and deletes replicas, checks the confirmation against the latest assignment.
//  3. It stops the replica and checks again, because a running replica can rejoin the in-sync set at any moment.
//  4. It deletes the data, or quarantines it if the replica may have writes that the primary lacks.
//
// No lock is held across these steps. Instead, a confirmation is valid for a single configuration version, so it is
// invalidated if the node has been a member in the meantime.
//
// Confirmation runs on its own goroutine, because a request to a dead primary is slow and must not keep the manager from
// opening replicas. The rules are implemented by [replication.StrayReplica]. See "Deleting stray replicas" in
// PROTOCOL.md.

const (
	// confirmInterval is the minimum interval between rounds of confirmation requests.
	confirmInterval = 250 * time.Millisecond
	// confirmTimeout bounds the reads on a primary and, separately, the request for its report. It is long because this
	// node may be a remote, former asynchronous standby.
	confirmTimeout = protocol.AsyncStandbyTimeout
)

// strayConfirmer collects the evidence that the [replicaManager] needs to release a stray replica.
type strayConfirmer struct {
	env
	registry *registryCache
	replicas *replicaManager
}

// Run asks the primaries to confirm stray replicas until ctx is done. While any stray exists, each response
// from the monitor leader triggers another round.
func (c *strayConfirmer) Run(ctx context.Context) error {
	m := c.replicas
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-m.straysFound:
		}
		a := m.assignment() // non-nil: Assign stores it when it notifies
		byPrimary := map[protocol.UUID][]*localReplica{}
		for _, config := range a.Maps {
			if lr := m.Get(config.Map); lr != nil && lr.Replica != nil && m.isStray(config, a) {
				byPrimary[config.Primary.UUID] = append(byPrimary[config.Primary.UUID], lr)
			}
		}
		var wg sync.WaitGroup
		for primary, strays := range byPrimary {
			wg.Go(func() { c.confirmWithPrimary(ctx, primary, strays, a) })
		}
		wg.Wait()
		_ = wake.Sleep(ctx, confirmInterval)
	}
}

// confirmWithPrimary asks primary to confirm the stray replicas of the maps that it leads in a. It fetches the
// primary's report once, after all reads, because the report covers all of that node's maps.
func (c *strayConfirmer) confirmWithPrimary(
	ctx context.Context, primary protocol.UUID, strays []*localReplica, a *wire.Assignment,
) {
	address, _ := c.registry.nodeAddress(primary) // without an address the reads fail
	errs := c.readFromPrimary(ctx, address, strays)
	report := sync.OnceValues(func() (*wire.Heartbeat, error) {
		return requestHeartbeat(ctx, c.client, address, wire.PathProbe, confirmTimeout)
	})
	confirm := func(lr *localReplica, readErr error) error {
		if readErr != nil {
			return readErr
		}
		hb, err := report()
		if err != nil {
			return err
		}
		return c.replicas.acceptConfirmation(lr, a, hb)
	}

	for i, lr := range strays {
		err := confirm(lr, errs[i])
		if err != nil && ctx.Err() == nil && !lr.retentionLogged {
			lr.retentionLogged = true
			c.log.Info().Str("map", lr.Name).Str("primary", c.registry.nodeName(primary)).Str("reason", err.Error()).
				Msg("keeping stray replica until the primary confirms the other replicas")
		}
	}
}

// readFromPrimary performs a linearizable read (an empty transaction) of each map at address, and returns the errors in
// the order of strays. The reads run concurrently, so that one map's stalled read-index round does not block the
// others.
func (c *strayConfirmer) readFromPrimary(ctx context.Context, address string, strays []*localReplica) []error {
	ctx, cancel := context.WithTimeout(access.WithPeer(ctx, access.Peer{}), confirmTimeout)
	defer cancel()
	client := rpc.NewClient(rpc.ClientOptions{Dial: c.opts.Network.Dial, Address: address, Conns: 1})
	defer client.Close()
	errs := make([]error, len(strays))
	var wg sync.WaitGroup
	for i, lr := range strays {
		wg.Go(func() { _, errs[i] = client.Txn(ctx, &kv.Txn{Map: lr.ID}) })
	}
	wg.Wait()
	return errs
}

// isStray reports whether config places no replica on this node and has enough other replicas in sync.
//
// An asynchronous standby's replicas are never stray. After a registry rebuild it is briefly absent from all
// configurations, and reloading its replicas could take hours.
func (m *replicaManager) isStray(config protocol.MapConfig, a *wire.Assignment) bool {
	o := m.opts.Replica
	return !o.Async && !needsReplica(config, o.Self.UUID) && len(config.InSync) >= a.Settings.ReplicationFactor
}

// describeStray returns the input to the release rules for lr.
func (m *replicaManager) describeStray(lr *localReplica, a *wire.Assignment) replication.StrayReplica {
	return replication.StrayReplica{
		UUID:              m.opts.Replica.Self.UUID,
		Report:            lr.Replica.Status(),
		Config:            findConfig(a, lr.ID),
		ReplicationFactor: a.Settings.ReplicationFactor,
	}
}

// acceptConfirmation asks Run to release lr, or returns the reason it must be kept. The order of the evidence matters:
// the caller must have obtained a before starting the read, and fetched the primary's report after the read completed.
func (m *replicaManager) acceptConfirmation(lr *localReplica, a *wire.Assignment, primary *wire.Heartbeat) error {
	stray := m.describeStray(lr, a)
	confirmation := replication.Confirmation{
		VersionBeforeRead: stray.Config.Version,
		Sender:            protocol.ReplicaIncarnation{UUID: primary.UUID, Incarnation: primary.Incarnation},
		Disk:              primary.Disk,
		Report:            primary.Map(lr.ID),
	}
	if err := stray.CheckRelease(confirmation); err != nil {
		return err
	}
	lr.confirmation.Store(&confirmation)
	m.reconcileNeeded.Notify()
	return nil
}

// release deletes lr if it has a confirmation that is still valid. If lr may hold acknowledged writes that the other
// replicas lack, it is quarantined for the operator instead. It is called only by Run.
func (m *replicaManager) release(lr *localReplica) error {
	confirmation := lr.confirmation.Swap(nil)
	if confirmation == nil {
		return nil
	}
	if _, ok := m.recheck(lr, *confirmation); !ok {
		return nil
	}
	if err := m.stopAndClose(lr); err != nil {
		return err
	}
	// Until it stopped, the replica could have accepted a newer configuration and rejoined the in-sync set.
	stray, ok := m.recheck(lr, *confirmation)
	if !ok {
		return nil // reconcile reopens the replica
	}
	if reason := stray.DescribeLoss(*confirmation); reason != "" {
		m.opts.Log.Warn().Str("map", lr.Name).Str("reason", reason).
			Msg("map is fully replicated elsewhere, quarantining stray replica")
		return m.opts.Dir.Quarantine(lr.ID, reason, stray.Config.Epoch)
	}
	m.opts.Log.Info().Str("map", lr.Name).Msg("map is fully replicated elsewhere, deleting stray replica")
	return m.opts.Dir.Release(lr.ID, stray.Config.Epoch)
}

// recheck reports whether a confirmation is still valid under the latest assignment.
func (m *replicaManager) recheck(lr *localReplica, confirmation replication.Confirmation) (replication.StrayReplica, bool) {
	a := m.assignment()
	stray := m.describeStray(lr, a)
	return stray, stray.CheckRelease(confirmation) == nil
}
