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

// transferTimeout bounds a leadership transfer.
const transferTimeout = time.Second

// keyProgress is the stable store key written by [Store.saveProgress].
const keyProgress = "Known"

// Member is a monitor or witness in the Raft configuration.
type Member struct {
	Name    string
	ID      string // Raft ID: the name plus the log's UUID
	Address string // host:port, or the URL of a bucket
	Voter   bool   // false while the monitor is being added
}

func serverMember(s raft.Server) Member {
	return Member{
		Name: monitorName(s.ID), ID: string(s.ID), Address: hostPort(s.Address),
		Voter: s.Suffrage == raft.Voter,
	}
}

// id returns this monitor's Raft ID.
func (s *Store) id() string { return string(s.identity.raftID()) }

// members returns the monitors in the latest Raft configuration, excluding the witness, sorted by ID. It is empty until
// this monitor has bootstrapped or joined a registry.
func (s *Store) members() []Member {
	f := s.raft.GetConfiguration() // This future does not block.
	if f.Error() != nil {
		return nil
	}
	var out []Member
	for _, server := range f.Configuration().Servers {
		if !wire.IsWitnessAddress(string(server.Address)) {
			out = append(out, serverMember(server))
		}
	}
	slices.SortFunc(out, func(a, b Member) int { return strings.Compare(a.ID, b.ID) })
	return out
}

// hasRaftState reports whether this monitor has a log or a term, meaning that it belongs or once belonged to a
// registry. Disk loss resets it to false. The corresponding wire field is HasRaftState.
func (s *Store) hasRaftState() bool { return s.raft.CurrentTerm() > 0 || s.raft.LastIndex() > 0 }

// bootstrap creates a multi-monitor registry by writing voters, which must include this monitor, to the empty log. Only
// one monitor may call it, and only if no voter has Raft state. Subsequent calls fail.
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

// addVoter makes m a voter and removes any other members with the same name, since a monitor that lost its disk returns
// with a new ID. Each step commits before the next starts, so a new leader can resume after any of them. It succeeds
// only on the leader.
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
		// Two voters with the same name would increase the quorum size although the old voter is probably dead, so the
		// new member is promoted last. Adding it as a non-voter first keeps the name in the configuration, so that if
		// this leader fails partway, its successor still lets the monitor join.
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
	return s.addHistory(ctx, registry.KindMonitorAdded, m.Name, m.Address)
}

// addWitness adds a witness as a voter. It succeeds only on the leader. The history event that follows is also the first
// entry that the witness acknowledges, which is required before the leader can release it.
func (s *Store) addWitness(ctx context.Context, b Member) error {
	err := s.changeMembers(ctx, "add voter "+b.Name, func(timeout time.Duration) raft.Future {
		return s.raft.AddVoter(raft.ServerID(b.ID), raftAddress(b.ID, b.Address), 0, timeout)
	})
	if err != nil {
		return err
	}
	return s.addHistory(ctx, registry.KindMonitorAdded, b.Name, b.Address)
}

// removeVoter removes every member with the given name, including a witness. It succeeds only on the leader, which must
// not remove itself.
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
	return s.addHistory(ctx, registry.KindMonitorRemoved, name)
}

// MovedError indicates that the Raft configuration lists this monitor at a different address, and that
// [Options.MovedFrom] does not confirm the move.
type MovedError struct{ Recorded, Current string }

// Error implements error.
func (e MovedError) Error() string {
	return fmt.Sprintf("the data directory belongs to the monitor at %[1]s, but this monitor is at %[2]s. "+
		"If it is a clone, do not start it. If it was moved and the original stays stopped, add --moved-from %[1]s. "+
		"If the others still reach it at the recorded address, use that in --advertise and --peers", e.Recorded, e.Current)
}

// checkAddress returns a [MovedError] for an unconfirmed address change. A clone has the same identity as its original,
// and would take over the original's vote and nodes. The confirmation is the old address rather than a boolean so that
// it expires once the move is recorded, and a later clone that inherits the flag is still rejected.
func (s *Store) checkAddress() error {
	for _, m := range s.members() {
		if m.ID == s.id() && m.Address != s.opts.Address && m.Address != s.opts.MovedFrom {
			return MovedError{Recorded: m.Address, Current: s.opts.Address}
		}
	}
	return nil
}

// updateAddress records this monitor's address in the Raft configuration if it has changed. It succeeds only on the
// leader; a follower that has moved requests to rejoin instead.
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
		m := serverMember(raft.Server{ID: self, Address: address})
		return s.addHistory(ctx, registry.KindMonitorMoved, m.Name, m.Address)
	}
	return nil
}

// changeMembers submits one configuration change and waits for it to commit. desc describes the change in the log and
// in errors.
func (s *Store) changeMembers(ctx context.Context, desc string, submit func(time.Duration) raft.Future) error {
	ctx, cancel := context.WithTimeout(ctx, ApplyTimeout)
	defer cancel()
	if err := s.await(ctx, submit, func(raft.Future) {}); err != nil {
		return fmt.Errorf("%s: %w", desc, err)
	}
	s.opts.Log.Info().Str("change", desc).Msg("Raft membership changed")
	return nil
}

// commitEmptyEntry commits a no-op entry and returns a committed index at or after it. It succeeds only on the leader.
func (s *Store) commitEmptyEntry(ctx context.Context) (index uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, ApplyTimeout)
	defer cancel()
	err = s.await(ctx, s.raft.Barrier, func(raft.Future) {})
	return s.raft.CommitIndex(), err
}

// CheckCommits returns an error unless a no-op entry commits within [ApplyTimeout]. It succeeds only on the leader.
func (s *Store) CheckCommits(ctx context.Context) error {
	_, err := s.commitEmptyEntry(ctx)
	return err
}

// addHistory adds an event about the named voter to the cluster's history.
func (s *Store) addHistory(ctx context.Context, kind registry.EventKind, name string, values ...string) error {
	_, err := s.Apply(ctx, registry.Command{RecordEvent: &registry.HistoryEvent{Kind: kind, Subject: name, Values: values}})
	return err
}

// TransferLeadership transfers leadership to the named voter, or to the most up-to-date voter if to is "". It waits up
// to one second for the transfer, and is a no-op if this monitor is not the leader.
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
		if to == "" && len(voters) > 1 { // With a single peer, Raft might choose the witness instead.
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

// Resign gives up leadership during shutdown. If the transfer fails, it permanently closes all Raft connections.
// Otherwise, while [Store.Close] was blocked on a stalled disk, Raft's heartbeats would suppress every election.
func (s *Store) Resign(ctx context.Context) {
	if err := s.TransferLeadership(ctx, ""); err != nil {
		s.opts.Log.Debug().Err(err).Msg("failed to transfer leadership")
		s.link.setEnabled(false)
	}
}

// progress returns this monitor's term and commit index. Peers persist it in order to detect a rewound log later; see
// [Membership].
func (s *Store) progress() wire.LogProgress {
	p := wire.LogProgress{Term: s.raft.CurrentTerm(), Commit: s.raft.CommitIndex()}
	if s.logs.unpersistedTerm.Load() != 0 {
		p.Term = 0 // The term would not survive a restart, and the log would then appear rewound.
	}
	return p
}

// hasReached reports whether this monitor's log has reached want, an earlier result of progress. Only a stale copy of the
// log can be behind, because terms never decrease and Raft never truncates committed entries. It compares the last
// index because the commit index is not persisted across restarts.
func (s *Store) hasReached(want wire.LogProgress) bool {
	return s.raft.CurrentTerm() >= want.Term && s.raft.LastIndex() >= want.Commit
}

// observedProgress returns the highest progress reported by each peer, by Raft ID. The map must not be modified.
func (s *Store) observedProgress() map[string]wire.LogProgress { return *s.peerProgress.Load() }

// recordProgress merges the peers' reports into observedProgress, keeping the maximum for each member and discarding former
// members. It does not block on the disk. Calls must be serialized.
func (s *Store) recordProgress(responses map[string]wire.LogProgress) {
	before, members := s.observedProgress(), s.members()
	next := map[string]wire.LogProgress{}
	for _, all := range []map[string]wire.LogProgress{before, responses} {
		for id, want := range all {
			if id != s.id() && slices.ContainsFunc(members, func(m Member) bool { return m.ID == id }) {
				next[id] = wire.LogProgress{Term: max(next[id].Term, want.Term), Commit: max(next[id].Commit, want.Commit)}
			}
		}
	}
	s.peerProgress.Store(&next)
}

// saveProgress persists observedProgress if it has changed. Calls must be serialized.
func (s *Store) saveProgress() error {
	progress := s.observedProgress()
	if maps.Equal(progress, *s.savedProgress.Load()) {
		return nil
	}
	data, err := json.Marshal(progress)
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
	s.savedProgress.Store(&progress)
	return nil
}

// TestWrite performs a small write to the log file, under a key that is never read. It blocks for as long as the disk
// is stalled, and returns [ErrClosed] after [Store.Close].
func (s *Store) TestWrite() error {
	if !s.addPending() {
		return ErrClosed
	}
	defer s.pending.Done()
	return s.logs.SetUint64([]byte(keyTest), 1)
}

// OldestWriteAge returns the age of the oldest in-flight log write, or 0 if there is none.
func (s *Store) OldestWriteAge() time.Duration { return s.logs.oldestWriteAge() }

// loadProgress loads the progress persisted by saveProgress in earlier runs.
func (s *Store) loadProgress() error {
	progress := map[string]wire.LogProgress{}
	data, err := s.logs.Get([]byte(keyProgress))
	if err == nil {
		err = json.Unmarshal(data, &progress)
	}
	if err != nil && !errors.Is(err, errKeyNotFound) {
		return fmt.Errorf("read peer progress: %w", err)
	}
	s.peerProgress.Store(&progress)
	s.savedProgress.Store(&progress)
	return nil
}
