package consensus

import (
	"context"
	"errors"
	"path/filepath"

	"github.com/hashicorp/raft"
	"github.com/rs/zerolog"
	"go.etcd.io/bbolt"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// ReadLevel replays the registry in dir as far as needed to learn its feature level, and modifies nothing. It treats an
// unreadable directory as empty, because [Open] reports that better.
func ReadLevel(ctx context.Context, dir string, program protocol.BuildInfo) protocol.StoredLevel {
	r := logReplay{program: program}
	err := catchCorruption(func() error {
		db, err := bbolt.Open(filepath.Join(dir, LogFile), 0o600, &bbolt.Options{Timeout: lockWait(ctx), ReadOnly: true})
		if err != nil {
			return err
		}
		defer db.Close()

		if err := r.loadSnapshot(dir); err != nil {
			return err
		}
		return r.applyLog(boltStore{db})
	})
	if err != nil {
		return protocol.StoredLevel{}
	}

	stored := protocol.StoredLevel{
		IsSupported: r.state.FeatureLevel >= protocol.MinSupportedLevel,
		HasData:     r.state.InUse() && !r.state.AwaitsLevel(protocol.MinSupportedLevel),
		Cluster:     r.state.Cluster,
	}
	for _, server := range r.voters.Servers {
		stored.Monitors = append(stored.Monitors, hostPort(server.Address))
	}
	return stored
}

// logReplay is the state after a prefix of the log, which may include uncommitted entries.
type logReplay struct {
	program protocol.BuildInfo

	index  uint64
	state  registry.Registry
	voters raft.Configuration
}

func (r *logReplay) loadSnapshot(dir string) error {
	snapshots, err := raft.NewFileSnapshotStoreWithLogger(dir, retainSnapshots, raftLogger(zerolog.Nop()))
	if err != nil {
		return err
	}
	list, err := snapshots.List()
	if err != nil || len(list) == 0 {
		return err
	}

	meta, content, err := snapshots.Open(list[0].ID)
	if err != nil {
		return err
	}
	r.index = meta.Index
	r.voters = meta.Configuration
	r.state, err = decodeSnapshot(content, r.program)
	return errors.Join(err, content.Close())
}

func (r *logReplay) applyLog(logs boltStore) error {
	last, err := logs.LastIndex()
	if err != nil {
		return err
	}

	for r.index < last && r.state.FeatureLevel < protocol.MinSupportedLevel {
		r.index++
		var entry raft.Log
		if err := logs.GetLog(r.index, &entry); err != nil {
			return err
		}

		if entry.Type == raft.LogConfiguration {
			r.voters = raft.DecodeConfiguration(entry.Data)
		}
		if entry.Type == raft.LogCommand {
			c, err := decodeCommand(entry.Data, r.program)
			if err != nil {
				return err
			}
			r.state, _ = r.state.Apply(c) // The log also contains rejected commands.
		}
	}
	return nil
}
