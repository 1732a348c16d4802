package consensus

import (
	"context"
	"encoding/hex"
	"fmt"
	"io"
	"time"

	"github.com/hashicorp/raft"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/registry"
)

// leadRetry is the pause between a new leader's attempts to apply the earlier log.
const leadRetry = 50 * time.Millisecond

// watch tracks the leadership until ctx ends or the registry fails.
func (r *Store) watch(ctx context.Context) {
	defer r.setLeads(false)
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.machine.failed:
			r.opt.Log.Error().Err(r.machine.err()).Msg("registry failed")
			return
		case leads := <-r.raft.LeaderCh():
			// Losing the leadership and winning it again may show only as a second "true".
			r.setLeads(false)
			r.setLeads(leads && r.takeOver(ctx))
		}
	}
}

// setLeads publishes a change of the leadership. Only watch calls it.
func (r *Store) setLeads(leads bool) {
	if r.leads.Swap(leads) != leads {
		r.opt.Log.Info().Bool("leads", leads).Uint64("term", r.Term()).Msg("registry leadership changed")
		r.opt.OnLeader(leads)
	}
}

// takeOver applies all earlier commands, and creates the cluster in an empty registry. It
// returns true if this monitor still leads afterwards.
func (r *Store) takeOver(ctx context.Context) bool {
	for r.raft.State() == raft.Leader && ctx.Err() == nil && r.machine.err() == nil {
		err := r.prepare(ctx)
		if err == nil {
			return true
		}
		r.opt.Log.Warn().Err(err).Msg("this monitor was elected, but cannot lead yet")
		select {
		case <-time.After(leadRetry):
		case <-ctx.Done():
		}
	}
	return false
}

func (r *Store) prepare(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, ApplyTimeout)
	defer cancel()
	err := r.await(ctx, r.raft.Barrier, func(raft.Future) {})
	switch {
	case err != nil:
		return fmt.Errorf("apply earlier commands: %w", err)
	case r.machine.err() != nil:
		return r.machine.err()
	}
	if r.State().Cluster == "" {
		if err := r.found(ctx); err != nil {
			return err
		}
	}
	return r.correctAddress(ctx)
}

// found sets the cluster id and the settings of an empty registry.
func (r *Store) found(ctx context.Context) error {
	id, err := randomID(r.opt.Rand)
	if err != nil {
		return fmt.Errorf("make a cluster id: %w", err)
	}
	_, err = r.Apply(ctx, registry.Command{Found: &registry.Found{Cluster: id, Settings: r.opt.Settings}})
	if problem.CodeOf(err) == problem.WrongCluster {
		return nil // an earlier attempt succeeded, but its answer was lost
	}
	if err != nil {
		return fmt.Errorf("found the cluster: %w", err)
	}
	r.opt.Log.Info().Str("cluster", id).Msg("cluster founded")
	return nil
}

// randomID returns 128 random bits as 32 hexadecimal digits.
func randomID(source io.Reader) (string, error) {
	var b [16]byte
	if _, err := io.ReadFull(source, b[:]); err != nil {
		return "", fmt.Errorf("read random bits: %w", err)
	}
	return hex.EncodeToString(b[:]), nil
}
