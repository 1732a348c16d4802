package consensus

import (
	"strconv"

	"github.com/hashicorp/raft"
)

// lastCommand is the newest command at or before an entry of the log.
type lastCommand struct{ entry, command uint64 }

// Informed returns true if this monitor follows a live leader, and its state holds every
// command that it knows to be committed. Raft's own count of applied entries is too early: it
// includes entries that still wait for the state machine.
func (r *Store) Informed() bool {
	_, leader := r.raft.LeaderWithID()
	committed := r.raft.CommitIndex()
	return r.raft.State() == raft.Follower && leader != "" && committed > 0 &&
		r.machine.applied.Load() >= r.lastCommand(committed)
}

// lastCommand returns the index of the newest command at or before an entry of the log. It
// returns 0 if that command is in a snapshot, which the state always includes.
func (r *Store) lastCommand(entry uint64) uint64 {
	if known := r.commands.Load(); known != nil && known.entry == entry {
		return known.command
	}
	snapshot, _ := strconv.ParseUint(r.raft.Stats()["last_snapshot_index"], 10, 64)
	found := lastCommand{entry: entry}
	for i := entry; i > snapshot; i-- {
		var l raft.Log
		if r.store.GetLog(i, &l) != nil {
			break // truncated after a newer snapshot
		}
		if l.Type == raft.LogCommand {
			found.command = i
			break
		}
	}
	r.commands.Store(&found)
	return found.command
}
