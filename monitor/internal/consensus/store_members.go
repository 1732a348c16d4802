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

	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// transferTimeout bounds a transfer of the leadership.
const transferTimeout = time.Second

// keyProgress is the key in Raft's stable store under which [Store.saveProgress] writes.
const keyProgress = "Known"

// Member is a monitor or a bucket in Raft's configuration.
type Member struct {
	Name    string
	ID      string // its Raft id: the name, and the uuid of its log
	Address string // host:port, or the URL of a bucket
	Voter   bool   // false while the monitor is being added
}

func memberOf(s raft.Server) Member {
	return Member{
		Name: monitorName(s.ID), ID: string(s.ID), Address: hostPort(s.Address),
		Voter: s.Suffrage == raft.Voter,
	}
}

// id returns this monitor's Raft id.
func (s *Store) id() string { return string(s.identity.raftID()) }

// members returns the monitors in Raft's newest configuration, sorted by id, without a bucket. The list is empty until
// this monitor has founded or joined a registry.
func (s *Store) members() []Member {
	f := s.raft.GetConfiguration() // This future does not block.
	if f.Error() != nil {
		return nil
	}
	var out []Member
	for _, server := range f.Configuration().Servers {
		if !wire.IsBucket(string(server.Address)) {
			out = append(out, memberOf(server))
		}
	}
	slices.SortFunc(out, func(a, b Member) int { return strings.Compare(a.ID, b.ID) })
	return out
}

// hasRaftState reports whether this monitor belongs to a registry, or ever did: it has a log or a term. It is false
// again after the loss of the disk. Messages call this "born".
func (s *Store) hasRaftState() bool { return s.raft.CurrentTerm() > 0 || s.raft.LastIndex() > 0 }

// bootstrap founds a registry of several monitors: it writes the voters, including this one, to the empty log. Only
// one monitor may call it, and only if none of the voters has Raft state. Later calls fail.
func (s *Store) bootstrap(voters []Member) error {
	var conf raft.Configuration
	for _, m := range voters {
		conf.Servers = append(conf.Servers, raft.Server{ID: raft.ServerID(m.ID), Address: raftAddress(m.ID, m.Address)})
	}
	if !s.addPending() {
		return ErrClosed
	}
	defer s.pending.Done()
	if err := s.raft.BootstrapCluster(conf).Error(); err != nil {
		return fmt.Errorf("create the registry: %w", err)
	}
	return nil
}

// addVoter makes m a voter, and removes all other members of its name: a monitor that lost its disk returns with a
// new id. Each step is committed before the next, so a new leader can continue after any of them. Only the leader
// can call it.
func (s *Store) addVoter(ctx context.Context, m Member) error {
	members := s.members()
	i := slices.IndexFunc(members, func(other Member) bool { return other.ID == m.ID })
	replaced := slices.DeleteFunc(slices.Clone(members), func(other Member) bool {
		return other.Name != m.Name || other.ID == m.ID
	})
	if i >= 0 && members[i].Voter && members[i].Address == m.Address && len(replaced) == 0 {
		return nil
	}
	id, address := raft.ServerID(m.ID), raftAddress(m.ID, m.Address)
	if i < 0 {
		// Two voters of one name would raise the majority, although the old one is probably dead. So the new one gets
		// its vote last. Until then it is a non-voter, which keeps the name among the members: if this leader fails
		// half-way, the next one still lets the monitor join.
		err := s.changeMembers(ctx, "add non-voter "+m.Name, func(timeout time.Duration) raft.Future {
			return s.raft.AddNonvoter(id, address, 0, timeout)
		})
		if err != nil {
			return err
		}
	}
	for _, old := range replaced {
		err := s.changeMembers(ctx, "remove previous "+m.Name, func(timeout time.Duration) raft.Future {
			return s.raft.RemoveServer(raft.ServerID(old.ID), 0, timeout)
		})
		if err != nil {
			return err
		}
	}
	err := s.changeMembers(ctx, "add voter "+m.Name, func(timeout time.Duration) raft.Future {
		return s.raft.AddVoter(id, address, 0, timeout)
	})
	if err != nil {
		return err
	}
	return s.addHistory(ctx, "monitor-added", fmt.Sprintf("monitor %s is a voter at %s", m.Name, m.Address))
}

// addBucket makes a bucket a voter. Only the leader can call it. The event that follows is also the first entry that
// is acknowledged for the bucket, which a share needs.
func (s *Store) addBucket(ctx context.Context, b Member) error {
	err := s.changeMembers(ctx, "add voter "+b.Name, func(timeout time.Duration) raft.Future {
		return s.raft.AddVoter(raft.ServerID(b.ID), raftAddress(b.ID, b.Address), 0, timeout)
	})
	if err != nil {
		return err
	}
	return s.addHistory(ctx, "monitor-added", fmt.Sprintf("bucket %s is a voter at %s", b.Name, b.Address))
}

// removeVoter removes every member of a name, also a bucket. Only the leader can call it, and not for itself.
func (s *Store) removeVoter(ctx context.Context, name string) error {
	for _, server := range s.raft.GetConfiguration().Configuration().Servers {
		if monitorName(server.ID) != name {
			continue
		}
		err := s.changeMembers(ctx, "remove "+name, func(timeout time.Duration) raft.Future {
			return s.raft.RemoveServer(server.ID, 0, timeout)
		})
		if err != nil {
			return err
		}
	}
	return s.addHistory(ctx, "monitor-removed", "monitor "+name+" was removed")
}

// MovedError reports that Raft's configuration records this monitor at another address, and that [Options.MovedFrom]
// does not confirm the move.
type MovedError struct{ Recorded, Current string }

// Error implements error.
func (e MovedError) Error() string {
	return fmt.Sprintf("the data directory belongs to the monitor at %[1]s, but this monitor is at %[2]s. "+
		"If it is a clone, do not start it. If it was moved and the original stays stopped, add --moved-from %[1]s. "+
		"If the others still reach it at the recorded address, use that in --advertise and --peers", e.Recorded, e.Current)
}

// checkAddress returns a [MovedError] for an unconfirmed change of address. A clone has the identity of its original,
// so it would take over the original's vote and nodes. The confirmation is the old address rather than a boolean, so
// that it expires once the move is recorded, and a later clone that inherits the flag is still rejected.
func (s *Store) checkAddress() error {
	for _, m := range s.members() {
		if m.ID == s.id() && m.Address != s.opts.Address && m.Address != s.opts.MovedFrom {
			return MovedError{Recorded: m.Address, Current: s.opts.Address}
		}
	}
	return nil
}

// updateAddress records this monitor's address in Raft's configuration, if it has changed. Only the leader can call
// it. A follower that has moved asks to join again instead.
func (s *Store) updateAddress(ctx context.Context) error {
	self, address := s.identity.raftID(), s.transport.LocalAddr()
	for _, server := range s.raft.GetConfiguration().Configuration().Servers {
		if server.ID != self || server.Address == address {
			continue
		}
		err := s.changeMembers(ctx, "update this monitor's address", func(timeout time.Duration) raft.Future {
			return s.raft.AddVoter(self, address, 0, timeout)
		})
		if err != nil {
			return err
		}
		m := memberOf(raft.Server{ID: self, Address: address})
		return s.addHistory(ctx, "monitor-moved", fmt.Sprintf("monitor %s is at %s", m.Name, m.Address))
	}
	return nil
}

// changeMembers waits until Raft has committed one change of its configuration. what describes the change in the
// log line and in the error.
func (s *Store) changeMembers(ctx context.Context, what string, submit func(time.Duration) raft.Future) error {
	ctx, cancel := context.WithTimeout(ctx, ApplyTimeout)
	defer cancel()
	if err := s.await(ctx, submit, func(raft.Future) {}); err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	s.opts.Log.Info().Str("change", what).Msg("Raft membership changed")
	return nil
}

// commitEmptyEntry commits an entry that changes nothing, and returns an index that is committed and not below that
// entry's. Only the leader can call it.
func (s *Store) commitEmptyEntry(ctx context.Context) (index uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, ApplyTimeout)
	defer cancel()
	err = s.await(ctx, s.raft.Barrier, func(raft.Future) {})
	return s.raft.CommitIndex(), err
}

// CheckCommits returns an error unless the monitors commit an empty entry within [ApplyTimeout]. Only the leader can
// call it.
func (s *Store) CheckCommits(ctx context.Context) error {
	_, err := s.commitEmptyEntry(ctx)
	return err
}

// addHistory adds an event to the cluster's history.
func (s *Store) addHistory(ctx context.Context, kind, detail string) error {
	_, err := s.Apply(ctx, registry.Command{Note: &registry.HistoryEvent{Kind: kind, Detail: detail}})
	return err
}

// TransferLeadership transfers the leadership to the named voter, or to the most advanced one if to is "". It waits for the
// transfer for up to a second. It does nothing if this monitor does not lead.
func (s *Store) TransferLeadership(ctx context.Context, to string) error {
	if s.raft.State() != raft.Leader {
		return nil
	}
	voters := slices.DeleteFunc(s.members(), func(m Member) bool {
		return !m.Voter || m.ID == s.id() || (to != "" && m.Name != to)
	})
	if len(voters) == 0 {
		return errors.New("no other voter is eligible to lead")
	}
	ctx, cancel := context.WithTimeout(ctx, transferTimeout)
	defer cancel()
	err := s.await(ctx, func(time.Duration) raft.Future {
		if to == "" && len(voters) > 1 { // With one, Raft might choose a bucket instead.
			return s.raft.LeadershipTransfer()
		}
		next := voters[0]
		return s.raft.LeadershipTransferToServer(raft.ServerID(next.ID), raftAddress(next.ID, next.Address))
	}, func(raft.Future) {})
	if err != nil {
		return fmt.Errorf("transfer leadership: %w", err)
	}
	return nil
}

// Resign ends the leadership of a monitor that stops. If the transfer fails, it closes all of Raft's connections for
// good. [Store.Close] waits for a disk that hangs, and Raft's heartbeats would prevent every election meanwhile.
func (s *Store) Resign(ctx context.Context) {
	if err := s.TransferLeadership(ctx, ""); err != nil {
		s.opts.Log.Debug().Err(err).Msg("failed to transfer leadership")
		s.link.setEnabled(false)
	}
}

// progress returns how far this monitor's log has come: its term, and the newest entry that it knows to be
// committed. The other monitors store it, to detect a rewound log later: see [Membership].
func (s *Store) progress() wire.LogProgress {
	p := wire.LogProgress{Term: s.raft.CurrentTerm(), Entry: s.raft.CommitIndex()}
	if s.logs.unstoredTerm.Load() != 0 {
		p.Term = 0 // A restart would not find this term, and the log would count as rewound.
	}
	return p
}

// hasReached reports whether this monitor's log is at least as far as h, an earlier result of progress. Only an
// older copy of the log can fall short: a term never decreases, and Raft never removes a committed entry from the
// end. It compares the last index, because Raft forgets the commit index at a restart.
func (s *Store) hasReached(h wire.LogProgress) bool {
	return s.raft.CurrentTerm() >= h.Term && s.raft.LastIndex() >= h.Entry
}

// seenProgress returns the furthest progress that each other member has reported, by Raft id. The map must not be
// modified.
func (s *Store) seenProgress() map[string]wire.LogProgress { return *s.seen.Load() }

// recordProgress adds to seenProgress what other members have reported. It keeps the maximum for each member, and
// drops former members. It does not wait for the disk. Only one call may run at a time.
func (s *Store) recordProgress(responses map[string]wire.LogProgress) {
	before, members := s.seenProgress(), s.members()
	next := map[string]wire.LogProgress{}
	for _, all := range []map[string]wire.LogProgress{before, responses} {
		for id, h := range all {
			if id != s.id() && slices.ContainsFunc(members, func(m Member) bool { return m.ID == id }) {
				next[id] = wire.LogProgress{Term: max(next[id].Term, h.Term), Entry: max(next[id].Entry, h.Entry)}
			}
		}
	}
	s.seen.Store(&next)
}

// saveProgress writes seenProgress to the disk, if it has changed. Only one call may run at a time.
func (s *Store) saveProgress() error {
	seen := s.seenProgress()
	if maps.Equal(seen, *s.saved.Load()) {
		return nil
	}
	data, err := json.Marshal(seen)
	if err != nil {
		return fmt.Errorf("encode peer progress: %w", err)
	}
	if !s.addPending() {
		return ErrClosed
	}
	defer s.pending.Done()
	if err := s.logs.Set([]byte(keyProgress), data); err != nil {
		return fmt.Errorf("write peer progress: %w", err)
	}
	s.saved.Store(&seen)
	return nil
}

// TestWrite makes a small write to the log's file, which changes nothing that is ever read. It blocks for as long as
// the disk hangs. After [Store.Close] it returns [ErrClosed].
func (s *Store) TestWrite() error {
	if !s.addPending() {
		return ErrClosed
	}
	defer s.pending.Done()
	return s.logs.SetUint64([]byte(keyTest), 1)
}

// Waited returns how long the oldest unfinished write to the log has waited, or 0 if there is none.
func (s *Store) Waited() time.Duration { return s.logs.waited() }

// loadProgress reads what saveProgress has stored in earlier runs.
func (s *Store) loadProgress() error {
	known := map[string]wire.LogProgress{}
	data, err := s.logs.Get([]byte(keyProgress))
	if err == nil {
		err = json.Unmarshal(data, &known)
	}
	if err != nil && !errors.Is(err, errKeyNotFound) {
		return fmt.Errorf("read peer progress: %w", err)
	}
	s.seen.Store(&known)
	s.saved.Store(&known)
	return nil
}
