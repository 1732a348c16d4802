package consensus

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// handOverWithin bounds a transfer of the leadership.
const handOverWithin = time.Second

// Remove removes a monitor from the registry. To remove itself, this monitor transfers the
// leadership, and asks the next leader to do it.
func (p *Membership) Remove(ctx context.Context, name string) error {
	if name == p.Name {
		if err := p.mayRemove(ctx, name); err != nil {
			return err
		}
		return p.removeSelf(ctx)
	}
	end, err := p.lockChange(ctx)
	if err != nil {
		return err
	}
	defer end()
	if err := p.mayRemove(ctx, name); err != nil {
		return err
	}
	return noLeader(p.Store.dismiss(ctx, name))
}

// mayRemove returns why a monitor must not be removed now, or nil.
func (p *Membership) mayRemove(ctx context.Context, name string) error {
	voters := p.Store.members()
	if !slices.ContainsFunc(voters, func(m Member) bool { return m.Name == name }) {
		return problem.Errorf(problem.NotFound, "no monitor is named %q", name)
	}
	rest := slices.DeleteFunc(voters, func(m Member) bool { return m.Name == name || !m.Voter })
	p.round(ctx)
	heard, there := p.answers(), 0
	for _, m := range rest {
		if m.Name == p.Name || heard[m.Name].from(m.ID) {
			there++
		}
	}
	if there <= len(rest)/2 {
		return problem.Errorf(problem.WouldLoseData, "without %s the registry would have %d monitors, of which only %d answer: without a majority, no failover is possible", name, len(rest), there)
	}
	return nil
}

// removeSelf transfers the leadership, and asks the new leader to remove this monitor.
func (p *Membership) removeSelf(ctx context.Context) error {
	if err := p.Store.HandOver(ctx, ""); err != nil {
		return noLeader(err)
	}
	address, ok := p.awaitOther(ctx)
	if !ok {
		return problem.Errorf(problem.NoLeader, "%s has transferred the leadership, and there is no new leader yet: repeat the order", p.Name)
	}
	return p.call(ctx, http.MethodDelete, address, wire.PathMonitors+"/"+p.Name, nil, new(wire.Monitors))
}

// dismiss removes every voter of a name. Only the leader can call it, and not for itself.
func (r *Store) dismiss(ctx context.Context, name string) error {
	for _, m := range r.members() {
		if m.Name != name {
			continue
		}
		if err := r.change(ctx, "remove "+name, func(d time.Duration) raft.Future { return r.raft.RemoveServer(raft.ServerID(m.ID), 0, d) }); err != nil {
			return err
		}
	}
	return r.remember(ctx, "monitor-removed", "monitor "+name+" was removed")
}

// HandOver transfers the leadership to the named voter, or to the most advanced one if to is
// "". It returns after this monitor has stopped leading. It does nothing if this monitor does
// not lead.
func (r *Store) HandOver(ctx context.Context, to string) error {
	if r.raft.State() != raft.Leader {
		return nil
	}
	voters := slices.DeleteFunc(r.members(), func(m Member) bool { return !m.Voter || m.ID == r.id() || to != "" && m.Name != to })
	if len(voters) == 0 {
		return errors.New("no other voter can lead")
	}
	ctx, cancel := context.WithTimeout(ctx, handOverWithin)
	defer cancel()
	err := r.await(ctx, func(time.Duration) raft.Future {
		if to == "" {
			return r.raft.LeadershipTransfer()
		}
		return r.raft.LeadershipTransferToServer(raft.ServerID(voters[0].ID), raftAddress(voters[0].ID, voters[0].Address))
	}, func(raft.Future) {})
	if err != nil {
		return fmt.Errorf("hand the leadership over: %w", err)
	}
	return nil
}
