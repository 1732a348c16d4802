package replica

import (
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/invalidation"
)

// This file maintains the table on which local proxies base their cached reads. Two rules keep the promise of its validity:
//   - The store reports a change while it evaluates or applies the record. A primary has therefore invalidated a key before
//     it sends the write, and a standby before it counts the write as applied.
//   - The state is published before every release of the core lock. A standby has therefore withdrawn its validity before
//     it can acknowledge a record.

// InvalidationTable returns the address of the replica's table, which the first call creates in memory. It fails with the
// code out_of_memory if the node's tables have used up their budget.
func (r *Replica) InvalidationTable(memory invalidation.SharedMemory) (invalidation.Address, error) {
	core := r.core.lock()
	defer core.unlock()
	if core.closed {
		return invalidation.Address{}, problem.RetryLater(problem.NotPrimary, "the replica on %s has stopped", r.opts.Name)
	}

	if r.records.changes.Table() == nil {
		table, err := r.opts.Shared.createTable(memory, r.opts.Name)
		if err != nil {
			return invalidation.Address{}, err
		}
		r.records.changes.SetTable(table)
		core.beforeUnlock = func() { table.Publish(r.tableState(core)) }
	}
	return r.records.changes.Table().Address(), nil
}

func (r *Replica) tableState(core *lockedCore) invalidation.State {
	validUntil := core.ReadableUntil(r.records.publishedSeq(core))
	if validUntil == 0 || core.closed {
		return invalidation.State{}
	}

	clock := core.PrimaryClockAtBoot()
	if core.Primary() != nil {
		clock = r.clock.atBoot()
	}
	return invalidation.State{ValidUntil: validUntil, ClockAtBoot: clock, Revision: r.records.applied.Revision()}
}

// createTable creates a table within the node's budget. [Replica.shutdown] returns its share.
func (s *Shared) createTable(memory invalidation.SharedMemory, node string) (*invalidation.Table, error) {
	limit := quota.BudgetsFor(s.Memory().Total).Tables / invalidation.TableBytes
	if s.tables.Add(1) > limit {
		s.tables.Add(-1)
		return nil, problem.Errorf(problem.OutOfMemory,
			"%s has memory for the cached reads of only %d maps: raise its --memory", node, limit)
	}

	table, err := invalidation.Create(memory, node)
	if err != nil {
		s.tables.Add(-1)
	}
	return table, err
}
