package admission

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"understudy.example/monitor/detector"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// A replacement node is a process that uses a registered name with a different data directory, usually an empty one. It
// may be replacing a lost node, or it may be a second machine given the same name while the first is frozen or
// restarting.
//
// Registering it displaces the old directory, whose process is then rejected. If that was the only in-sync replica, it
// would keep acknowledging writes while the monitors serve nothing. Declaring the incumbent dead, which takes only half
// a second, is therefore insufficient. The old directory keeps the name:
//  1. While it is sending heartbeats, in any incarnation.
//  2. While it is in an in-sync set. A serving primary removes a dead replica within a second, so a replica that stays
//     in the set may be the last one, and an operator must confirm that it is stopped.
//  3. Until it has been unresponsive for ReplaceDelay. See canSkipDelay for the exceptions.
//
// A waiting replacement node is tracked as a rejected process, because each name has only one claim, which the old
// directory needs if it restarts. See "Replacement nodes" in PROTOCOL.md.

// checkNameFree returns an error if the reporting process may not displace the registered data directory yet. The
// message is independent of time, so that the rejected node logs it only once.
func (s *slot) checkNameFree(report protocol.NodeReport, now time.Time) error {
	if !s.isRegistered() || report.UUID == s.entry.UUID {
		return nil
	}
	if s.isDirectoryRunning(now) {
		return s.runningError()
	}
	if err := s.checkNotInSync(); err != nil {
		return err
	}
	if s.isDead() && (s.canSkipDelay(report) || now.Sub(s.directoryIdleSince()) >= s.ReplaceDelay) {
		return nil
	}

	return protocol.Reason{
		Code:    protocol.ReasonNameInUse,
		Summary: s.describeConflict("may still be running"),
		NextStep: fmt.Sprintf("Wait until the old node has been unresponsive for %.0f s, or give the new one another name",
			s.ReplaceDelay.Seconds()),
	}.Reject(problem.DuplicateNode)
}

// describeConflict returns the summary for a process that cannot replace the incumbent, given the incumbent's state.
func (s *slot) describeConflict(state string) string {
	return fmt.Sprintf("the %s at %s has a different data directory, and %s", s.name, s.entry.Address, state)
}

// checkNotInSync returns an error if the registered directory is in an in-sync set.
func (s *slot) checkNotInSync() (err error) {
	isOtherUp := func(u protocol.UUID) bool {
		other, ok := s.Registry.NodeByUUID(u)
		return ok && other.Name != s.name && s.Liveness(other.Name).State != detector.Dead
	}
	for _, id := range slices.Sorted(maps.Keys(s.Registry.Maps)) {
		switch config := s.Registry.Maps[id]; {
		case !config.IsInSync(s.entry.UUID):
		case !slices.ContainsFunc(config.InSync, isOtherUp):
			return protocol.Reason{
				Code:     protocol.ReasonNameInUse,
				Summary:  s.describeConflict("may have the last in-sync replica of map " + config.Name),
				NextStep: "Restart the old node, and give the new one another name",
				UnsafeStep: "Only if the old one is permanently lost and stays off, run understudy node admit " + s.name +
					" --confirm-stopped. See /usr/share/understudy/docs/disaster-recovery.md",
			}.Reject(problem.DuplicateNode)
		case err == nil:
			err = protocol.Reason{
				Code:     protocol.ReasonNameInUse,
				Summary:  s.describeConflict("is still in sync in map " + config.Name),
				NextStep: "Wait for the failover, or if it is paused, run understudy failover --map " + config.Name,
			}.Reject(problem.DuplicateNode)
		}
	}
	return err
}

// canSkipDelay reports whether an incumbent that is dead and in no in-sync set loses its name immediately.
func (s *slot) canSkipDelay(report protocol.NodeReport) bool {
	for _, config := range s.Registry.Maps {
		if config.IsInSync(report.UUID) {
			return true // A directory that was displaced has returned, and a map waits for it.
		}
	}
	// The address alone proves nothing, because two machines can share an address. A frozen or partitioned process,
	// however, leaves its connection open. The replacement node must still respond at the address; see [claim].
	isWiped := s.liveness.Exited && report.Address == s.entry.Address
	return isWiped || s.entry.Removed
}

// isDirectoryRunning reports whether a process is known to be running on the registered data directory.
func (s *slot) isDirectoryRunning(now time.Time) bool {
	if c := s.claims[s.name]; c != nil && c.Report.UUID == s.entry.UUID && now.Sub(c.LastContact) <= RunningTimeout(c.Report) {
		return true
	}
	return !s.liveness.LastContact.IsZero() && s.liveness.State == detector.Alive
}

// directoryIdleSince returns the start of the period in which this monitor has received no report from the registered
// data directory.
func (s *slot) directoryIdleSince() time.Time {
	since := s.liveness.IdleSince
	if c := s.claims[s.name]; c != nil && c.Report.UUID == s.entry.UUID {
		return protocol.MaxTime(since, c.LastContact)
	}
	return since
}

// isReplacement reports whether a process could be registered in place of the incumbent's data directory.
func (s *slot) isReplacement(report protocol.NodeReport) bool {
	return s.isRegistered() && report.Name == s.name && report.UUID != s.entry.UUID && !isForeign(s.Registry, report) &&
		s.checkUsable(report) == nil && s.acceptsJournals(report)
}

// IsReplacement reports whether a process could be registered in place of the data directory that holds name.
func (c *Controller) IsReplacement(cluster Cluster, name string, report protocol.NodeReport) bool {
	return c.slot(cluster, name).isReplacement(report)
}

// Replacements returns the running processes waiting for name, and reports whether the incumbent's data directory is
// known to be in use.
func (c *Controller) Replacements(cluster Cluster, name string, now time.Time) (waiting []Process, oldNodeRunning bool) {
	s := c.slot(cluster, name)
	for _, p := range c.rejected {
		if p.isRunning(now) && s.isReplacement(p.Report) {
			waiting = append(waiting, p)
		}
	}
	return waiting, s.isDirectoryRunning(now)
}
