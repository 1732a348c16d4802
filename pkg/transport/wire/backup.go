package wire

import "understudy.example/pkg/protocol"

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
