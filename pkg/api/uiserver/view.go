package uiserver

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// Permissions describes what a web UI user may do.
type Permissions struct {
	All   bool                         // read all maps, and see nodes and monitors
	Admin bool                         // send admin requests
	Map   func(id protocol.MapID) bool // read a map
}

// AllPermissions returns an operator's permissions.
func AllPermissions() Permissions {
	return Permissions{All: true, Admin: true, Map: func(protocol.MapID) bool { return true }}
}

// UserPermissions returns the permissions of the user in ctx.
func UserPermissions(ctx context.Context, users *access.Users) Permissions {
	return Permissions{
		All: users.CheckReadAll(ctx) == nil, Admin: users.CheckAdmin(ctx) == nil,
		Map: func(id protocol.MapID) bool { return users.CheckRead(ctx, id) == nil },
	}
}

// NewStatus returns the view of cluster c, restricted to what perms allows. reporter is the name of the process that
// reported c.
func NewStatus(reporter string, c wire.Cluster, perms Permissions) webui.View {
	c = diagnose.Reconcile(c)
	v := webui.View{
		Reporter: reporter, Cluster: c.Cluster, IntervalMS: int64(c.Settings.HeartbeatInterval) / 1e6, CanAdminister: perms.Admin,
		Maps: []webui.Map{}, Nodes: []webui.Node{}, Monitors: []webui.Monitor{}, LacksQuorum: diagnose.LacksQuorum(c),
		Pair: c.Pair,
	}
	findings := diagnose.Check(c, time.Now())

	maps := slices.DeleteFunc(slices.Clone(c.Maps), func(m wire.MapStatus) bool { return !perms.Map(m.Map) })
	byName := map[string]webui.Map{}
	for _, m := range maps {
		if m.Failover.Candidate != "" {
			v.FailoverTime = fmt.Sprintf("within %d ms after a crash, within %d ms after a hang",
				m.Failover.CrashFailoverMS, m.Failover.HangFailoverMS)
		}
		byName[m.Name] = newMap(m, findings.ForSubject(diagnose.Subject{Kind: diagnose.KindMap, Name: m.Name}))
		v.Maps = append(v.Maps, byName[m.Name])
	}

	v.Proxies = newProxies(c.Proxies, byName, findings, perms)
	v.StaleProxies = newProxies(c.StaleProxies, byName, findings, perms)
	v.ProxiesFromNode = c.SourceNode != ""

	if perms.All {
		for _, n := range c.Nodes {
			node := newNode(n, findings.ForSubject(diagnose.Subject{Kind: diagnose.KindNode, Name: n.Name}), maps)
			setLabels(&node, findings.NodeLabel(c, n), n, maps)
			node.Sources = upstreamNodes(n, byName)
			v.Nodes = append(v.Nodes, node)
		}
		for _, m := range c.MonitorProcesses() {
			v.Monitors = append(v.Monitors, webui.Monitor{
				Name: m.Name, Address: m.Address, Leader: m.Leader, Reachable: m.Reachable, WitnessUnavailable: m.WitnessFault != "",
			})
		}
		if witness, ok := c.Witness(); ok {
			v.Witness = &webui.Witness{Name: witness.Name, Reachable: witness.Reachable, InSync: witness.InSync}
		}

		v.Cause = capitalize(c, findings.Headline())
		v.Backup = diagnose.Sentence(c.BackupAge(time.Now()))
		for _, f := range findings.WithCode(diagnose.UpgradePending) {
			v.Upgrade = f.String()
		}
	} else {
		findings = findings.Filter(func(f diagnose.Finding) bool {
			if f.Code == diagnose.PrimaryDiskUnwritable {
				return slices.ContainsFunc(maps, func(m wire.MapStatus) bool { return m.Primary == f.Subject.Name })
			}
			_, visible := byName[f.Subject.Name]
			return (f.Subject.Kind == diagnose.KindMap && visible) || f.Code.Is(diagnose.Public)
		})
		for i, f := range findings {
			if f.Cause != nil { // Its remedy is that of the cause, which may name a machine.
				findings[i].NextStep = "Ask an administrator to run understudy status"
				findings[i].Command = ""
			}
		}
	}

	v.Health = worstHealth(findings)
	v.Summary = findings.Summary(maps)
	v.Problems = findings.Problems()
	v.Findings = newFindings(c, findings)
	v.Capacity = newCapacity(maps, findings)
	if len(maps) == 0 && v.Health == webui.Healthy {
		v.Health = webui.Warning
	}
	return v
}

// worstHealth returns the display health for the most severe finding.
func worstHealth(findings diagnose.Findings) webui.Health {
	switch worst := findings.MaxSeverity(); {
	case worst == diagnose.Critical:
		return webui.Failure
	case worst >= diagnose.Warning:
		return webui.Warning
	}
	return webui.Healthy
}

// newFindings returns the root causes above [diagnose.Info].
func newFindings(c wire.Cluster, findings diagnose.Findings) []webui.Finding {
	out := []webui.Finding{}
	for _, f := range findings.RootCauses() {
		if f.Severity > diagnose.Info {
			out = append(out, webui.Finding{
				Health:   worstHealth(diagnose.Findings{f}),
				Summary:  capitalize(c, f.Summary),
				Detail:   f.Detail,
				Impact:   f.Impact,
				NextStep: f.NextStep,
				Command:  f.Command,
			})
		}
	}
	return out
}

// capitalize returns headline with a capital first letter, unless it begins with the name of one of c's processes, as in
// "app1 is down". Names are case-sensitive, and operators copy them into commands.
func capitalize(c wire.Cluster, headline string) string {
	word, _, _ := strings.Cut(headline, " ")
	isName := slices.ContainsFunc(c.Rejected, func(n wire.NodeEvidence) bool { return n.Name == word })
	for name := range c.Programs {
		isName = isName || name == word
	}

	if isName || headline == "" {
		return headline
	}
	return strings.ToUpper(headline[:1]) + headline[1:]
}

// newCapacity returns the capacity of the fullest of maps, or nil if none has a limit.
func newCapacity(maps []wire.MapStatus, findings diagnose.Findings) *webui.Capacity {
	c, scope := wire.FullestCapacity(maps)
	if c.Limit == 0 {
		return nil
	}

	health := webui.Healthy
	switch {
	case findings.Has(diagnose.MemoryFull):
		health = webui.Failure
	case diagnose.IsNearLimit(c):
		health = webui.Warning
	}
	return &webui.Capacity{Capacity: c, Scope: scope, Percent: c.Percent(), Health: health}
}

func newMap(m wire.MapStatus, findings diagnose.Findings) webui.Map {
	return webui.Map{
		Name:      m.Name,
		Health:    worstHealth(findings),
		Primary:   m.Primary,
		Serving:   m.Serving,
		InSync:    append([]string{}, m.InSync...), // An empty list must be [] in JSON, not null.
		Candidate: m.Failover.Candidate,
		Reason:    m.Failover.Reason.Error(),
		Loss:      m.Failover.Loss,
		Size:      m.Size,
		Growth:    m.Growth,
	}
}

func newNode(n wire.NodeStatus, findings diagnose.Findings, maps []wire.MapStatus) webui.Node {
	out := webui.Node{
		Name:           n.Name,
		Address:        n.Address,
		Health:         worstHealth(findings),
		State:          n.Describe(n.State),
		Maintenance:    n.Maintenance,
		HeartbeatAgeMS: n.HeartbeatAgeMS,
		Heartbeats:     n.Heartbeats,
		Requests:       n.Requests,
		RequestPaths:   n.RequestPaths,
		AllowKill:      n.AllowKill,
		FailureImpact:  describeFailureImpact(n.Name, maps),
	}

	if len(findings.WithTraits(diagnose.StopsNode)) > 0 {
		out.Health = webui.Failure
	}
	if n.Async {
		out.HeartbeatTimeoutMS = protocol.AsyncStandbyTimeout.Milliseconds()
	}

	for _, m := range maps {
		if m.Primary == n.Name {
			out.Primaries++
		}
		if slices.Contains(m.InSync, n.Name) {
			out.Replicas++
		}
	}
	for _, m := range n.Maps {
		out.LagRecords, out.LagMS = max(out.LagRecords, m.LagRecords), max(out.LagMS, m.ReplicaLagMS)
	}

	for _, p := range n.Proxies {
		out.Proxies = append(out.Proxies, webui.Proxy{Name: p.Name, State: p.State, Health: proxyHealth(p.State)})
	}
	return out
}
