package wire

import (
	"cmp"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// PathClock serves the [Clock] of any process.
const PathClock = "/v1/clock"

// Clock is the time since a process started, in milliseconds. An admin request's deadline refers to the receiver's
// clock, and is sent in [HeaderDeadline] as RUN.MS. See httpx.Clock for the rationale.
type Clock struct {
	RunID string `json:"run_id"` // identifies this run of the process
	MS    int64  `json:"ms"`
}

// PathConfig is the path of the cluster settings. PATCH updates a subset of them.
const PathConfig = "/v1/config"

// ConfigResponse is the response to a settings update. It contains all settings, not only those that changed.
type ConfigResponse struct {
	protocol.Settings
	Warning string `json:"warning,omitempty"`
}

// PrimaryChangeRequest is the body of POST /v1/switchover and POST /v1/failover on a monitor.
type PrimaryChangeRequest struct {
	Map    string `json:"map,omitempty"` // map name; empty means the default map
	To     string `json:"to,omitempty"`  // node name; empty means the best candidate
	Reason string `json:"reason,omitempty"`
	// Force and ConfirmStopped apply only to /v1/failover. They allow promoting a node that may lack acknowledged
	// writes.
	Force          bool `json:"force,omitempty"`
	ConfirmStopped bool `json:"confirm_stopped,omitempty"`
	// Discard lists the running nodes whose writes may also be lost. It requires Force.
	Discard []string `json:"discard,omitempty"`
}

// PrimaryChangeResponse is the response to a successful [PrimaryChangeRequest].
type PrimaryChangeResponse struct {
	Map   string         `json:"map"`  // map name
	Kind  string         `json:"kind"` // "switchover", "failover" or "forced-failover"
	From  string         `json:"from"`
	To    string         `json:"to"`
	Epoch protocol.Epoch `json:"epoch"`
	Loss  string         `json:"loss,omitempty"` // forced failover only: the lost writes, if known
	// TimelineMS maps each step to its time in milliseconds since the start.
	TimelineMS map[string]float64 `json:"timeline_ms"`
	// In a pair, the other maps on the node follow the default map. Moved names those that did, and LeftBehind those
	// that could not. Both are sorted by name.
	Moved      []string        `json:"moved,omitempty"`
	LeftBehind []MapLeftBehind `json:"left_behind,omitempty"`
}

// MapLeftBehind is a map that could not follow the default map to its new primary.
type MapLeftBehind struct {
	Map    string `json:"map"` // map name
	Reason string `json:"reason"`
}

// Maintenance is the request and response body of PUT /v1/nodes/{name}/maintenance on a monitor.
type Maintenance struct {
	Node string `json:"node,omitempty"`
	On   bool   `json:"on"`
	// NeededReason explains why the node's replica is still needed during maintenance. It is empty if it is not.
	NeededReason string `json:"needed_reason,omitempty"`
}

// Freeze is the request and response body of POST /v1/nodes/{name}/freeze on a monitor and POST /v1/freeze on any
// process. It pauses the process temporarily to simulate a hang.
type Freeze struct {
	Node     string            `json:"node,omitempty"`
	Duration protocol.Duration `json:"duration"`
}

// maxFreeze is the maximum duration of a freeze.
const maxFreeze = time.Minute

// Check returns an error if the duration is not positive or is too long.
func (f Freeze) Check() error {
	if f.Duration <= 0 || time.Duration(f.Duration) > maxFreeze {
		return problem.Errorf(problem.BadRequest,
			"a process can be frozen for at most %s, not for %s", maxFreeze, time.Duration(f.Duration))
	}
	return nil
}

// PathMaps is the map collection. POST with a [MapRequest] creates a map. On /NAME, PATCH accepts a [LimitRequest], and
// DELETE with ?yes=NAME deletes the map.
const PathMaps = "/v1/maps"

// MapRequest is a request to create a map.
type MapRequest struct {
	Name  string `json:"name"`
	Limit int64  `json:"limit,omitempty"` // in bytes
}

// LimitRequest sets a map's limit in bytes. 0 removes it.
type LimitRequest struct {
	Limit *int64 `json:"limit"`
}

// MapResponse is the response to creating, changing or deleting a map.
type MapResponse struct {
	Name    string         `json:"name"`
	Map     protocol.MapID `json:"map"`
	Primary string         `json:"primary,omitempty"` // only for a new map
	Members []string       `json:"members,omitempty"`
	Serving bool           `json:"serving,omitempty"` // the new map is ready for requests
	// Limit and Bytes are the map's limit and size after a change of the limit. Warning names what else restricts the map.
	Limit   int64  `json:"limit,omitempty"`
	Bytes   int64  `json:"bytes,omitempty"`
	Warning string `json:"warning,omitempty"`
	// Unconfirmed names the map's primary if it has not yet confirmed a deletion or a new limit. That node may still be
	// serving clients as before.
	Unconfirmed string `json:"unconfirmed,omitempty"`
}

// KillResponse is the response to POST /v1/nodes/{name}/kill on a monitor.
type KillResponse struct {
	Node string `json:"node"`
}

// MoveResponse is the response to POST /v1/nodes/{name}/moved on a monitor, and confirms that the in-sync replica is now at
// Address. With ?confirm_stopped=true, the new data directory at Address has replaced the one at From.
type MoveResponse struct {
	Node    string `json:"node"`
	From    string `json:"from"`
	Address string `json:"address"`
}

// RemoveResponse is the response to DELETE /v1/nodes/{name} on a monitor.
type RemoveResponse struct {
	Node      string `json:"node"`
	NextSteps string `json:"next_steps"` // human-readable description of what happens next
}

// MonitorRequest is the body of POST /v1/monitors, which adds a monitor.
type MonitorRequest struct {
	Name    string `json:"name"`
	Address string `json:"address"`
}

// Monitors is the response to adding or removing a monitor. It lists all current monitors.
type Monitors struct {
	Monitors []MonitorStatus `json:"monitors"`
}

// PathRebuild is the endpoint for rebuilding the registry from the nodes. POST accepts a [RebuildRequest] and returns
// [RebuildResponse]. GET returns [Evidence].
const PathRebuild = "/v1/rebuild"

// RebuildRequest is a request to rebuild a lost registry from the nodes.
type RebuildRequest struct {
	Node   string `json:"node,omitempty"` // new primary; if empty, each map gets a node with all its records
	Reason string `json:"reason"`
	Force  bool   `json:"force,omitempty"` // proceed even if acknowledged writes may be lost
}

// RebuildResponse is the response to a successful [RebuildRequest].
type RebuildResponse struct {
	Node    string               `json:"node,omitempty"`
	Cluster string               `json:"cluster"` // the nodes' cluster ID, now also the registry's
	Maps    []protocol.MapConfig `json:"maps"`
	Loss    string               `json:"loss,omitempty"` // why acknowledged writes may be lost; empty if none are
	Serving bool                 `json:"serving"`        // the new primary is already serving
	Reports []NodeEvidence       `json:"reports"`        // the reports from which the registry was rebuilt
}

// Evidence contains the last report that the leader received from each node, including rejected nodes.
type Evidence struct {
	Cluster string         `json:"cluster"` // the registry's cluster ID
	Reports []NodeEvidence `json:"reports"`
}

// NodeEvidence is a node's last report, used as input to a registry rebuild.
type NodeEvidence struct {
	Name    string         `json:"name"`
	UUID    protocol.UUID  `json:"uuid"`
	Address string         `json:"address"`
	Cluster string         `json:"cluster"`
	State   protocol.State `json:"state"`
	AgeMS   int64          `json:"age_ms"`  // age of the report
	Running bool           `json:"running"` // the node is still reporting
	// Rejection is the reason the node is rejected, or zero if it is not.
	Rejection protocol.Reason      `json:"rejection,omitzero"`
	Maps      []protocol.MapReport `json:"maps"`
}

const (
	// PathBackup returns an [Inventory] on GET and accepts a [BackupRecord] on PUT. A restore adds ?restore=true to the
	// GET, and also &force=true if run with --force.
	PathBackup = "/v1/backup"
	// PathMapBackup is followed by a slash and a map name. GET returns the result of [Inventory.ForMap] for that map.
	PathMapBackup = PathBackup + "/maps"
	// PathRestore accepts a [BeginRestore] on POST, returning [MapResponse], and an [EndRestore] on PUT.
	PathRestore = "/v1/restore"
	// PathPartialRestore accepts a [PartialRestore] on POST.
	PathPartialRestore = PathRestore + "/keys"
	// PathForceLostMap accepts a [ForceLostMap] on POST.
	PathForceLostMap = PathRestore + "/force"
)

// Inventory is the metadata that a backup needs in addition to the keys. It is confidential, because it contains all
// password hashes.
type Inventory struct {
	// Cluster is the cluster's ID. It is empty in the inventory of a single map.
	Cluster  string                  `json:"cluster,omitempty"`
	Metadata protocol.BackupMetadata `json:"metadata,omitzero"`
	Maps     []MapSource             `json:"maps"` // sorted by name, excluding hidden maps
	// Record is the admin request to send after a complete backup. It is nil if the cluster does not record backups.
	Record *BackupRecord `json:"record,omitempty"`
	// Addresses maps each node in [MapSource.Replicas] to its address.
	Addresses map[string]string `json:"addresses,omitempty"`
	// SourceNode names the node that built the inventory from its local state because no monitor provided one.
	SourceNode string `json:"source_node,omitempty"`
	// Restarted means that the node has not reached a monitor since it started. It knows only its own replicas and the
	// users, and the settings are the defaults.
	Restarted bool `json:"restarted,omitempty"`
	// Restoring means that a cluster restore is unfinished, in which case the monitors reject backups.
	Restoring bool `json:"restoring,omitempty"`
	// Restore is set only for ?restore=true.
	Restore RestoreState `json:"restore,omitzero"`
}

// RestoreState is the cluster state that a restore needs in addition to the maps.
type RestoreState struct {
	// Orphans lists the users that have a grant for a deleted or hidden map, by the name of that map.
	Orphans map[string][]string `json:"orphans,omitempty"`
	// Progress is the ID of [ProgressMap], or 0 if that map does not exist or is lost.
	Progress protocol.MapID `json:"progress,omitempty"`
	// Lost lists, in sorted order, the visible maps that have no primary and no promotable replica.
	Lost []string `json:"lost,omitempty"`
	// ForcedEpochs maps the name of each map that has had a forced failover to the epoch of the latest one.
	ForcedEpochs map[string]protocol.Epoch `json:"forced_epochs,omitempty"`
	// AcceptsLimits reports whether the cluster's feature level allows [EndRestore.Limits].
	AcceptsLimits bool `json:"accepts_limits,omitempty"`
}

// ForceLostMap assigns a primary to lost maps so that they can be restored. All their writes are discarded.
type ForceLostMap struct {
	Maps []protocol.MapID `json:"maps"` // exactly one, unless Check is set
	// Check requests a dry run, which reports whether the request would be rejected for any of the maps and forces no
	// failover. If the check passes, ConfirmStopped still admits the empty nodes that are waiting to take over the
	// names of lost nodes.
	Check bool `json:"check,omitempty"`
	// These fields have the same meaning as in a forced [PrimaryChangeRequest].
	Reason         string   `json:"reason"`
	ConfirmStopped bool     `json:"confirm_stopped,omitempty"`
	Discard        []string `json:"discard,omitempty"`
}

// ProgressMap is the name of a hidden map that exists for the duration of a cluster restore, and in which the client
// records its progress. It is identified by name alone, because a registry rebuild makes all maps visible.
const ProgressMap = "restore-progress"

// RestoreUnfinished is the warning shown while a [ProgressMap] exists.
const RestoreUnfinished = "the restore of the cluster is not finished, so keys, maps or users may be missing: " +
	"if it was interrupted, rerun the command. To abandon it, run understudy map delete " + ProgressMap + " --yes " + ProgressMap

// MapSource lists the nodes from which a map can be read.
type MapSource struct {
	Map      protocol.MapID `json:"map"`
	Name     string         `json:"name"`
	Standbys []string       `json:"standbys,omitempty"` // addresses of the in-sync standbys
	Primary  string         `json:"primary,omitempty"`  // name of the primary node
	Replicas []string       `json:"replicas,omitempty"` // names of all nodes that should hold a replica
	Limit    int64          `json:"limit,omitempty"`
}

// BeginRestore prepares a map for a restore.
type BeginRestore struct {
	Name  string         `json:"name"`
	Epoch protocol.Epoch `json:"epoch"` // lower bound on the map's new epoch
	// Create requests a new map, which stays hidden until the restore finishes. An existing hidden map with that name
	// is deleted first.
	Create bool `json:"create,omitempty"`
}

// PartialRestore reports a restore of selected keys for the audit log and the history. The client writes those keys
// itself, so the request needs only permission to write to the map.
type PartialRestore struct {
	Name      string `json:"name"`
	Selection string `json:"selection"` // for the audit log, which keeps about [MaxSelection] bytes
	// Finished is false before the first write, and true after the last, when Keys and Overwritten are set.
	Finished    bool `json:"finished,omitempty"`
	Keys        int  `json:"keys,omitempty"`
	Overwritten int  `json:"overwritten,omitempty"`
}

// MaxSelection limits [PartialRestore.Selection].
const MaxSelection = 256

// EndRestore makes the hidden maps visible and applies the saved users and settings. With Abort, it deletes those maps
// instead.
type EndRestore struct {
	Maps     []protocol.MapID         `json:"maps"`
	Metadata *protocol.BackupMetadata `json:"metadata,omitempty"`
	Abort    bool                     `json:"abort,omitempty"`
	// Regrant lists restored maps that take over the grants in [RestoreState.Orphans].
	Regrant []protocol.MapID `json:"regrant,omitempty"`
	// Limits holds the limits to set, by the name of the map.
	Limits map[string]int64 `json:"limits,omitempty"`
}

const (
	// PathUsers returns [Users] on GET and accepts a [NewUser] on POST. DELETE on /NAME removes a user.
	PathUsers = "/v1/users"
	// PathPassword is a suffix to a user's path. POST accepts a [Login] and adds a second password. DELETE revokes the
	// older one.
	PathPassword = "/password"
	// PathGrants is a suffix to a user's path, and is followed by /MAP, or by /* for all maps. PUT accepts a
	// [GrantRequest], and DELETE revokes the grant. Both return a [GrantResponse].
	PathGrants = "/grants"
)

// UserRequest adds a user with one grant. It is rejected if the user exists with any other grants.
type UserRequest struct {
	Name       string              `json:"name"`
	Permission protocol.Permission `json:"permission"`
	Map        string              `json:"map,omitempty"` // map name; empty means all maps
}

// Grant returns the requested grant.
func (r UserRequest) Grant() protocol.NamedGrant {
	return protocol.NamedGrant{Permission: r.Permission, Map: cmp.Or(r.Map, protocol.AllMaps)}
}

// GrantRequest sets a user's permission for the map in the path.
type GrantRequest struct {
	Permission protocol.Permission `json:"permission"`
}

// GrantResponse lists all of a user's grants before and after a change.
type GrantResponse struct {
	Name        string                 `json:"name"`
	Before      []protocol.GrantStatus `json:"before"`
	After       []protocol.GrantStatus `json:"after"`
	Unconfirmed []string               `json:"unconfirmed,omitempty"` // as in [UserResponse]
}

// NewUser is a [UserRequest] with a [Login], which is used if the user does not exist yet.
type NewUser struct {
	UserRequest
	Login
	// PasswordHash is the result of access.HashPassword for a password that the caller generated. If the user exists,
	// it must already have that password. It cannot be combined with Key.
	PasswordHash []byte `json:"password_hash,omitempty"`
}

// Login requests a new credential for a user: either a certificate's public key or a password.
type Login struct {
	// Key is the result of access.KeyCredential for a certificate's public key. If it is empty, the response contains a
	// new password.
	Key []byte `json:"key,omitempty"`
}

// Users lists all users, sorted by name.
type Users struct {
	Users []UserStatus `json:"users"`
}

// UserStatus describes a user, omitting the passwords themselves.
type UserStatus struct {
	Name      string                 `json:"name"`
	Grants    []protocol.GrantStatus `json:"grants"`
	Passwords int                    `json:"passwords"` // number of valid passwords
}

// UserResponse is the response to changing a user.
type UserResponse struct {
	Name string `json:"name"`
	// Password is the new password, if one was generated. The cluster stores only its hash, so it cannot be shown
	// again.
	Password string `json:"password,omitempty"`
	// Unconfirmed lists the nodes that have not yet confirmed the change. They apply it within a second of reaching a
	// monitor.
	Unconfirmed []string `json:"unconfirmed,omitempty"`
}
