package wire

import (
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// PathClock is the path of every process's [Clock].
const PathClock = "/v1/clock"

// Clock is the time since the start of a process, in milliseconds. The deadline of an order refers to the clock of its
// receiver, and is sent in [HeaderDeadline] as RUN.MS. Package web explains why.
type Clock struct {
	Run string `json:"run"` // identifies this run of the process
	MS  int64  `json:"ms"`
}

// PathConfig is the path of the cluster's settings: PATCH changes some of them.
const PathConfig = "/v1/config"

// Configured answers a change of the settings. It has all settings, not only the changed ones.
type Configured struct {
	protocol.Settings
	Warning string `json:"warning,omitempty"`
}

// PrimaryChangeRequest is the body of POST /v1/switchover and /v1/failover at a monitor.
type PrimaryChangeRequest struct {
	Map    string `json:"map,omitempty"` // the map's name; empty: default
	To     string `json:"to,omitempty"`  // the node's name; empty: the best candidate
	Reason string `json:"reason,omitempty"`
	// Force and PrimaryIsStopped are only for /v1/failover: they allow a node that may lack
	// acknowledged writes.
	Force            bool `json:"force,omitempty"`
	PrimaryIsStopped bool `json:"primary_is_stopped,omitempty"`
	// Discard needs Force. It names the running nodes whose writes may be lost too.
	Discard []string `json:"discard,omitempty"`
}

// PrimaryChanged answers a [PrimaryChangeRequest] that was carried out.
type PrimaryChanged struct {
	Map   string         `json:"map"`  // the map's name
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
		return problem.Errorf(problem.BadRequest,
			"a process can be frozen for at most %s, not for %s", maxFreeze, time.Duration(f.For))
	}
	return nil
}

// PathMaps is the root of the maps: POST takes a [MapRequest] and creates a map, DELETE with a
// name below it and ?yes=NAME drops one.
const PathMaps = "/v1/maps"

// MapRequest asks for a new map.
type MapRequest struct {
	Name string `json:"name"`
}

// MapChanged answers an order to create or drop a map.
type MapChanged struct {
	Name    string         `json:"name"`
	Map     protocol.MapID `json:"map"`
	Primary string         `json:"primary,omitempty"` // of a new map
	Members []string       `json:"members,omitempty"`
	Serving bool           `json:"serving,omitempty"` // the new map is ready for requests
	// Unconfirmed names the primary of a dropped map that has not confirmed the drop yet. That node may still answer
	// clients.
	Unconfirmed string `json:"unconfirmed,omitempty"`
}

// Killed is the answer of POST /v1/nodes/{name}/kill at a monitor.
type Killed struct {
	Node string `json:"node"`
}

// Moved answers POST /v1/nodes/{name}/moved at a monitor: the in-sync copy is now at Address. With
// ?primary_is_stopped=true, the new data directory at Address has replaced the one at From.
type Moved struct {
	Node    string `json:"node"`
	From    string `json:"from"`
	Address string `json:"address"`
}

// Removed answers DELETE /v1/nodes/{name} at a monitor.
type Removed struct {
	Node string `json:"node"`
	Why  string `json:"why"` // a sentence that says what happens next
}

// MonitorRequest asks for a monitor to be added: the body of POST /v1/monitors.
type MonitorRequest struct {
	Name    string `json:"name"`
	Address string `json:"address"`
}

// Monitors answers an order that adds or removes a monitor. It lists all present monitors.
type Monitors struct {
	Monitors []MonitorStatus `json:"monitors"`
}

// PathRebuild is the path to rebuild the registry from the nodes: POST takes an [RebuildRequest] and
// answers with [Rebuilt]; GET answers with [Evidence].
const PathRebuild = "/v1/adopt"

// RebuildRequest asks for a lost registry to be rebuilt from the nodes.
type RebuildRequest struct {
	Node   string `json:"node,omitempty"` // the next primary; if empty, for each map a node with all its records
	Reason string `json:"reason"`
	Force  bool   `json:"force,omitempty"` // even if acknowledged writes may be lost
}

// Rebuilt answers an [RebuildRequest] that was carried out.
type Rebuilt struct {
	Node    string               `json:"node,omitempty"`
	Cluster string               `json:"cluster"` // the nodes' cluster, now also the registry's
	Maps    []protocol.MapConfig `json:"maps"`
	Loss    string               `json:"loss,omitempty"` // why acknowledged writes may be lost; empty: none are
	Serving bool                 `json:"serving"`        // the new primary already serves requests
	Heard   []NodeEvidence       `json:"heard"`          // the reports from which the registry was rebuilt
}

// Evidence has the last report that the leader has received from each node, including the nodes that it refuses.
type Evidence struct {
	Cluster string         `json:"cluster"` // of the registry
	Heard   []NodeEvidence `json:"heard"`
}

// NodeEvidence is a node's last report, as evidence for an adoption.
type NodeEvidence struct {
	Name    string         `json:"name"`
	UUID    protocol.UUID  `json:"uuid"`
	Address string         `json:"address"`
	Cluster string         `json:"cluster"`
	State   protocol.State `json:"state"`
	AgoMS   int64          `json:"ago_ms"` // age of the report
	Running bool           `json:"there"`  // the node is still reporting
	// Why says why the node is refused; "" if it is not.
	Why  string               `json:"why,omitempty"`
	Maps []protocol.MapReport `json:"maps"`
}

const (
	// PathBackup answers GET with an [Inventory]. It takes a [BackupMade] by PUT.
	// A restore adds ?restore=true to the GET, and with --force also &force=true.
	PathBackup = "/v1/backup"
	// PathBackupOfMap is followed by a slash and the name of a map. It answers GET with [Inventory.Only] that map.
	PathBackupOfMap = PathBackup + "/maps"
	// PathRestore takes a [BeginRestore] by POST, and answers with [MapChanged]. It takes an [EndRestore] by PUT.
	PathRestore = "/v1/restore"
	// PathForceLostMap takes an [ForceLostMap] by POST.
	PathForceLostMap = PathRestore + "/override"
)

// Inventory is what a backup needs besides the keys. It is confidential, because it has the hashes of all passwords.
type Inventory struct {
	Saved protocol.Saved `json:"saved,omitzero"`
	Maps  []MapSource    `json:"maps"` // sorted by name, without hidden maps
	// Record is the order to send after a complete backup. It is nil if the cluster does not record backups.
	Record *BackupMade `json:"record,omitempty"`
	// Addresses has the address of each node in [MapSource.Replicas].
	Addresses map[string]string `json:"addresses,omitempty"`
	// ByNode names the node that has made the inventory from what it knew, because no monitor gave one.
	ByNode string `json:"by_node,omitempty"`
	// Restarted means that no monitor has answered that node since its start. It knows only its own copies and the
	// users. The settings are the defaults.
	Restarted bool `json:"restarted,omitempty"`
	// Restoring means that the restore of the cluster is not finished. The monitors refuse a backup then.
	Restoring bool `json:"restoring,omitempty"`
	// Restore is set only for ?restore=true.
	Restore RestoreState `json:"restore,omitzero"`
}

// RestoreState is what a restore needs to know of the cluster besides its maps.
type RestoreState struct {
	// Orphans has the users whose right is for a dropped or hidden map, with the name of that map. The name is empty
	// if the monitors no longer know it.
	Orphans map[string]string `json:"orphans,omitempty"`
	// Progress is the id of the map [ProgressMap], or 0 if there is none, or if it is lost.
	Progress protocol.MapID `json:"progress,omitempty"`
	// Lost has the sorted names of the visible maps that have no primary, and no replica that can take over.
	Lost []string `json:"lost,omitempty"`
	// Overridden has the epoch of the last override of each map that had one, by the map's name.
	Overridden map[string]protocol.Epoch `json:"overridden,omitempty"`
}

// ForceLostMap gives lost maps a primary, so that they can be restored. All their writes are given up.
type ForceLostMap struct {
	Maps []protocol.MapID `json:"maps"` // exactly one, unless Check is set
	// Check asks whether the order would be refused for any of the maps, and overrides none. If it would not,
	// PrimaryIsStopped still admits the empty nodes that wait for the names of lost ones.
	Check bool `json:"check,omitempty"`
	// These are the fields of a forced [PrimaryChangeRequest].
	Reason           string   `json:"reason"`
	PrimaryIsStopped bool     `json:"primary_is_stopped,omitempty"`
	Discard          []string `json:"discard,omitempty"`
}

// ProgressMap is the name of a hidden map that exists from the beginning of the restore of a cluster to its end. The
// client notes its steps there. The name alone marks it, because an adoption makes all maps visible.
const ProgressMap = "restore-progress"

// RestoreUnfinished is shown while there is a [ProgressMap].
const RestoreUnfinished = "the restore of the cluster is not finished, so keys, maps or users may be missing: " +
	"if it was interrupted, rerun the command. To abandon it, run understudy map delete " + ProgressMap + " --yes " + ProgressMap

// MapSource says where to read a map.
type MapSource struct {
	Map      protocol.MapID `json:"map"`
	Name     string         `json:"name"`
	Standbys []string       `json:"standbys,omitempty"` // the addresses of the standbys in sync
	Primary  string         `json:"primary,omitempty"`  // the name of the primary's node
	Replicas []string       `json:"copies,omitempty"`   // the names of all nodes that should have a copy
}

// BeginRestore prepares a map for a restore.
type BeginRestore struct {
	Name  string         `json:"name"`
	Epoch protocol.Epoch `json:"epoch"` // the map gets a new epoch, which is at least this one
	// Create asks for a new map, which is hidden until the restore ends. An existing hidden map of that name is
	// dropped first.
	Create bool `json:"create,omitempty"`
}

// EndRestore makes the hidden maps visible, and sets the saved users and settings. With Abort it drops those maps
// instead.
type EndRestore struct {
	Maps  []protocol.MapID `json:"maps"`
	Saved *protocol.Saved  `json:"saved,omitempty"`
	Abort bool             `json:"abort,omitempty"`
	// Permissions gives a map to each of these users of [RestoreState.Orphans].
	Permissions map[string]protocol.MapID `json:"rights,omitempty"`
}

const (
	// PathUsers answers GET with [Users], and takes a [NewUser] by POST. DELETE with a name below it removes a user.
	PathUsers = "/v1/users"
	// PathPassword follows the name of a user. POST takes a [Login], and adds a second password. DELETE revokes the
	// older one.
	PathPassword = "/password"
)

// UserRequest adds a user, or changes the rights of an existing one.
type UserRequest struct {
	Name string              `json:"name"`
	Can  protocol.Permission `json:"can"`
	Map  string              `json:"map,omitempty"` // the map's name; empty: all maps
}

// NewUser is a [UserRequest] with a [Login], which is used if the user does not exist yet.
type NewUser struct {
	UserRequest
	Login
}

// Login asks for a new credential of a user: a certificate's key, or a password.
type Login struct {
	// Key is what access.KeyCredential returns for the public key of a certificate. If it is empty, the answer has a
	// new password.
	Key []byte `json:"key,omitempty"`
}

// Users lists all users, sorted by name.
type Users struct {
	Users []UserStatus `json:"users"`
}

// UserStatus is a user without its passwords.
type UserStatus struct {
	UserRequest
	Passwords int `json:"passwords"` // the number of valid ones
}

// UserChanged answers a change of a user.
type UserChanged struct {
	Name string `json:"name"`
	// Password is the new password, if one was made. The cluster stores only its hash, so it cannot be shown again.
	Password string `json:"password,omitempty"`
	// Unconfirmed lists the nodes that have not confirmed the change yet. They apply it within a second of reaching a
	// monitor.
	Unconfirmed []string `json:"unconfirmed,omitempty"`
}
