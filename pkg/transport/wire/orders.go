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

// Killed is the answer of POST /v1/nodes/{name}/kill at a monitor.
type Killed struct {
	Node string `json:"node"`
}

// Moved answers POST /v1/nodes/{name}/moved at a monitor: the in-sync copy is now at Address.
type Moved struct {
	Node    string `json:"node"`
	From    string `json:"from"`
	Address string `json:"address"`
}

// Removed answers DELETE /v1/nodes/{name} at a monitor.
type Removed struct {
	Node string `json:"node"`
	Why  string `json:"why"` // what happens next
}

// MonitorOrder asks for a monitor to be added: the body of POST /v1/monitors.
type MonitorOrder struct {
	Name    string `json:"name"`
	Address string `json:"address"`
}

// Monitors answers a change of the monitors with all current ones.
type Monitors struct {
	Monitors []MonitorView `json:"monitors"`
}

// PathAdopt is the path to rebuild the registry from the nodes: POST takes an [AdoptOrder] and
// answers with [Adopted]; GET answers with [Witnesses].
const PathAdopt = "/v1/adopt"

// AdoptOrder asks for a lost registry to be rebuilt from the nodes.
type AdoptOrder struct {
	Node   string `json:"node,omitempty"` // the next primary; empty: for each map the node that has all of it
	Reason string `json:"reason"`
	Force  bool   `json:"force,omitempty"` // even if acknowledged writes may be lost
}

// Adopted answers an [AdoptOrder] that was carried out.
type Adopted struct {
	Node    string               `json:"node,omitempty"`
	Cluster string               `json:"cluster"` // the nodes' cluster, now also the registry's
	Maps    []protocol.MapConfig `json:"maps"`
	Loss    string               `json:"loss,omitempty"` // why acknowledged writes may be lost; empty: none are
	Serving bool                 `json:"serving"`        // the primary serves already
	Heard   []Witness            `json:"heard"`          // the reports on which it was based
}

// Witnesses has the last report of every node to the leader, including refused ones.
type Witnesses struct {
	Cluster string    `json:"cluster"` // of the registry
	Heard   []Witness `json:"heard"`
}

// Witness is a node's last report.
type Witness struct {
	Name    string         `json:"name"`
	UUID    protocol.UUID  `json:"uuid"`
	Address string         `json:"address"`
	Cluster string         `json:"cluster"`
	State   protocol.State `json:"state"`
	AgoMS   int64          `json:"ago_ms"` // age of the report
	There   bool           `json:"there"`  // the node is still reporting
	// Why says why the node is refused; "" if it is not.
	Why  string               `json:"why,omitempty"`
	Maps []protocol.MapReport `json:"maps"`
}

// GET of PathBackup answers with an [Inventory]. POST of PathRestore takes a [BeginRestore] and
// answers with [MapChanged]. PUT takes an [EndRestore].
const (
	PathBackup  = "/v1/backup"
	PathRestore = "/v1/restore"
)

// Inventory is what a backup needs from the monitors. It has the hashes of all passwords.
type Inventory struct {
	Saved protocol.Saved `json:"saved"`
	Maps  []MapSource    `json:"maps"` // by name, without the hidden ones
}

// MapSource says where to read a map.
type MapSource struct {
	Map      protocol.MapID `json:"map"`
	Name     string         `json:"name"`
	Standbys []string       `json:"standbys,omitempty"` // the addresses of those in sync
}

// BeginRestore prepares a map for a restore.
type BeginRestore struct {
	Name  string         `json:"name"`
	Epoch protocol.Epoch `json:"epoch"` // the map gets a new one, at least this
	// Create makes a hidden map. A hidden one of that name is dropped first.
	Create bool `json:"create,omitempty"`
}

// EndRestore makes hidden maps visible and sets users and settings, or with Abort drops those maps.
type EndRestore struct {
	Maps  []protocol.MapID `json:"maps"`
	Saved *protocol.Saved  `json:"saved,omitempty"`
	Abort bool             `json:"abort,omitempty"`
}

// PathUsers is the path of the users: GET answers with [Users], POST takes a [NewUser]. Below it,
// DELETE with a name removes a user. With a name and PathPassword, POST takes a [Login] and makes a second password,
// and DELETE ends the older one.
const (
	PathUsers    = "/v1/users"
	PathPassword = "/password"
)

// UserOrder adds a user, or gives another one other rights.
type UserOrder struct {
	Name string         `json:"name"`
	Can  protocol.Right `json:"can"`
	Map  string         `json:"map,omitempty"` // the map's name; empty: all maps
}

// NewUser is a [UserOrder] with what the user logs in with, if it is a new one.
type NewUser struct {
	UserOrder
	Login
}

// Login is with what a new user logs in, or a user from now on, too.
type Login struct {
	// Key is what access.KeyCredential returns for the public key of a certificate. Without one, the
	// answer has a new password.
	Key []byte `json:"key,omitempty"`
}

// Users are all users, by name.
type Users struct {
	Users []UserView `json:"users"`
}

// UserView is a user without its passwords.
type UserView struct {
	UserOrder
	Passwords int `json:"passwords"` // how many are valid
}

// UserChanged answers a change of a user.
type UserChanged struct {
	Name string `json:"name"`
	// Password is a new one. It is stored nowhere.
	Password string `json:"password,omitempty"`
	// Unconfirmed are the nodes that have not confirmed the change yet. If a monitor reaches
	// them, they follow within a second.
	Unconfirmed []string `json:"unconfirmed,omitempty"`
}
