package consensus

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Voter returns true if this monitor has a vote, as far as it knows. The address does not matter:
// the others may reach it at one that is not its own.
func (p *Membership) Voter() bool {
	id := p.Store.id()
	return slices.ContainsFunc(p.Store.members(), func(m Member) bool { return m.ID == id && m.Voter })
}

// member returns true if this monitor is a voter at its current address, as far as it knows.
func (p *Membership) member() bool {
	id := p.Store.id()
	return slices.ContainsFunc(p.Store.members(), func(m Member) bool {
		return m.ID == id && m.Voter && m.Address == p.Options.Address
	})
}

// join asks the other monitors to make this one a voter, until one succeeds. If none does, it
// logs the leader's reason: the reasons of others change with every round.
func (p *Membership) join(ctx context.Context) {
	heard := p.answers()
	var why error
	for _, o := range p.others() {
		a := heard[o.name]
		if a.err != nil || a.self.Leader == "" { // it knows no leader either
			continue
		}
		ctx, cancel := context.WithTimeout(ctx, joinTimeout)
		err := p.call(ctx, http.MethodPost, a.address, wire.PathJoin, p.introduction(), new(wire.MonitorSelf))
		cancel()
		if err == nil {
			p.Log.Info().Str("through", o.name).Msg("joined the registry")
			return
		}
		if why == nil || problem.CodeOf(err) != problem.NoLeader {
			why = err
		}
	}
	if why != nil {
		p.logWaiting(why.Error())
	}
}

// Join admits a monitor that asks for it: one with a known name that has a new data directory
// or address. A removed monitor is refused, even if -peers still lists it. Only the leader can
// admit monitors.
func (p *Membership) Join(ctx context.Context, who wire.MonitorSelf) error {
	if !slices.ContainsFunc(p.Store.members(), func(m Member) bool { return m.Name == who.Name }) {
		return problem.Errorf(problem.Forbidden, "%s does not belong to the monitors: add it with client -add-monitor %s=%s", who.Name, who.Name, who.Address)
	}
	return p.admit(ctx, who)
}

// Add admits a monitor that an operator names.
func (p *Membership) Add(ctx context.Context, o wire.MonitorOrder) error {
	if err := checkMonitor(o.Name, o.Address); err != nil {
		return err
	}
	who, err := p.meet(ctx, o.Address)
	switch {
	case err != nil:
		return problem.Errorf(problem.BadRequest, "no monitor answers at %s (%v): start it first, with -peers that name it and the others", o.Address, err)
	case who.Name != o.Name:
		return problem.Errorf(problem.BadRequest, "monitor %[2]s answers at %[1]s, not %[3]s", o.Address, who.Name, o.Name)
	}
	who.Address = o.Address
	return p.admit(ctx, who)
}

// admit makes a monitor a voter. It must answer at its address, and no other running monitor
// may have its name.
func (p *Membership) admit(ctx context.Context, who wire.MonitorSelf) error {
	if err := checkMonitor(who.Name, who.Address); err != nil {
		return err
	}
	end, err := p.lockChange(ctx)
	if err != nil {
		return err
	}
	defer end()
	if err := checkRoom(p.Store.members(), who.Name); err != nil {
		return err
	}
	now, err := p.meet(ctx, who.Address)
	mine := p.Store.State().Cluster
	switch {
	case err != nil || now.ID != who.ID:
		return problem.Errorf(problem.BadRequest, "%s does not answer at %s: start it with an -advertise address that the other monitors can reach", who.Name, who.Address)
	case now.Cluster != "" && now.Cluster != mine:
		return problem.Errorf(problem.WrongCluster, "monitor %s belongs to cluster %s, and these to %s: give it an empty data directory", who.Name, now.Cluster, mine)
	}
	if err := now.Program.CheckLevel(who.Name, p.Store.State().Level); err != nil {
		return err
	}
	for _, m := range p.Store.members() {
		if m.Name != who.Name || m.ID == who.ID || m.Address == who.Address {
			continue
		}
		if old, err := p.meet(ctx, m.Address); err == nil && old.ID == m.ID {
			return problem.Errorf(problem.DuplicateNode, "another monitor named %s runs at %s: stop it, or give this one another name", m.Name, m.Address)
		}
	}
	return noLeader(p.Store.admit(ctx, Member{Name: who.Name, ID: who.ID, Address: who.Address}))
}

// checkRoom refuses a monitor for which there is no room beside the others.
func checkRoom(members []Member, name string) error {
	if len(members) < wire.MaxMonitors || slices.ContainsFunc(members, func(m Member) bool { return m.Name == name }) {
		return nil
	}
	return problem.Errorf(problem.StaleVersion, "there are %d monitors, and no more are possible: remove one first", len(members))
}

// checkMonitor refuses a name or an address that no monitor can have.
func checkMonitor(name, address string) error {
	if err := protocol.CheckName("monitor", name); err != nil {
		return err
	}
	if err := protocol.CheckAddress(address); err != nil {
		return err
	}
	return nil
}

// lockChange waits until no other change of the monitors runs. The caller must call end.
func (p *Membership) lockChange(ctx context.Context) (end func(), err error) {
	select {
	case p.changing <- struct{}{}:
		return func() { <-p.changing }, nil
	case <-ctx.Done():
		return nil, problem.Errorf(problem.NoLeader, "another change of the monitors is under way")
	}
}

// admit makes m a voter and removes all others of its name: a monitor that lost its disk has a
// new id. Each step is committed before the next, so that a new leader can continue after any
// of them. Only the leader can admit voters.
func (r *Store) admit(ctx context.Context, m Member) error {
	have := r.members()
	at := slices.IndexFunc(have, func(h Member) bool { return h.ID == m.ID })
	others := slices.DeleteFunc(slices.Clone(have), func(h Member) bool { return h.Name != m.Name || h.ID == m.ID })
	if at >= 0 && have[at].Voter && have[at].Address == m.Address && len(others) == 0 {
		return nil
	}
	id := raft.ServerID(m.ID)
	if at < 0 {
		// Two voters of one name would raise the majority, and the old one may be dead. So the
		// old one is removed first; until then the new one is a non-voter that keeps the name
		// in the registry.
		if err := r.change(ctx, "take in "+m.Name, func(d time.Duration) raft.Future { return r.raft.AddNonvoter(id, raftAddress(m.ID, m.Address), 0, d) }); err != nil {
			return err
		}
	}
	for _, old := range others {
		if err := r.change(ctx, "remove the earlier "+m.Name, func(d time.Duration) raft.Future { return r.raft.RemoveServer(raft.ServerID(old.ID), 0, d) }); err != nil {
			return err
		}
	}
	err := r.change(ctx, "make "+m.Name+" a voter", func(d time.Duration) raft.Future { return r.raft.AddVoter(id, raftAddress(m.ID, m.Address), 0, d) })
	if err != nil {
		return err
	}
	return r.remember(ctx, "monitor-added", fmt.Sprintf("monitor %s is a voter at %s", m.Name, m.Address))
}

// correctAddress updates this voter's address in the registry. Only the leader can call it.
func (r *Store) correctAddress(ctx context.Context) error {
	self, address := r.identity.raftID(), r.transport.LocalAddr()
	for _, s := range r.raft.GetConfiguration().Configuration().Servers {
		if s.ID != self || s.Address == address {
			continue
		}
		err := r.change(ctx, "correct the address of this monitor", func(d time.Duration) raft.Future { return r.raft.AddVoter(self, address, 0, d) })
		if err != nil {
			return err
		}
		m := memberOf(raft.Server{ID: self, Address: address})
		return r.remember(ctx, "monitor-moved", fmt.Sprintf("monitor %s is at %s", m.Name, m.Address))
	}
	return nil
}
