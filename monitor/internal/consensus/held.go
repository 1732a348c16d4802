package consensus

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"

	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"understudy.example/pkg/transport/wire"
)

// ErrWentBack is returned by [Membership.Run] if another monitor has seen this one's log
// further ahead: this monitor runs on an older copy of its data directory. It may have
// forgotten votes and acknowledged entries, so it must not vote. Only a new monitor can replace
// it.
var ErrWentBack = errors.New("this monitor's registry log is older than before")

// Meet processes the description of another monitor, and returns this one's.
func (p *Membership) Meet(who wire.MonitorSelf) wire.MonitorSelf {
	p.checkLog(who)
	return p.Self()
}

// checkLog compares this monitor's log with what another monitor has seen of it.
func (p *Membership) checkLog(who wire.MonitorSelf) {
	h, known := who.Known[p.Store.id()]
	if !known || p.Store.holds(h) {
		return
	}
	mine := p.Store.held()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.wentBackErr == nil {
		p.wentBackErr = fmt.Errorf("%w: %s has seen it at entry %d in term %d, and it is in term %d now", ErrWentBack, who.Name, h.Entry, h.Term, mine.Term)
		p.Store.link.takePart(false)
		close(p.wentBack)
	}
}

// takePart lets this monitor vote, unless its log went back.
func (p *Membership) takePart() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.wentBackErr == nil {
		p.Store.link.takePart(true)
	}
}

// remember stores how far the others' logs have come, to detect one that goes back.
func (p *Membership) remember(heard map[string]answer) {
	held := map[string]wire.Held{}
	for _, a := range heard {
		if a.err == nil {
			held[a.self.ID] = a.self.Held
		}
	}
	if err := p.Store.keepLogs(held); err != nil {
		p.Log.Warn().Err(err).Msg("cannot store how far the other monitors' logs have come")
	}
}

// keyKnown is the log's key for how far the other voters' logs have come.
const keyKnown = "Known"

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
