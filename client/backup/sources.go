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
	// standbyTimeout is how long a standby may take for a page. After that, the backup reads from the primary. It also
	// bounds the question for a copy's revision, and the wait for a primary while no monitor could replace it.
	standbyTimeout = 3 * time.Second
	// failedPrimaryTimeout bounds the wait for a primary that has failed for an earlier map.
	failedPrimaryTimeout = time.Second
	// replicaTimeout is how long an unconfirmed copy may take for a page. It is long, because no other source is left.
	replicaTimeout = time.Minute
)

// sources chooses where one backup reads each map. It tries these in turn:
//
//  1. A standby in sync, to spare the primary. The primary confirms the first page.
//  2. The primary. It also continues a map if the standby fails.
//  3. The copy with the highest revision, if neither gives a first page. It may lack acknowledged writes.
//
// It remembers the nodes that have failed. To wait for a dead node again for each of 1,000 maps would take hours. It
// is not safe for concurrent use.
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

// confirmed returns a function that reads the newest state of a map, until end is called.
func (s *sources) confirmed(m wire.MapSource) (_ kv.Read, end func()) {
	atPrimary, endPrimary := s.primary(m)
	i := slices.IndexFunc(m.Standbys, func(address string) bool { return !s.failedStandbys[address] })
	if i < 0 {
		return atPrimary, endPrimary
	}
	address := m.Standbys[i]
	atStandby, endStandby := s.connect(address, m.Map, standbyTimeout)
	end = func() {
		endStandby()
		endPrimary()
	}
	return func(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
		if !s.failedStandbys[address] {
			if page, err := atStandby(ctx, r); err == nil {
				return page, nil
			}
			s.failedStandbys[address] = true
		}
		return atPrimary(ctx, r)
	}, end
}

// primary returns a function that reads at the primary of a map, until end is called. Only the wait for the first
// page is ever cut short, because no other copy can continue a map that is begun.
func (s *sources) primary(m wire.MapSource) (_ kv.Read, end func()) {
	primary, end := s.cluster.Primary(m.Map)
	return func(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
		var timeout time.Duration
		switch {
		case r.At != 0: // This is a later page.
		case s.inventory.Restarted:
			return nil, problem.Errorf(problem.NoPrimary, "%s knows of no primary, and its own replica is unreadable",
				s.inventory.ByNode)
		case s.failedPrimaries[m.Primary]:
			timeout = failedPrimaryTimeout
		case s.inventory.ByNode != "":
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
	}, end
}

// latestReplica returns the node whose copy of a map has the highest revision, or "" if no copy answers.
func (s *sources) latestReplica(ctx context.Context, m wire.MapSource) (latest string) {
	var highest kv.Revision
	for _, node := range m.Replicas {
		if s.unresponsive[node] {
			continue
		}
		r := staleRead(node, m.Map)
		r.Key = "\x00" // Any one key gives the revision.
		read, end := s.replicaAt(node, m.Map, standbyTimeout)
		page, err := read(ctx, &r)
		end()
		if err != nil {
			s.unresponsive[node] = problem.CodeOf(err) == "" // A refusal is only about this map.
			continue
		}
		page.Close()
		if page.Revision > highest {
			latest, highest = node, page.Revision
		}
	}
	return latest
}

// staleRead returns the request for the copy of a node as it is.
func staleRead(node string, id protocol.MapID) kv.RangeRequest {
	return kv.RangeRequest{Map: id, Source: kv.ForBackup, Consistency: kv.Stale, Node: node}
}

// replicaAt is connect for the name of a node.
func (s *sources) replicaAt(node string, id protocol.MapID, timeout time.Duration) (_ kv.Read, end func()) {
	return s.connect(s.inventory.Addresses[node], id, timeout)
}

// connect returns a function that reads at one address, with a timeout for each page, until end is called.
func (s *sources) connect(address string, id protocol.MapID, timeout time.Duration) (_ kv.Read, end func()) {
	o := s.cluster.Standby
	o.Address, o.Map = address, id
	client := rpc.NewClient(o)
	return func(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		return client.Range(ctx, r)
	}, client.Close
}
