package admission

import (
	"fmt"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// claimTimeout is the minimum time before a claim's outstanding probe is retried. It is also how long a claim is
// rejected after the incumbent was found running.
const claimTimeout = time.Second

// claim is a process other than the incumbent that reports under a node's name, usually a new or restarted node. An
// unused name is registered immediately.
//
// For a name in use, the report alone is insufficient. It may be a delayed heartbeat from a dead process, or come from
// a clone of the data directory that reports the original's address. Either would displace the running node, so probes
// must first establish two things:
//  1. The incumbent is gone: connections to its address are refused, or the claimant responds there.
//  2. The new process responds at the address that it reports.
//
// If the incumbent's address is unresponsive, the incumbent may still be running behind a partition. A claim with the
// same data directory then requires operator confirmation if that directory is in an in-sync set, and otherwise waits
// for ReplaceDelay. See [Controller.PendingMove], canMoveUnconfirmed and "Replica identity" in PROTOCOL.md. A process
// with a different data directory becomes a claim only after the wait described in replacement.go.
type claim struct {
	Process

	probe          uint64 // the ID of the probe in flight; 0 if there is none
	probedAt       time.Time
	probedClaimant bool // the probe went to the claim's own address, after the incumbent was found gone

	oldAliveAt      time.Time // when the incumbent was last found running
	oldUnresponsive bool      // connections to the old address time out
	oldRefused      bool      // connections to the old address are refused
	confirmed       bool      // the claim's process has responded to a probe, so it can be registered
}

// matches reports whether a report is from the claim's data directory and incarnation.
func (c *claim) matches(report protocol.NodeReport) bool {
	return c.Report.UUID == report.UUID && c.Report.Incarnation == report.Incarnation
}

// Admit handles a report from a process other than the incumbent. It returns an error if the process is rejected, and
// may return a step in either case. A probe still outstanding after probeTimeout is retried.
func (c *Controller) Admit(
	cluster Cluster, report protocol.NodeReport, probeTimeout time.Duration, now time.Time,
) (Step, error) {
	s := c.slot(cluster, report.Name)
	if s.isKnownClone(report, now) {
		return s.rejectClone(report, now)
	}
	if s.isRegistered() && s.entry.HasReplaced(report.UUID, report.Incarnation) {
		return Step{}, s.entry.ReplacedError(report.Incarnation)
	}
	pending := c.claims[s.name]
	if s.isReplacement(report) {
		if err := s.checkNameFree(report, now); err != nil {
			if pending != nil && pending.matches(report) {
				delete(c.claims, s.name)
			}
			return c.reject(report, err, now)
		}
		c.RemoveRejected(report.UUID, report.Address)
	}
	if pending == nil || !pending.matches(report) {
		pending = &claim{}
		c.claims[s.name] = pending
	}
	pending.Process = Process{Report: report, LastContact: now}
	step, err := s.advance(pending, max(claimTimeout, probeTimeout), now)
	if err != nil {
		pending.Rejection = protocol.ReasonOf(err)
	}
	return step, err
}

// advance rejects, probes or registers a claim, depending on its state.
func (s *slot) advance(c *claim, probeTimeout time.Duration, now time.Time) (step Step, err error) {
	if err := s.checkUsable(c.Report); err != nil {
		return Step{}, err
	}
	canProbe := c.probe == 0 || now.Sub(c.probedAt) >= probeTimeout
	switch {
	case !s.acceptsJournals(c.Report):
		if c.Report.Cluster == "" {
			return Step{}, UnknownJournalError(s.name) // It belongs to no cluster, so no rebuild needs it.
		}
		return s.reject(c.Report, UnknownJournalError(s.name), now)
	case !s.isRegistered() || c.confirmed:
		step.Register = new(c.Report)
	case c.oldRefused || (s.isDead() && c.Report.UUID != s.entry.UUID) || s.canMoveUnconfirmed(now):
		// A different directory cannot be mistaken for an in-sync replica, so the wait in Admit is sufficient.
		if canProbe {
			step = s.probe(c, true, now)
		}
	case !c.oldAliveAt.IsZero() && now.Sub(c.oldAliveAt) < claimTimeout:
		return Step{}, s.runningError()
	case canProbe:
		step = s.probe(c, false, now)
	}

	if c.oldUnresponsive {
		return step, s.unconfirmedMoveReason(c.Report).Reject(problem.DuplicateNode)
	}
	return step, nil
}

// unconfirmedMoveReason explains why a process must wait while the registered address is unresponsive.
func (s *slot) unconfirmedMoveReason(report protocol.NodeReport) protocol.Reason {
	reason := registry.MoveReason(s.name,
		fmt.Sprintf("%s is registered at %s, where connections time out, and may still run there", s.name, s.entry.Address))
	if s.checkNotInSync() == nil {
		reason.NextStep = fmt.Sprintf("Wait until it is admitted at %s, once the old address has been unresponsive for %s",
			report.Address, s.ReplaceDelay)
	}
	return reason
}

// canMoveUnconfirmed reports whether the node's data directory may register at a new address while the old one is
// unresponsive. This is safe outside all in-sync sets, where even a clone must catch up from a primary just as an empty
// directory would.
func (s *slot) canMoveUnconfirmed(now time.Time) bool {
	return s.isDead() && s.checkNotInSync() == nil && now.Sub(s.liveness.IdleSince) >= s.ReplaceDelay
}

// probe starts a probe of the claimant's address if toClaimant is true, and of the incumbent's otherwise.
func (s *slot) probe(c *claim, toClaimant bool, now time.Time) Step {
	c.probe, c.probedAt, c.probedClaimant = s.nextProbeID(), now, toClaimant
	if toClaimant {
		return Step{Probe: c.probe, Address: c.Report.Address}
	}
	return Step{Probe: c.probe, Address: s.entry.Address}
}

// OwnsProbe reports whether a probe belongs to the pending claim to a name.
func (c *Controller) OwnsProbe(name string, probe uint64) bool {
	return c.claims[name] != nil && c.claims[name].probe == probe
}

// HandleProbeResult handles the result of a probe that the controller owns. response is nil if there was none.
func (c *Controller) HandleProbeResult(
	cluster Cluster, name string, response *protocol.NodeReport, rejected bool, now time.Time,
) Step {
	s, pending := c.slot(cluster, name), c.claims[name]
	pending.probe, pending.oldUnresponsive = 0, false
	isIncumbent := response != nil && response.UUID == s.entry.UUID && response.Address == s.entry.Address

	switch {
	case s.checkNameFree(pending.Report, now) != nil: // The old directory has returned since the probe was sent.
	case response != nil && pending.matches(*response):
		pending.confirmed = true
		return Step{Register: new(pending.Report)}
	case pending.probedClaimant: // The claim does not respond at its own address, so its verification starts over.
		pending.oldRefused = false
	case rejected:
		// If the claim reports the same address, it is not running there either.
		pending.oldRefused = pending.Report.Address != s.entry.Address
		if pending.oldRefused {
			return s.probe(pending, true, now)
		}
	case isIncumbent && s.canBeClone(pending.Report):
		delete(c.claims, name)
		step, _ := s.rejectClone(pending.Report, now) // The clone gets the error with its next heartbeat.
		return step
	case response != nil:
		pending.oldAliveAt = now
		return Step{Warning: "duplicate process rejected", Detail: pending.Report.Incarnation.String()}
	default:
		pending.oldUnresponsive = true
	}
	return Step{}
}

// acceptsJournals reports whether the registry would accept the journals of a process.
func (s *slot) acceptsJournals(report protocol.NodeReport) bool {
	return s.Registry.AcceptsJournals(registry.Register{
		Node:         registry.NodeEntry{UUID: report.UUID},
		Empty:        report.IsEmpty(),
		Cluster:      report.Cluster,
		JournalEpoch: report.JournalEpoch(),
	})
}

// runningError returns the error for a second process that uses a running node's name.
func (s *slot) runningError() error {
	return protocol.Reason{
		Code:     protocol.ReasonNameInUse,
		Summary:  fmt.Sprintf("another process named %s is running at %s", s.name, s.entry.Address),
		NextStep: "Stop it, or give the new one another name",
	}.Reject(problem.DuplicateNode)
}
