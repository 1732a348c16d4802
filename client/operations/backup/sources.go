package backup

import (
	"context"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/wire"
)

const (
	// standbyTimeout is the per-page timeout at a standby, after which the backup falls back to the primary. It also
	// bounds the query for a replica's revision, and the wait for a primary when no monitor is available to replace it.
	standbyTimeout = 3 * time.Second
	// failedPrimaryTimeout bounds the wait for a primary that already failed for another map.
	failedPrimaryTimeout = time.Second
	// replicaTimeout is the per-page timeout at an unconfirmed replica. It is long because this is the last resort.
	replicaTimeout = time.Minute
)

// sources selects the replica from which a backup reads each map, in order of preference:
//
//  1. An in-sync standby, to offload the primary. The primary confirms the first page.
//  2. The primary, which also takes over if the standby fails mid-map.
//  3. The replica with the highest revision, if neither returns a first page. It may be missing acknowledged writes.
//
// Failed nodes are remembered, because timing out on a dead node for each of 1,000 maps would take hours. sources is
// not safe for concurrent use.
type sources struct {
	cluster   Cluster
	inventory wire.Inventory

	failedStandbys  map[string]bool // by address
	failedPrimaries map[string]bool // by name
	unresponsive    map[string]bool // by name
}

func newSources(c Cluster, inventory wire.Inventory) *sources {
	return &sources{
		cluster: c, inventory: inventory,
		failedStandbys: map[string]bool{}, failedPrimaries: map[string]bool{}, unresponsive: map[string]bool{},
	}
}

// latestReader returns a reader for the map's latest state, valid until release is called.
func (s *sources) latestReader(m wire.MapSource) (_ kv.Read, release func()) {
	readPrimary, closePrimary := s.primaryReader(m)
	i := slices.IndexFunc(m.Standbys, func(address string) bool { return !s.failedStandbys[address] })
	if i < 0 {
		return readPrimary, closePrimary
	}
	address := m.Standbys[i]
	readStandby, closeStandby := s.connect(address, m.Map, standbyTimeout)
	release = func() {
		closeStandby()
		closePrimary()
	}
	return func(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
		if !s.failedStandbys[address] {
			if page, err := readStandby(ctx, r); err == nil {
				return page, nil
			}
			s.failedStandbys[address] = true
		}
		return readPrimary(ctx, r)
	}, release
}

// primaryReader returns a reader for the map's primary, valid until release is called. Only the first page gets a
// shortened timeout, because no other replica can continue a partially read map.
func (s *sources) primaryReader(m wire.MapSource) (_ kv.Read, release func()) {
	primary, release := s.cluster.Primary(m.Map)
	return func(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
		var timeout time.Duration
		switch {
		case r.At != 0: // a later page or an earlier revision, which have no fallback
		case s.inventory.Restarted:
			return nil, problem.Errorf(problem.NoPrimary, "%s knows of no primary, and its own replica is unreadable",
				s.inventory.SourceNode)
		case s.failedPrimaries[m.Primary]:
			timeout = failedPrimaryTimeout
		case s.inventory.SourceNode != "":
			timeout = standbyTimeout
		}
		if timeout > 0 {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, timeout)
			defer cancel()
		}
		page, err := primary.Range(ctx, r)
		if err != nil {
			s.failedPrimaries[m.Primary] = true
		}
		if err != nil && ctx.Err() != nil && timeout > 0 {
			return nil, problem.Errorf(problem.NoPrimary, "no primary responded within %s", timeout)
		}
		return page, err
	}, release
}

// latestReplica returns the node whose replica has the highest revision, or "" if none responds.
func (s *sources) latestReplica(ctx context.Context, m wire.MapSource) (latest string) {
	var highest kv.Revision
	for _, node := range m.Replicas {
		if s.unresponsive[node] {
			continue
		}
		r := staleRead(node, m.Map)
		r.Key = "\x00" // any single key yields the revision
		read, release := s.replicaReader(node, m.Map, standbyTimeout)
		page, err := read(ctx, &r)
		release()
		if err != nil {
			s.unresponsive[node] = problem.CodeOf(err) == "" // a rejection concerns only this map
			continue
		}
		page.Close()
		if page.Revision > highest {
			latest, highest = node, page.Revision
		}
	}
	return latest
}

// staleRead returns a stale read request for a node's replica.
func staleRead(node string, id protocol.MapID) kv.RangeRequest {
	return kv.RangeRequest{Map: id, Source: kv.ForBackup, Consistency: kv.Stale, Node: node}
}

// replicaReader is like connect, but takes a node name.
func (s *sources) replicaReader(node string, id protocol.MapID, timeout time.Duration) (_ kv.Read, release func()) {
	return s.connect(s.inventory.Addresses[node], id, timeout)
}

// connect returns a reader for one address with a per-page timeout, valid until release is called.
func (s *sources) connect(address string, id protocol.MapID, timeout time.Duration) (_ kv.Read, release func()) {
	o := s.cluster.Standby
	o.Address, o.Map = address, id
	client := rpc.NewClient(o)
	return func(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		return client.Range(ctx, r)
	}, client.Close
}
