package webui

import (
	"time"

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
	IntervalMS    int64     `json:"interval_ms"`
	Maps          []Map     `json:"maps"`
	Nodes         []Node    `json:"nodes"`
	Monitors      []Monitor `json:"monitors"`
	CanAdminister bool      `json:"may_order"` // the user may give orders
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
	Replicas    int            `json:"copies"`      // maps of which it has a copy in sync
	LagRecords  int64          `json:"lag_records"` // the largest lag of any of its copies
	LagMS       int64          `json:"lag_ms"`
	AllowKill   bool           `json:"allow_kill"`
	// Role and Doing are the state in plain words, such as "standby" and "catching up". Doing is "" for a node that is
	// not heard.
	Role  string `json:"role"`
	Doing string `json:"doing"`
	// Sources are the nodes from which it gets writes.
	Sources []string `json:"sources,omitempty"`
	// VIP is the virtual address, while the node has it.
	VIP string `json:"virtual_address,omitempty"`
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

// Change is one failover or switchover, of all maps that lost the same primary at the same time. An adoption
// that may have lost writes is one too.
type Change struct {
	ID   uint64    `json:"id"`   // of its first promotion in the history
	At   time.Time `json:"at"`   // of that promotion
	Kind string    `json:"kind"` // failover, switchover, override or adopted; "" until that is known
	From string    `json:"from"` // "" until that is known
	To   []string  `json:"to"`   // the nodes that took over
	Maps int       `json:"maps"`
	Map  string    `json:"map"` // the name of the first one
	// Loss says what an override or an adoption has lost. The other kinds promote only a copy in sync.
	Loss string `json:"loss,omitempty"`
	// FirstReport and LastReport are the ids of the events that have its timelines. They are 0 if there is none yet.
	FirstReport uint64 `json:"first_report"`
	LastReport  uint64 `json:"last_report"`
	// Measuring is true while processes may still report how long their clients waited.
	Measuring bool `json:"measuring"`
	// Wait is a clause such as "clients waited at most 26 ms", and WaitedMS its number. Every output prints this one
	// clause. Wait is "" if it is not known. WaitedMS is 0 then, and if no client was waiting.
	Wait     string `json:"wait"`
	WaitedMS int64  `json:"waited_ms"`
}

// ChangeOf returns the change whose timeline is in the history's event with this id. It returns the zero value if
// there is none.
func (v *View) ChangeOf(report uint64) Change {
	for _, c := range v.Changes {
		if c.FirstReport <= report && report <= c.LastReport {
			return c
		}
	}
	return Change{}
}
