package consensus

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// handOverWithin bounds a transfer of the leadership.
const handOverWithin = time.Second

// keyKnown is the log's key for how far the other voters' logs have come.
const keyKnown = "Known"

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

// born returns true if this monitor belongs to a registry, or ever did: it has a log or a term.
// It is false after a monitor lost its disk.
func (r *Store) born() bool { return r.raft.CurrentTerm() > 0 || r.raft.LastIndex() > 0 }

// create creates a registry of several monitors: it writes the voters, including this one, to
// the empty log. Only one monitor may call it, when all are known not to be [Store.born].
// Later calls fail.
func (r *Store) create(voters []Member) error {
	var conf raft.Configuration
	for _, m := range voters {
		conf.Servers = append(conf.Servers, raft.Server{ID: raft.ServerID(m.ID), Address: raftAddress(m.ID, m.Address)})
	}
	if !r.begin() {
		return ErrClosed
	}
	defer r.pending.Done()
	if err := r.raft.BootstrapCluster(conf).Error(); err != nil {
		return fmt.Errorf("create the registry: %w", err)
	}
	return nil
}

// admit makes m a voter and removes all others of its name: a monitor that lost its disk has a
// new id. Each step is committed before the next, so that a new leader can continue after any
// of them. Only the leader can admit voters.
func (r *Store) admit(ctx context.Context, m Member) error {
	have := r.members()
	at := slices.IndexFunc(have, func(h Member) bool { return h.ID == m.ID })
	others := slices.DeleteFunc(slices.Clone(have), func(h Member) bool { return h.Name != m.Name || h.ID == m.ID })
	if at >= 0 && have[at].Voter && have[at].Address == m.Address && len(others) == 0 {
		return nil
	}
	id := raft.ServerID(m.ID)
	if at < 0 {
		// Two voters of one name would raise the majority, and the old one may be dead. So the
		// old one is removed first; until then the new one is a non-voter that keeps the name
		// in the registry.
		if err := r.change(ctx, "take in "+m.Name, func(d time.Duration) raft.Future { return r.raft.AddNonvoter(id, raftAddress(m.ID, m.Address), 0, d) }); err != nil {
			return err
		}
	}
	for _, old := range others {
		if err := r.change(ctx, "remove the earlier "+m.Name, func(d time.Duration) raft.Future { return r.raft.RemoveServer(raft.ServerID(old.ID), 0, d) }); err != nil {
			return err
		}
	}
	err := r.change(ctx, "make "+m.Name+" a voter", func(d time.Duration) raft.Future { return r.raft.AddVoter(id, raftAddress(m.ID, m.Address), 0, d) })
	if err != nil {
		return err
	}
	return r.remember(ctx, "monitor-added", fmt.Sprintf("monitor %s is a voter at %s", m.Name, m.Address))
}

// dismiss removes every voter of a name. Only the leader can call it, and not for itself.
func (r *Store) dismiss(ctx context.Context, name string) error {
	for _, m := range r.members() {
		if m.Name != name {
			continue
		}
		if err := r.change(ctx, "remove "+name, func(d time.Duration) raft.Future { return r.raft.RemoveServer(raft.ServerID(m.ID), 0, d) }); err != nil {
			return err
		}
	}
	return r.remember(ctx, "monitor-removed", "monitor "+name+" was removed")
}

// correctAddress updates this voter's address in the registry. Only the leader can call it.
func (r *Store) correctAddress(ctx context.Context) error {
	self, address := r.identity.raftID(), r.transport.LocalAddr()
	for _, s := range r.raft.GetConfiguration().Configuration().Servers {
		if s.ID != self || s.Address == address {
			continue
		}
		err := r.change(ctx, "correct the address of this monitor", func(d time.Duration) raft.Future { return r.raft.AddVoter(self, address, 0, d) })
		if err != nil {
			return err
		}
		m := memberOf(raft.Server{ID: self, Address: address})
		return r.remember(ctx, "monitor-moved", fmt.Sprintf("monitor %s is at %s", m.Name, m.Address))
	}
	return nil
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

// HandOver transfers the leadership to the named voter, or to the most advanced one if to is
// "". It returns after this monitor has stopped leading. It does nothing if this monitor does
// not lead.
func (r *Store) HandOver(ctx context.Context, to string) error {
	if r.raft.State() != raft.Leader {
		return nil
	}
	voters := slices.DeleteFunc(r.members(), func(m Member) bool { return !m.Voter || m.ID == r.id() || to != "" && m.Name != to })
	if len(voters) == 0 {
		return errors.New("no other voter can lead")
	}
	ctx, cancel := context.WithTimeout(ctx, handOverWithin)
	defer cancel()
	err := r.await(ctx, func(time.Duration) raft.Future {
		if to == "" {
			return r.raft.LeadershipTransfer()
		}
		return r.raft.LeadershipTransferToServer(raft.ServerID(voters[0].ID), raftAddress(voters[0].ID, voters[0].Address))
	}, func(raft.Future) {})
	if err != nil {
		return fmt.Errorf("hand the leadership over: %w", err)
	}
	return nil
}

// held returns how far this voter's log has come: its term, and the newest entry that it knows
// to be committed. Neither decreases, unless the log is replaced by an older copy.
func (r *Store) held() wire.Held {
	return wire.Held{Term: r.raft.CurrentTerm(), Entry: r.raft.CommitIndex()}
}

// holds returns true if this voter's log is at least as far as h.
func (r *Store) holds(h wire.Held) bool {
	return r.raft.CurrentTerm() >= h.Term && r.raft.LastIndex() >= h.Entry
}

// knownLogs returns how far each other voter's log had come, by voter id. It must not be modified.
func (r *Store) knownLogs() map[string]wire.Held { return *r.known.Load() }

// keepLogs stores how far other voters' logs have come. It keeps the maximum for each voter,
// and drops former members. Only one call may run at a time.
func (r *Store) keepLogs(heard map[string]wire.Held) error {
	before, members := r.knownLogs(), r.members()
	next := map[string]wire.Held{}
	for _, all := range []map[string]wire.Held{before, heard} {
		for id, h := range all {
			if id != r.id() && slices.ContainsFunc(members, func(m Member) bool { return m.ID == id }) {
				next[id] = wire.Held{Term: max(next[id].Term, h.Term), Entry: max(next[id].Entry, h.Entry)}
			}
		}
	}
	if maps.Equal(before, next) {
		return nil
	}
	data, err := json.Marshal(next)
	if err != nil {
		return fmt.Errorf("encode what others hold: %w", err)
	}
	if !r.begin() {
		return ErrClosed
	}
	defer r.pending.Done()
	if err := r.store.Set([]byte(keyKnown), data); err != nil {
		return fmt.Errorf("write what others hold: %w", err)
	}
	r.known.Store(&next)
	return nil
}

func (r *Store) loadKnown() error {
	known := map[string]wire.Held{}
	data, err := r.store.Get([]byte(keyKnown))
	if err == nil {
		err = json.Unmarshal(data, &known)
	}
	if err != nil && !errors.Is(err, raftboltdb.ErrKeyNotFound) {
		return fmt.Errorf("read what others hold: %w", err)
	}
	r.known.Store(&known)
	return nil
}
