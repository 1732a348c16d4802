package wire

import (
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// PathClock is the path of every process's [Clock].
const PathClock = "/v1/clock"

// Clock is the time since the start of a process. An order has its deadline on this
// clock, in [HeaderDeadline] as RUN.MS.
type Clock struct {
	Run string `json:"run"` // identifies this run of the process
	MS  int64  `json:"ms"`
}

// PathSeal is the path for a [SealOrder] to the primary. The answer is a [SealAnswer].
const PathSeal = "/internal/seal"

// SealOrder asks the primary to stop writing, so that a standby can take over.
type SealOrder struct {
	V       int            `json:"v"`
	Cluster string         `json:"cluster"`
	Map     protocol.MapID `json:"map"`
	Epoch   protocol.Epoch `json:"epoch"`
	To      protocol.UUID  `json:"to"`
}

// SealAnswer has the end of the journal, which the standby holds completely.
type SealAnswer struct {
	V        int               `json:"v"`
	Position protocol.Position `json:"position"`
}

// PathConfig is the path of the cluster's settings: PATCH changes some of them.
const PathConfig = "/v1/config"

// Configured answers a change of the settings with all of them.
type Configured struct {
	protocol.Settings
	Warning string `json:"warning,omitempty"`
}

// ChangeOrder is the body of POST /v1/switchover and /v1/failover at a monitor.
type ChangeOrder struct {
	Map    string `json:"map,omitempty"` // the map's name; empty: default
	To     string `json:"to,omitempty"`  // the node's name; empty: the best candidate
	Reason string `json:"reason,omitempty"`
	// Force and PrimaryIsStopped are only for /v1/failover: they allow a node that may lack
	// acknowledged writes.
	Force            bool `json:"force,omitempty"`
	PrimaryIsStopped bool `json:"primary_is_stopped,omitempty"`
}

// PrimaryChanged answers a [ChangeOrder] that was carried out.
type PrimaryChanged struct {
	Map   string         `json:"map"`  // its name
	Kind  string         `json:"kind"` // switchover, failover or override
	From  string         `json:"from"`
	To    string         `json:"to"`
	Epoch protocol.Epoch `json:"epoch"`
	Loss  string         `json:"loss,omitempty"` // of an override: which writes were lost, as far as known
	// TimelineMS has the time of each step in milliseconds since the start.
	TimelineMS map[string]float64 `json:"timeline_ms"`
}

// Maintenance is the body of PUT /v1/nodes/{name}/maintenance at a monitor, and
// its answer.
type Maintenance struct {
	Node string `json:"node,omitempty"`
	On   bool   `json:"on"`
	// Needed says why the copy of a node in maintenance is still needed; "" if it is not.
	Needed string `json:"needed,omitempty"`
}

// Freeze is the body of POST /v1/nodes/{name}/freeze at a monitor and of POST /v1/freeze at
// any process, and its answer. It stops a process for a while, as if it hung.
type Freeze struct {
	Node string            `json:"node,omitempty"`
	For  protocol.Duration `json:"for"`
}

// maxFreeze bounds how long a process can be frozen.
const maxFreeze = time.Minute

// Check refuses a duration that is not positive, or too long.
func (f Freeze) Check() error {
	if f.For <= 0 || time.Duration(f.For) > maxFreeze {
		return problem.Errorf(problem.BadRequest, "a process can be frozen for at most %s, not for %s", maxFreeze, time.Duration(f.For))
	}
	return nil
}

// PathMaps is the root of the maps: POST takes a [MapOrder] and creates a map, DELETE with a
// name below it and ?yes=NAME drops one.
const PathMaps = "/v1/maps"

// MapOrder asks for a new map.
type MapOrder struct {
	Name string `json:"name"`
}

// MapChanged answers an order to create or drop a map.
type MapChanged struct {
	Name    string         `json:"name"`
	Map     protocol.MapID `json:"map"`
	Primary string         `json:"primary,omitempty"` // of a new map
	Members []string       `json:"members,omitempty"`
	Serving bool           `json:"serving,omitempty"` // the new map can be used already
	// Unconfirmed is the primary of a dropped map, if it has not confirmed that yet. It may
	// still answer clients.
	Unconfirmed string `json:"unconfirmed,omitempty"`
}
