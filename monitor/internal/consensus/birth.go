package consensus

import (
	"errors"
	"fmt"
	"slices"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"github.com/rs/zerolog"
)

// begin creates the registry if it is this monitor's task now, and returns true if it did.
//
// The registry must never be created twice. So only the monitor with the lowest name creates
// it, and only after all listed monitors have answered that they never belonged to one. A
// monitor that lost its disk cannot create a second one: the others still have theirs.
func (p *Membership) begin() bool {
	voters, why := p.founders()
	switch why {
	case "":
	case begunAlready: // join logs the reason
		return false
	default:
		p.logWaiting(why)
		return false
	}
	if err := p.Store.create(voters); err != nil {
		p.logWaiting(err.Error())
		return false
	}
	p.Log.Info().Strs("monitors", p.names()).Msg("registry created")
	return true
}

// begunAlready is the reason if another monitor already has a registry.
const begunAlready = "the other monitors already have a registry"

// founders returns the first voters, or the reason why the registry cannot be created now.
func (p *Membership) founders() (voters []Member, why string) {
	names := p.names()
	heard := p.answers()
	for _, o := range p.Peers {
		if o.Name == p.Name {
			voters = append(voters, Member{Name: p.Name, ID: p.Store.id(), Address: p.Options.Address})
			continue
		}
		a, asked := heard[o.Name]
		switch {
		case !asked || a.err != nil:
			return nil, fmt.Sprintf("monitor %s at %s has not answered yet, and a new cluster needs all monitors of -peers once", o.Name, o.Address)
		case a.self.Name != o.Name:
			return nil, fmt.Sprintf("monitor %[2]s answers at %[1]s, where -peers has %[3]s", o.Address, a.self.Name, o.Name)
		case a.self.Born:
			return nil, begunAlready
		case !slices.Equal(a.self.Peers, names):
			return nil, fmt.Sprintf("monitor %s was started with -peers %v, and this one with -peers %v", o.Name, a.self.Peers, names)
		}
		voters = append(voters, Member{Name: o.Name, ID: a.self.ID, Address: o.Address})
	}
	if names[0] != p.Name {
		return nil, "monitor " + names[0] + " creates the registry"
	}
	return voters, ""
}

// logWaiting logs why this monitor is in no registry yet.
func (p *Membership) logWaiting(why string) {
	p.logOnce(p.Log.Info(), why, "not in a registry yet")
	p.mu.Lock()
	defer p.mu.Unlock()
	p.waiting = "monitor " + p.Name + " is in no cluster yet: " + why
}

// Waiting returns why this monitor is in no registry yet; "" if it is in one.
func (p *Membership) Waiting() string {
	if p.Store.born() {
		return ""
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.waiting
}

func (p *Membership) logOnce(line *zerolog.Event, why, text string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.logged != why {
		line.Str("because", why).Msg(text)
	}
	p.logged = why
}

// Keys that Raft uses in its stable store.
const (
	keyTerm     = "CurrentTerm"
	keyVoteTerm = "LastVoteTerm"
)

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

// forgetHalfBirth undoes a creation that a crash interrupted after the term was written.
// Without a log and a vote, no other monitor has entered the first term.
func forgetHalfBirth(store *logStore) error {
	last, err := store.LastIndex()
	if err != nil || last > 0 {
		return err
	}
	term, err := number(store, keyTerm)
	if err != nil || term != 1 {
		return err
	}
	if vote, err := number(store, keyVoteTerm); err != nil || vote > 0 {
		return err
	}
	return store.SetUint64([]byte(keyTerm), 0)
}

func number(store *logStore, key string) (uint64, error) {
	n, err := store.GetUint64([]byte(key))
	if errors.Is(err, raftboltdb.ErrKeyNotFound) {
		return 0, nil
	}
	return n, err
}
