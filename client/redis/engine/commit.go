package engine

import (
	"errors"
	"slices"
	"time"

	"understudy.example/client/redis/collection"
	"understudy.example/client/redis/resp"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/reroute"
)

// This file implements the validation and write phases of a [group].

// subgroup is a set of batches that commit or fail together, because one of them has written a key that another uses.
// Each subgroup is a nested transaction with its own conditions, so a conflict on one key does not repeat the work on
// others. A batch that only reads is validated with its subgroup too, because it may have seen an uncommitted write.
type subgroup struct {
	batches   []*batch
	changes   []*collection.Change
	hasClaims bool // its transaction reserves keys if it has a conflict
}

// commit sends the subgroups, and the claims of the blocked batches, in one transaction. It finishes the batches that
// succeed or fail permanently, and returns the transaction's error.
func (g *group) commit() error {
	t := &kv.Txn{Map: g.mapID}
	var pending []*subgroup
	for _, s := range g.formSubgroups() {
		switch nested, err := g.transactionOf(s); {
		case errors.Is(err, reroute.ErrWithdrawn):
			return err
		case err != nil:
			g.handleFailure(s, err)
			return err
		case len(nested.Then) == 0 && s.usesOnlySnapshot():
			g.succeed(s, 0)
		default:
			pending = append(pending, s)
			t.Then = append(t.Then, nestedOp(nested))
		}
	}
	t.Then = g.appendHeadroom(t.Then)
	for _, b := range g.blocked {
		t.Then = g.reservations.appendClaims(t.Then, b)
	}

	var res *kv.TxnResult
	var err error
	if len(t.Then) > 0 {
		res, err = g.engine.txn(g.ctx, t)
	}
	if errors.Is(err, reroute.ErrWithdrawn) {
		return err
	}

	if problem.CodeOf(err) == problem.OutcomeUnknown {
		g.engine.options.Log.Error().Err(err).Msg("failed to learn the outcome of Redis writes")
	}
	for i, s := range pending {
		if err == nil && res.Op(i).Txn.Succeeded {
			g.succeed(s, res.Replicas)
		} else {
			g.handleFailure(s, err)
		}
	}
	for _, b := range g.blocked {
		// A full map or a read-only login cannot claim. If there were subgroups, one of them may be the cause instead.
		if resp.IsRejection(err) && len(pending) == 0 {
			b.cannotClaim = true
		}
		g.setBack(b)
	}
	return err
}

// formSubgroups divides the executed batches into the connected components of "uses the same modified key".
func (g *group) formSubgroups() []*subgroup {
	users := map[*Item]*batch{}
	subgroups := make([]*subgroup, len(g.executed))
	for i, b := range g.executed {
		b.subgroup = &subgroup{batches: []*batch{b}}
		subgroups[i] = b.subgroup

		for _, access := range b.accesses {
			if other := users[access.item]; other != nil {
				other.subgroup.absorb(b.subgroup)
			} else if access.item.writes > 0 {
				users[access.item] = b
			}
		}
	}
	return slices.DeleteFunc(subgroups, func(s *subgroup) bool { return len(s.batches) == 0 })
}

func (s *subgroup) absorb(other *subgroup) {
	if other == s {
		return
	}
	for _, b := range other.batches {
		b.subgroup = s
	}
	s.batches = append(s.batches, other.batches...)
	other.batches = nil
}

// usesOnlySnapshot reports whether all of s's items come from the group's first read. That read began after the batches had
// arrived, so if s writes nothing, it takes effect there and needs no commit.
func (s *subgroup) usesOnlySnapshot() bool {
	for _, b := range s.batches {
		if slices.ContainsFunc(b.accesses, func(access itemAccess) bool { return access.item.stored.isLate }) {
			return false
		}
	}
	return true
}

// transactionOf returns the transaction that validates and applies a subgroup. It fails if pages cannot be staged.
func (g *group) transactionOf(s *subgroup) (*kv.Txn, error) {
	// Subscribers get messages in the order of the operations.
	slices.SortFunc(s.batches, func(x, y *batch) int { return x.index - y.index })

	t := new(kv.Txn)
	included := map[*Item]bool{}
	for _, b := range s.batches {
		for _, access := range b.accesses {
			it := access.item
			if included[it] {
				continue
			}
			included[it] = true

			if err := g.addItem(t, s, it); err != nil {
				return nil, err
			}
		}
	}

	// Only writers reserve keys, because a read-only login could not.
	writes := len(t.Then) > 0
	for _, b := range s.batches {
		b.noteDuration(time.Since(g.started))
		t.Then = g.reservations.appendReleases(t.Then, b)
		if writes {
			t.Else = g.reservations.appendClaims(t.Else, b)
			t.Else = g.reservations.appendMapClaim(t.Else, b)
		}
	}
	s.hasClaims = len(t.Else) > 0
	return t, nil
}

// addItem adds an item's conditions and writes to the transaction of s.
func (g *group) addItem(t *kv.Txn, s *subgroup, it *Item) error {
	t.If = it.appendUnchanged(t.If)
	if it.writes == 0 {
		return nil
	}

	value, change := it.encode(g.engine.options.Geometry)
	t.If = append(t.If, notReserved(it.Key, it.ticket))
	t.Then = it.appendWrite(t.Then, value)
	if change == nil {
		return nil
	}

	s.changes = append(s.changes, change)
	return g.addChange(t, change)
}

func (g *group) succeed(s *subgroup, replicas int) {
	for _, change := range s.changes {
		g.engine.pages.apply(change)
	}

	for _, b := range s.batches {
		if len(b.writeSet) > 0 {
			b.replicas = replicas
		}
		b.finish(b.executed, nil)
	}
}

// handleFailure handles a subgroup that had a conflict, if err is nil, or whose transaction failed with err.
func (g *group) handleFailure(s *subgroup, err error) {
	for _, b := range s.batches {
		switch {
		case err == nil:
			g.setBack(b)
		case resp.IsRejection(err) && b.alone && s.hasClaims: // On a full map, the program may fit although its claims do not.
			b.cannotClaim = true
		case problem.CodeOf(err) == problem.OutOfMemory && b.alone && g.handleFullMap(b):
		case resp.IsRejection(err):
			b.handleRejection(err)
		default:
			b.finish(0, err)
		}
	}
}

// setBack records that a batch must be tried again, or fails it if that has gone on for too long.
func (g *group) setBack(b *batch) {
	if b.firstSetback.IsZero() {
		b.firstSetback = time.Now()
		return
	}

	switch elapsed := time.Since(b.firstSetback); {
	case elapsed >= maxContentionTime:
		b.finish(0, errContended)
	case elapsed >= maxContentionTime/10: // The conflicts may be those of another program in its subgroup.
		b.isolate()
	}
}
