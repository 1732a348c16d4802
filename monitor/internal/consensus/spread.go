package consensus

import (
	"context"

	"github.com/hashicorp/raft"
)

// spread makes followers learn of each commit at once. Raft tells them that an entry is
// committed only with the next entry, or after the commit timeout. So each change is followed
// by an empty entry.
func (r *Store) spread(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.changed:
		}
		if r.raft.State() != raft.Leader || len(r.raft.GetConfiguration().Configuration().Servers) < 2 {
			continue
		}
		bounded, cancel := context.WithTimeout(ctx, ApplyTimeout)
		if err := r.await(bounded, r.raft.Barrier, func(raft.Future) {}); err != nil {
			r.opt.Log.Debug().Err(err).Msg("followers learn of a change late")
		}
		cancel()
	}
}
