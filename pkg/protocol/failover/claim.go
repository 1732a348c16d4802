package failover

import (
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// claim is a process that reports under a registered name with another boot or
// directory. It is registered once two things are known: the old process is gone, and
// the new one answers at the address that it reports. Otherwise a delayed heartbeat of
// a dead process could replace the running one, and so could a copy that reports
// another machine's address.
type claim struct {
	report     protocol.NodeReport
	heard      time.Time
	why        string // why it is refused; empty: it is not
	probe      uint64 // the number of the probe under way; 0: none
	sentAt     time.Time
	oldAliveAt time.Time // when the old process was found running
	oldSilent  bool      // the old address neither accepts nor refuses connections
	oldGone    bool      // the old address refuses connections
	probedNew  bool      // the probe went to the claim's own address
	confirmed  bool      // the claim has answered at its own address
}

// claimTimeout is how long to wait for such a probe before the next. It is also how
// long a claim is refused after the old process was found running.
const claimTimeout = time.Second

// checkClaim registers a claim if its name is free. Otherwise it probes whether the old
// process is gone.
func (w *watchedNode) checkClaim(now time.Time) error {
	c := w.claim
	if err := w.m.reg.RefuseRemoved(w.name, c.report.UUID); err != nil {
		return err
	}
	if err := c.report.Program.CheckLevel(w.name, w.m.reg.Level); err != nil {
		return err
	}
	switch {
	case !w.m.reg.MayBring(registry.Register{Node: registry.NodeEntry{UUID: c.report.UUID}, Empty: c.report.IsEmpty(), Cluster: c.report.Cluster, Journal: c.report.JournalEpoch()}):
		err := refuseUnknown(w.name)
		if c.report.Cluster == "" {
			return err // it belongs to no cluster, so it has no data
		}
		return w.m.refuseNode(c.report, err, now)
	case w.entry.Name == "" || c.confirmed:
		w.register(c.report, now)
	case c.oldGone || w.down && c.report.UUID != w.entry.UUID:
		// The old process has another directory. So the new one cannot pass for a
		// replica in sync, and it is enough that the old one is down.
		if w.mayProbeClaim(now) {
			c.probe, c.sentAt, c.probedNew = w.probe(c.report.Address), now, true
		}
	case !c.oldAliveAt.IsZero() && now.Sub(c.oldAliveAt) < claimTimeout:
		return problem.Errorf(problem.DuplicateNode, "another process named %s is running at %s: stop it, or give this one another name", w.name, w.entry.Address)
	case w.mayProbeClaim(now):
		c.probe, c.sentAt, c.probedNew = w.probe(w.entry.Address), now, false
	}
	if c.oldSilent {
		return problem.Errorf(problem.DuplicateNode, "%s is registered at %s, where connections are neither accepted nor refused, so that its old process may be alive: start this one at that address; or, if its data directory was moved and no other machine has it any more, confirm that with client -moved %s", w.name, w.entry.Address, w.name)
	}
	return nil
}

// mayProbeClaim reports whether no answer to the claim's last probe is to be expected any more.
func (w *watchedNode) mayProbeClaim(now time.Time) bool {
	return w.claim.probe == 0 || now.Sub(w.claim.sentAt) >= max(claimTimeout, w.probeDeadline()+ProbeDeadline)
}

func (w *watchedNode) claimAnswered(outcome ProbeOutcome, answered protocol.NodeReport, now time.Time) {
	c := w.claim
	c.probe, c.oldSilent = 0, false
	itself := outcome == ProbeAnswered && answered.UUID == c.report.UUID && answered.Boot == c.report.Boot
	switch {
	case itself:
		c.confirmed = true
		w.register(c.report, now)
	case c.probedNew: // the claim's process does not answer there
		c.oldGone = false
	case outcome == ProbeRefused:
		if c.oldGone = c.report.Address != w.entry.Address; c.oldGone {
			c.probe, c.sentAt, c.probedNew = w.probe(c.report.Address), now, true
		}
	case outcome == ProbeAnswered:
		c.oldAliveAt = now
		w.m.log(LogWarn, w.name, "second process refused, the registered one is running", c.report.Boot.String())
	default: // it may still be running
		c.oldSilent = true
	}
}

// isOldAddressSilent reports whether the data directory, or a copy of it, runs at
// another address while the registered address does not respond at all. Only an
// operator can tell which of the two it is.
func (w *watchedNode) isOldAddressSilent() bool {
	c := w.claim
	return w.down && c != nil && c.oldSilent && c.report.UUID == w.entry.UUID
}

// register proposes the entry of a node, at most once per ProposeAgain.
func (w *watchedNode) register(n protocol.NodeReport, now time.Time) {
	e := entryOf(n)
	if !w.m.leader || (w.proposedEntry.UUID == e.UUID && w.proposedEntry.Boot == e.Boot && w.proposedEntry.Address == e.Address && now.Sub(w.proposedAt) < w.m.cfg.ProposeAgain) {
		return
	}
	w.proposedEntry, w.proposedAt = e, now
	w.m.emit(Effect{Kind: EffectPropose, Node: n.Name, Command: registry.Command{Register: w.registration(n)}})
}

func (w *watchedNode) registration(n protocol.NodeReport) *registry.Register {
	entry := entryOf(n)
	entry.Follower = w.follows(n)
	return &registry.Register{
		Node:  entry,
		Epoch: n.Epoch(), Empty: n.IsEmpty(), Over: new(w.boot()),
		Cluster: n.Cluster, Journal: n.JournalEpoch(), Committed: w.m.upkeep.committed(),
	}
}

func entryOf(n protocol.NodeReport) registry.NodeEntry {
	return registry.NodeEntry{Name: n.Name, UUID: n.UUID, Boot: n.Boot, Address: n.Address, Priority: n.Priority, Program: n.Program.Bounded()}
}
