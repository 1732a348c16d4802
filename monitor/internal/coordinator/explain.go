package coordinator

import (
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/transport/wire"
)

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
