package consensus

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/registry"
)

// Member is a monitor that belongs to the registry.
type Member struct {
	Name    string
	ID      string // name and uuid of its data directory
	Address string // host:port
	Voter   bool   // false while it is being added
}

func memberOf(s raft.Server) Member {
	return Member{
		Name: monitorName(s.ID), ID: string(s.ID), Address: hostPort(s.Address),
		Voter: s.Suffrage == raft.Voter,
	}
}

// id returns the id of this voter.
func (r *Store) id() string { return string(r.identity.raftID()) }

// members returns the registry's monitors by name. It is empty before the registry is created.
func (r *Store) members() []Member {
	f := r.raft.GetConfiguration() // answered at once
	if f.Error() != nil {
		return nil
	}
	var out []Member
	for _, s := range f.Configuration().Servers {
		out = append(out, memberOf(s))
	}
	slices.SortFunc(out, func(a, b Member) int { return strings.Compare(a.ID, b.ID) })
	return out
}

// leaderAddress returns the leading monitor's host:port, or "".
func (r *Store) leaderAddress() string {
	address, _ := r.raft.LeaderWithID()
	return hostPort(address)
}

func (r *Store) change(ctx context.Context, what string, ask func(time.Duration) raft.Future) error {
	ctx, cancel := context.WithTimeout(ctx, ApplyTimeout)
	defer cancel()
	if err := r.await(ctx, ask, func(raft.Future) {}); err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	r.opt.Log.Info().Str("change", what).Msg("monitors changed")
	return nil
}

func (r *Store) remember(ctx context.Context, kind, detail string) error {
	_, err := r.Apply(ctx, registry.Command{Note: &registry.HistoryEvent{Kind: kind, Detail: detail}})
	return err
}

// noLeader adds an error code to the registry's errors.
func noLeader(err error) error {
	if err == nil {
		return nil
	}
	return problem.Errorf(problem.NoLeader, "the registry did not apply the change: %v", err)
}
