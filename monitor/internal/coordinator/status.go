package coordinator

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// unsure is why a monitor that has just started cannot say that there is no such map.
const unsure = "this monitor does not know the cluster yet: ask again in a moment"

// Cluster returns the cluster's status. While this monitor has not applied all earlier commands, it
// names no leader: others have a newer state.
func (c *Coordinator) Cluster() wire.Cluster {
	leader := c.opts.Registry.LeaderName()
	out := wire.Cluster{Term: c.opts.Registry.Term(), Maps: []wire.MapView{}, Nodes: []wire.NodeView{}}
	// After the coordinator has stopped, only the monitors are listed.
	_ = c.do(func(now time.Time) {
		c.monitor.RegistryStuck(c.stuck(leader))
		if c.behind || leader == c.opts.Name && !c.leads {
			leader = ""
		}
		out.Cluster, out.Settings, out.Level = c.reg.Cluster, c.reg.Settings, c.reg.Level
		s := c.status(now)
		for id := range c.reg.Maps {
			out.Maps = append(out.Maps, s.mapView(id))
		}
		for _, n := range s.nodes {
			out.Nodes = append(out.Nodes, s.nodeView(n))
		}
		out.Refused = s.refused()
	})
	protocol.SortMaps(out.Maps, func(m wire.MapView) string { return m.Name })
	out.Leader, out.Unknown = leader, c.opts.Membership.Waiting()
	out.Monitors = c.opts.Membership.Views(leader)
	return out
}

// MapView returns the status of a map.
func (c *Coordinator) MapView(name string) (view wire.MapView, err error) {
	var refusal error
	err = c.do(func(now time.Time) {
		var rec protocol.MapConfig
		if rec, refusal = c.reg.MapNamed(name); refusal == nil {
			view = c.status(now).mapView(rec.Map)
		} else if c.behind || c.reg.Cluster == "" {
			refusal = problem.Errorf(problem.NoLeader, "%s", unsure)
		}
	})
	if err == nil && refusal != nil {
		err = refusal
	}
	return view, err
}

// Witnesses returns the last report of every node, including refused ones.
func (c *Coordinator) Witnesses() (wire.Witnesses, error) {
	var out wire.Witnesses
	err := c.do(func(now time.Time) {
		out = wire.Witnesses{Cluster: c.reg.Cluster, Heard: witnessesOf(c.monitor.Witnesses(now))}
	})
	return out, err
}

func witnessesOf(heard []failover.Witness) []wire.Witness {
	out := make([]wire.Witness, 0, len(heard))
	for _, h := range heard {
		w := wire.Witness{
			Name: h.Name, UUID: h.UUID, Address: h.Address, Cluster: h.Cluster, State: h.State,
			AgoMS: h.Ago.Milliseconds(), There: h.There, Why: h.Why, Maps: append([]protocol.MapReport{}, h.Maps...),
		}
		protocol.SortMaps(w.Maps, func(m protocol.MapReport) string { return m.Name })
		out = append(out, w)
	}
	return out
}

// Explain returns for every map which nodes could take over, and what would happen if its
// primary failed now.
func (c *Coordinator) Explain() (wire.Explain, error) {
	out := wire.Explain{Maps: []wire.Explanation{}, Unknown: c.opts.Membership.Waiting()}
	leader := c.opts.Registry.LeaderName()
	err := c.do(func(now time.Time) {
		c.monitor.RegistryStuck(c.stuck(leader))
		out.Cluster, out.Paused, out.Leads = c.reg.Cluster, c.reg.Settings.Paused, c.leads
		for id := range c.reg.Maps {
			out.Maps = append(out.Maps, explanation(c.reg.Maps[id], c.monitor.Explain(id, now)))
		}
	})
	protocol.SortMaps(out.Maps, func(m wire.Explanation) string { return m.Name })
	return out, err
}

func explanation(rec protocol.MapConfig, x failover.Explanation) wire.Explanation {
	out := wire.Explanation{
		Map: rec.Map, Name: rec.Name, Primary: x.Primary, Rule: x.Rule, When: x.When, Does: x.Do,
		IfPrimaryDied: wire.IfPrimaryDied{
			Candidate: x.Candidate, Reason: x.Reason, Loss: x.Loss,
			CrashedMS: x.Crashed.Milliseconds(), SilentMS: x.Silent.Milliseconds(),
		},
		Nodes: []wire.NodeProspect{},
	}
	for _, n := range x.Nodes {
		out.Nodes = append(out.Nodes, wire.NodeProspect{Name: n.Name, InSync: n.InSync, CanBePromoted: n.Can, Why: n.Why})
	}
	return out
}

// Hears returns the age of each node's last heartbeat to this monitor, in milliseconds.
func (c *Coordinator) Hears() map[string]int64 {
	heard := map[string]int64{}
	// a stopping monitor returns an empty map
	_ = c.do(func(now time.Time) {
		for _, n := range c.monitor.Nodes() {
			if !n.Down && !n.LastHeartbeat.IsZero() {
				heard[n.Entry.Name] = now.Sub(n.LastHeartbeat).Milliseconds()
			}
		}
	})
	return heard
}

// Ready returns why this monitor cannot do its work now, or nil.
func (c *Coordinator) Ready() error {
	leader, why := c.opts.Registry.LeaderName(), ""
	err := c.do(func(now time.Time) {
		if why = c.stuck(leader); why == "" {
			why = c.monitor.WhyLearning(now)
		}
	})
	switch {
	case err != nil:
		return err
	case why != "":
		return errors.New(why)
	case !c.opts.Registry.Leader() && !c.opts.Registry.Informed():
		return errors.New("this monitor has not caught up with the leader yet")
	case !c.opts.Membership.Voter(): // a rolling restart must wait: this monitor does not count for the majority
		return errors.New("this monitor has no vote yet: the leader is taking it in")
	}
	return nil
}

// stuck returns why the registry cannot change now, or "". leader is the leading monitor's name
// as known here. c.mu is held.
func (c *Coordinator) stuck(leader string) string {
	if why := c.opts.Membership.Waiting(); why != "" {
		return why
	}
	if leader == "" || leader == c.opts.Name && !c.leads {
		return c.opts.Name + " knows no leader: a majority of the monitors must run, reach each other and have room on their disks"
	}
	if err := c.opts.Disk(); err != nil && leader == c.opts.Name {
		return fmt.Sprintf("monitor %s cannot write to its disk: make room on it (%v)", c.opts.Name, err)
	}
	return ""
}

// MapNamed returns the id of a map.
func (a agreed) MapNamed(name string) (protocol.MapID, error) {
	if rec, err := a.registry.State().MapNamed(name); err == nil {
		return rec.Map, rec.CheckVisible()
	}
	if !a.caughtUp() {
		return 0, problem.Errorf(problem.NoLeader, "%s", unsure)
	}
	rec, err := a.registry.State().MapNamed(name) // it may have caught up since
	if err != nil {
		return 0, protocol.NoMap(name)
	}
	return rec.Map, rec.CheckVisible()
}

// MapName returns the name of a map, and whether there is one. The default map always is.
func (a agreed) MapName(id protocol.MapID) (string, bool) {
	rec, ok := a.registry.State().Maps[id]
	if id == protocol.DefaultMap {
		return protocol.DefaultMapName, true
	}
	return rec.Name, ok
}

// Nodes returns the names of all nodes.
func (a agreed) Nodes() []string { return slices.Sorted(maps.Keys(a.registry.State().Nodes)) }

// Users returns all users.
func (a agreed) Users() wire.Users {
	reg := a.registry.State()
	out := wire.Users{Users: []wire.UserView{}}
	for _, u := range reg.Users.List {
		view := wire.UserView{UserOrder: wire.UserOrder{Name: u.Name, Can: u.Can}, Passwords: len(u.Passwords)}
		if u.Map != nil {
			if view.Map = reg.Maps[*u.Map].Name; view.Map == "" {
				view.Map = fmt.Sprintf("%d (dropped)", *u.Map)
			}
		}
		out.Users = append(out.Users, view)
	}
	return out
}

// status describes the cluster at one moment. It is only valid while c.mu is held.
type status struct {
	reg        registry.Registry
	monitor    *failover.Monitor
	nodes      []failover.NodeState
	heartbeats map[string]*received
	now        time.Time
}

// status returns the present status. c.mu is held.
func (c *Coordinator) status(now time.Time) status {
	return status{c.reg, c.monitor, c.monitor.Nodes(), c.heartbeats, now}
}

func (s status) mapView(id protocol.MapID) wire.MapView {
	rec := s.reg.Maps[id]
	names := func(us []protocol.UUID) []string {
		out := make([]string, 0, len(us))
		for _, u := range us {
			out = append(out, s.reg.NameOf(u))
		}
		slices.Sort(out)
		return out
	}
	prospect := s.monitor.Prospect(id, s.now)
	v := wire.MapView{
		Map: id, Name: rec.Name, Hidden: rec.Hidden, Epoch: rec.Epoch, Version: rec.Version,
		InSync: names(rec.InSync), Leaving: names(rec.Leaving), Members: names(rec.Members), Spares: s.spares(id),
		Failover: wire.FailoverView{
			Possible: prospect.Candidate != "", Candidate: prospect.Candidate, Reason: prospect.Reason, Loss: prospect.Loss,
			CrashedMS: prospect.Crashed.Milliseconds(), SilentMS: prospect.Silent.Milliseconds(),
		},
	}
	if rec.Epoch == 0 {
		return v
	}
	v.Primary = s.reg.NameOf(rec.Primary.UUID)
	if i := slices.IndexFunc(s.nodes, func(n failover.NodeState) bool { return n.Entry.UUID == rec.Primary.UUID }); i >= 0 {
		v.Serving = serves(rec, &s.nodes[i])
	}
	if hb := s.heartbeats[v.Primary]; hb != nil {
		g := hb.message.Map(id)
		v.Size = wire.MapSize{Keys: g.Keys, Bytes: g.Bytes, Writes: g.Position.Seq}
	}
	return v
}

func (s status) spares(id protocol.MapID) []string {
	if spares := s.monitor.Spares(id, s.now); spares != nil {
		return spares
	}
	return []string{}
}

func (s status) nodeView(n failover.NodeState) wire.NodeView {
	v := wire.NodeView{
		Name: n.Entry.Name, UUID: n.Entry.UUID, Boot: n.Entry.Boot, Address: n.Entry.Address, Program: n.Entry.Program, State: n.Report.State,
		Maintenance: n.Entry.Maintenance, Removed: n.Entry.Removed, Closed: n.Closed, HeartbeatAgeMS: -1, Maps: []wire.NodeMapView{}, Sees: map[string]string{},
	}
	if v.Follower = n.Entry.Follower || n.Report.Follower; v.Follower && !n.Entry.Follower {
		if err := s.reg.MayFollow(n.Entry.Name); err != nil {
			v.NotFollowing = err.Error()
		}
	}
	if n.Down || n.Heard.IsZero() {
		v.State = protocol.StateUnreachable
	}
	if !n.Heard.IsZero() {
		v.HeartbeatAgeMS = s.now.Sub(n.Heard).Milliseconds()
	}
	hb := s.heartbeats[n.Entry.Name]
	if hb == nil || hb.message.Boot != n.Entry.Boot {
		return v
	}
	v.Disk, v.ClockSkewMS, v.Monitors = hb.message.Disk, hb.skew.Milliseconds(), hb.message.Monitors
	v.Encryption, v.Heartbeats, v.Requests, v.AllowKill = hb.message.Encryption, hb.count, hb.message.Requests, hb.message.AllowKill
	if v.VirtualAddress = hb.message.VirtualAddress; v.State == protocol.StateUnreachable {
		v.VirtualAddress.State = wire.AddressAbsent // its last report is old
	}
	if hb.message.Sees != nil {
		v.Sees = hb.message.Sees
	}
	for _, g := range hb.message.Maps {
		v.Maps = append(v.Maps, s.nodeMapView(n, g))
	}
	protocol.SortMaps(v.Maps, func(m wire.NodeMapView) string { return m.Name })
	return v
}

func (s status) nodeMapView(n failover.NodeState, g protocol.MapReport) wire.NodeMapView {
	v := wire.NodeMapView{Map: g.Map, Name: g.Name, Role: g.Role, State: g.State, Position: g.Position, Trouble: g.Trouble}
	switch {
	case n.Down:
		v.Role, v.State, v.Trouble = protocol.RoleNone, protocol.StateUnreachable, "" // its last report is old
	case g.Upstream != "":
		v.Upstream = s.reg.NameOf(g.Upstream)
	}
	rec := s.reg.Maps[g.Map]
	if rec.WantsCopy(n.Entry.UUID) && !rec.IsInSync(n.Entry.UUID) {
		lag := s.monitor.Lag(g.Map, n.Entry.Name, s.now)
		v.LagRecords, v.LagBytes, v.CopiesBehindMS = lag.Records, lag.Bytes, lag.Age.Milliseconds()
		return v
	}
	primary := s.heartbeats[s.reg.NameOf(rec.Primary.UUID)]
	if primary == nil || n.Entry.UUID == rec.Primary.UUID {
		return v
	}
	pg := primary.message.Map(g.Map)
	v.LagRecords = max(0, int64(pg.Position.Seq)-int64(g.Position.Seq))
	for _, p := range pg.Peers {
		if p.UUID == n.Entry.UUID {
			v.CopiesBehindMS = p.BehindMS
		}
	}
	return v
}

// refused returns the nodes that send heartbeats but do not belong to the cluster, or are too old for it.
func (s status) refused() []wire.Witness {
	return witnessesOf(slices.DeleteFunc(s.monitor.Witnesses(s.now), func(w failover.Witness) bool {
		_, registered := s.reg.NodeOf(w.UUID)
		return registered && w.Program.Level >= s.reg.Level || !w.There
	}))
}
