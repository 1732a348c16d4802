package page

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/tally"
	"understudy.example/pkg/transport/wire"
)

// Health says how urgently a cluster, a map or a node needs attention.
type Health string

// These are the values of [Health], the best first.
const (
	Healthy Health = "well"
	Warning Health = "warning" // everything is served, but something is missing
	Failure Health = "failure" // requests may wait or be refused
)

// View is what the page shows of the cluster at one moment. It rests on what one process knows, which may be out of
// date.
type View struct {
	By       string   `json:"by"` // the process whose knowledge this is
	Cluster  string   `json:"cluster"`
	Health   Health   `json:"health"`
	Summary  string   `json:"summary"`
	Problems []string `json:"problems"`
	// Cause names the machine at fault, such as "app1 is down". It is "" if all is well, or no machine is at fault.
	Cause string `json:"cause,omitempty"`
	// Upgrade says that an upgrade is not finished yet, which is not a problem. It is "" otherwise.
	Upgrade string `json:"upgrade,omitempty"`
	// Takeover is how soon a node is promoted after the primary of a map has failed; "" if no map
	// has a candidate.
	Takeover string `json:"takeover"`
	// Backup says when the last complete backup was made; "" if that is not known, or the user may not read all maps.
	Backup string `json:"backup,omitempty"`
	// IntervalMS is the time between two heartbeats of a node.
	IntervalMS int64     `json:"interval_ms"`
	Maps       []Map     `json:"maps"`
	Nodes      []Node    `json:"nodes"`
	Monitors   []Monitor `json:"monitors"`
	MayOrder   bool      `json:"may_order"` // the user may give orders
	// Bucket has the third vote beside the monitors. It is not one of them here, because it serves no page.
	Bucket *Bucket `json:"bucket,omitempty"`
	// Hour has the requests to all maps. It is nil if By is a node, or the user may not read all maps.
	Hour *tally.Summary `json:"hour,omitempty"`
	// Changes are the last changes of a primary, the newest first. There are none without an Hour.
	Changes []Change `json:"changes,omitempty"`
}

// Map is the row of one map on the page.
type Map struct {
	Name    string       `json:"name"`
	Health  Health       `json:"health"`
	Primary string       `json:"primary"` // "" if there is none
	Serving bool         `json:"serving"`
	InSync  []string     `json:"in_sync"`
	Next    string       `json:"next"` // the node that would take over, or ""
	Why     string       `json:"why"`  // why Next is "", or would not take over after the loss of the machine
	Loss    string       `json:"loss"` // what a failure of the primary would lose now; "" if unknown
	Size    wire.MapSize `json:"size"`
}

// Node is one node on the page: its box in the drawing, and its row.
type Node struct {
	Name        string         `json:"name"`
	Address     string         `json:"address"`
	Health      Health         `json:"health"`
	State       string         `json:"state"`
	Maintenance bool           `json:"maintenance"`
	AgeMS       int64          `json:"age_ms"` // since the last heartbeat; -1 before the first
	Heartbeats  uint64         `json:"heartbeats"`
	Requests    wire.Latencies `json:"requests"`
	Primaries   int            `json:"primaries"`   // maps of which it is the primary
	Copies      int            `json:"copies"`      // maps of which it has a copy in sync
	LagRecords  int64          `json:"lag_records"` // the largest lag of any of its copies
	LagMS       int64          `json:"lag_ms"`
	AllowKill   bool           `json:"allow_kill"`
	// Role and Doing are the state in plain words, such as "standby" and "catching up". Doing is "" for a node that is
	// not heard.
	Role  string `json:"role"`
	Doing string `json:"doing"`
	// Sources are the nodes from which it gets writes.
	Sources []string `json:"sources,omitempty"`
	// VirtualAddress is the virtual address, while the node has it.
	VirtualAddress string `json:"virtual_address,omitempty"`
	// IfFailed says what would happen if the node's process failed now.
	IfFailed string `json:"if_failed"`
	// SilenceMS is how long a follower may be silent and still count as running. It is 0 for other nodes.
	SilenceMS int64 `json:"silence_ms,omitempty"`
}

// Monitor is the row of one monitor on the page.
type Monitor struct {
	Name      string `json:"name"`
	Address   string `json:"address"`
	Leader    bool   `json:"leader"`
	Reachable bool   `json:"reachable"`
	// LacksBucket is true if the monitor could not get the bucket's vote.
	LacksBucket bool `json:"lacks_bucket,omitempty"`
}

// Bucket is the bucket's box in the drawing.
type Bucket struct {
	Name      string   `json:"name"`
	Reachable bool     `json:"reachable"`
	InSync    []string `json:"in_sync,omitempty"` // the monitors in its object
}

// Rights are what the user of the page may do.
type Rights struct {
	All   bool                         // read all maps, and see nodes and monitors
	Order bool                         // give orders
	Map   func(id protocol.MapID) bool // read a map
}

// AllRights returns the rights of an operator.
func AllRights() Rights {
	return Rights{All: true, Order: true, Map: func(protocol.MapID) bool { return true }}
}

// RightsOf returns the rights of the user of a request.
func RightsOf(ctx context.Context, users *access.Users) Rights {
	return Rights{
		All: users.MayReadAll(ctx) == nil, Order: users.MayOrder(ctx) == nil,
		Map: func(id protocol.MapID) bool { return users.MayRead(ctx, id) == nil },
	}
}

// NewView returns the view of a cluster, with only what the rights allow. by names the process that c comes from.
func NewView(by string, c wire.Cluster, may Rights) View {
	v := View{
		By: by, Cluster: c.Cluster, IntervalMS: int64(c.Settings.HeartbeatInterval) / 1e6, MayOrder: may.Order,
		Maps: []Map{}, Nodes: []Node{}, Monitors: []Monitor{},
	}
	findings := diagnose.Check(c, time.Now())
	maps := slices.DeleteFunc(slices.Clone(c.Maps), func(m wire.MapView) bool { return !may.Map(m.Map) })
	byName := map[string]Map{}
	for _, m := range maps {
		if m.Failover.Candidate != "" {
			v.Takeover = fmt.Sprintf("within %d ms after a crash, within %d ms after a hang",
				m.Failover.CrashedMS, m.Failover.SilentMS)
		}
		byName[m.Name] = newMap(m, findings.About(diagnose.Subject{Kind: diagnose.KindMap, Name: m.Name}))
		v.Maps = append(v.Maps, byName[m.Name])
	}
	if may.All {
		for _, n := range c.Nodes {
			node := newNode(n, findings.About(diagnose.Subject{Kind: diagnose.KindNode, Name: n.Name}), maps)
			node.Sources = sourcesOf(n, byName)
			v.Nodes = append(v.Nodes, node)
		}
		for _, m := range c.MonitorProcesses() {
			v.Monitors = append(v.Monitors, Monitor{
				Name: m.Name, Address: m.Address, Leader: m.Leader, Reachable: m.Reachable, LacksBucket: m.BucketTrouble != "",
			})
		}
		if b, ok := c.Bucket(); ok {
			v.Bucket = &Bucket{Name: b.Name, Reachable: b.Reachable, InSync: b.InSync}
		}
		v.Cause, v.Backup = findings.Headline(), diagnose.Sentence(c.BackupAge(time.Now()))
		for _, f := range findings.With(diagnose.UpgradePending) {
			v.Upgrade = diagnose.Sentence(f.Message)
		}
	} else {
		findings = findings.Filter(func(f diagnose.Finding) bool {
			_, visible := byName[f.Subject.Name]
			return (f.Subject.Kind == diagnose.KindMap && visible) || slices.Contains(publicCodes, f.Code)
		})
	}
	v.Health, v.Summary, v.Problems = healthOf(findings), findings.Summary(maps), findings.Problems()
	if len(maps) == 0 && v.Health == Healthy {
		v.Health = Warning
	}
	return v
}

// publicCodes are the findings about the cluster that every user sees, because they qualify the state of each map.
var publicCodes = []diagnose.Code{diagnose.ClusterUnknown, diagnose.RestoreIncomplete, diagnose.MonitorsUnreachable}

// healthOf returns the color for the worst of findings.
func healthOf(findings diagnose.Findings) Health {
	switch worst := findings.Worst(); {
	case worst == diagnose.Critical:
		return Failure
	case worst >= diagnose.Warning:
		return Warning
	}
	return Healthy
}

func newMap(m wire.MapView, findings diagnose.Findings) Map {
	return Map{
		Name:    m.Name,
		Health:  healthOf(findings),
		Primary: m.Primary,
		Serving: m.Serving,
		InSync:  append([]string{}, m.InSync...), // An empty list must be [] in JSON, not null.
		Next:    m.Failover.Candidate,
		Why:     diagnose.Redact(m.Failover.Reason),
		Loss:    strings.Replace(m.Failover.Loss, "nothing", "nothing would be lost", 1),
		Size:    m.Size,
	}
}

func newNode(n wire.NodeView, findings diagnose.Findings, maps []wire.MapView) Node {
	out := Node{
		Name:        n.Name,
		Address:     n.Address,
		Health:      healthOf(findings),
		State:       n.Describe(n.State),
		Maintenance: n.Maintenance,
		AgeMS:       n.HeartbeatAgeMS,
		Heartbeats:  n.Heartbeats,
		Requests:    n.Requests,
		AllowKill:   n.AllowKill,
		IfFailed:    ifFailed(n.Name, maps),
	}
	// For the cluster these are only warnings, but the node itself is out of service.
	if findings.Has(diagnose.NodeDown, diagnose.NodeDataMissing, diagnose.NodePortBlocked, diagnose.JournalCorrupt,
		diagnose.DiskFailed) {
		out.Health = Failure
	}
	if n.Follower {
		out.SilenceMS = protocol.FollowerSilence.Milliseconds()
	}
	for _, m := range maps {
		if m.Primary == n.Name {
			out.Primaries++
		}
		if slices.Contains(m.InSync, n.Name) {
			out.Copies++
		}
	}
	for _, m := range n.Maps {
		out.LagRecords, out.LagMS = max(out.LagRecords, m.LagRecords), max(out.LagMS, m.CopiesBehindMS)
	}
	if n.VirtualAddress.Trouble != "" && n.State != protocol.StateUnreachable {
		out.State += ", cannot use the virtual address"
	} else if out.VirtualAddress = n.HeldAddress(); out.VirtualAddress != "" {
		out.State += ", has " + out.VirtualAddress
	}
	describe(&out, n, findings, maps)
	return out
}
