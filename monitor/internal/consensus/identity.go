package consensus

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"github.com/hashicorp/raft"
)

// keyIdentity is the stable store key for the monitor's identity.
const keyIdentity = "Monitor"

// identity identifies a voter. It is stored in the same file as the log and the votes, and shares their fate. A monitor
// that loses its log gets a new identity, so it cannot vote again in a term that it has forgotten.
type identity struct {
	Format int    `json:"format"`
	Name   string `json:"name"`
	UUID   string `json:"uuid"`
}

func (i identity) raftID() raft.ServerID { return raft.ServerID(i.Name + "-" + i.UUID) }

// monitorName extracts the monitor's name from its Raft ID.
func monitorName(id raft.ServerID) string {
	if i := strings.LastIndexByte(string(id), '-'); i >= 0 {
		return string(id[:i])
	}
	return ""
}

// openIdentity loads the identity from the log, creating it if the log is new.
func openIdentity(o Options, store *logStore) (identity, error) {
	var id identity
	data, err := store.Get([]byte(keyIdentity))
	if errors.Is(err, errKeyNotFound) {
		return createIdentity(o, store)
	}
	if err != nil {
		return id, fmt.Errorf("read identity: %w", err)
	}
	if err := json.Unmarshal(data, &id); err != nil {
		return id, corruptError{fmt.Errorf("the identity in %s is corrupt: %w", LogFile, err)}
	}
	switch {
	case id.Format != format:
		return id, formatError(LogFile, id.Format)
	case id.Name == "" || id.UUID == "":
		return id, corruptError{fmt.Errorf("the identity in %s is corrupt: missing name or UUID", LogFile)}
	case id.Name != o.Name:
		return id, fmt.Errorf("the data directory %s belongs to monitor %q, not to %q: use that name or another directory",
			o.Dir, id.Name, o.Name)
	}
	return id, nil
}

// createIdentity assigns a new identity to an empty log.
func createIdentity(o Options, store *logStore) (identity, error) {
	last, err := store.LastIndex()
	if err != nil {
		return identity{}, fmt.Errorf("read registry log: %w", err)
	}
	if last > 0 {
		return identity{}, fmt.Errorf("%s has no identity because it was written by a different release: start this monitor with an empty data directory",
			LogFile)
	}
	uuid, err := randomID(o.Rand)
	if err != nil {
		return identity{}, fmt.Errorf("generate UUID: %w", err)
	}
	id := identity{Format: format, Name: o.Name, UUID: uuid}
	data, err := json.Marshal(id)
	if err != nil {
		return identity{}, fmt.Errorf("encode identity: %w", err)
	}
	if err := store.Set([]byte(keyIdentity), data); err != nil {
		return identity{}, fmt.Errorf("write identity: %w", err)
	}
	return id, nil
}
