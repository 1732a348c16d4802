package consensus

import (
	"context"
	"fmt"
	"net/http"
	"slices"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// begunAlready is the reason if another monitor already has a registry.
const begunAlready = "the other monitors already have a registry"

// begin creates the registry if it is this monitor's task now, and returns true if it did.
//
// The registry must never be created twice. So only the monitor with the lowest name creates
// it, and only after all listed monitors have answered that they never belonged to one. A
// monitor that lost its disk cannot create a second one: the others still have theirs.
func (p *Membership) begin() bool {
	voters, why := p.founders()
	switch why {
	case "":
	case begunAlready: // join logs the reason
		return false
	default:
		p.logWaiting(why)
		return false
	}
	if err := p.Store.create(voters); err != nil {
		p.logWaiting(err.Error())
		return false
	}
	p.Log.Info().Strs("monitors", p.names()).Msg("registry created")
	return true
}

// founders returns the first voters, or the reason why the registry cannot be created now.
func (p *Membership) founders() (voters []Member, why string) {
	names := p.names()
	heard := p.answers()
	for _, o := range p.Peers {
		if o.Name == p.Name {
			voters = append(voters, Member{Name: p.Name, ID: p.Store.id(), Address: p.Options.Address})
			continue
		}
		a, asked := heard[o.Name]
		switch {
		case !asked || a.err != nil:
			return nil, fmt.Sprintf("monitor %s at %s has not answered yet, and a new cluster needs all monitors of -peers once", o.Name, o.Address)
		case a.self.Name != o.Name:
			return nil, fmt.Sprintf("monitor %[2]s answers at %[1]s, where -peers has %[3]s", o.Address, a.self.Name, o.Name)
		case a.self.Born:
			return nil, begunAlready
		case !slices.Equal(a.self.Peers, names):
			return nil, fmt.Sprintf("monitor %s was started with -peers %v, and this one with -peers %v", o.Name, a.self.Peers, names)
		}
		voters = append(voters, Member{Name: o.Name, ID: a.self.ID, Address: o.Address})
	}
	if names[0] != p.Name {
		return nil, "monitor " + names[0] + " creates the registry"
	}
	return voters, ""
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

// checkRoom refuses a monitor for which there is no room beside the others.
func checkRoom(members []Member, name string) error {
	if len(members) < wire.MaxMonitors || slices.ContainsFunc(members, func(m Member) bool { return m.Name == name }) {
		return nil
	}
	return problem.Errorf(problem.StaleVersion, "there are %d monitors, and no more are possible: remove one first", len(members))
}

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

// awaitOther waits until another monitor leads. After a transfer of the leadership, this
// monitor may still appear as the leader for a moment.
func (p *Membership) awaitOther(ctx context.Context) (address string, ok bool) {
	ctx, cancel := context.WithTimeout(ctx, leaderWait)
	defer cancel()
	for {
		address, name := p.Store.leaderAddress(), p.Store.LeaderName()
		if address != "" && name != "" && name != p.Name && !p.Store.Leader() {
			return address, true
		}
		if wake.Sleep(ctx, leaderPoll) != nil {
			return "", false
		}
	}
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

// noLeader adds an error code to the registry's errors.
func noLeader(err error) error {
	if err == nil {
		return nil
	}
	return problem.Errorf(problem.NoLeader, "the registry did not apply the change: %v", err)
}
