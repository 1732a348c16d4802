package admission

import (
	"fmt"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// A clone is a process whose data directory was found running at the registered address at the same time. Once the
// original stops, a clone is indistinguishable from a node that has moved, and would take the name during any restart.
// It therefore stays rejected until an operator admits it.
//
// A clone is tracked as a rejected process, by its [Location], so the verdict outlasts its restarts and the name's only
// claim remains free for the original. Each monitor reaches the verdict independently, and keeps it only in memory.

// canBeClone reports whether a process uses the incumbent's data directory at another address. The directory at the
// address in an in-sync set is always the original, even if a clone has taken its name.
func (s *slot) canBeClone(report protocol.NodeReport) bool {
	if report.UUID != s.entry.UUID || report.Address == s.entry.Address {
		return false
	}
	for _, config := range s.Registry.Maps {
		if config.IsInSync(report.UUID) && config.Addresses[report.UUID] == report.Address {
			return false
		}
	}
	return true
}

// isKnownClone reports whether a clone was recently running at the report's location.
func (s *slot) isKnownClone(report protocol.NodeReport, now time.Time) bool {
	i, ok := s.find(report)
	return ok && s.rejected[i].IsClone() && now.Sub(s.rejected[i].LastContact) <= retention && s.canBeClone(report)
}

// rejectClone records a process as a clone, and rejects it.
func (s *slot) rejectClone(report protocol.NodeReport, now time.Time) (Step, error) {
	reason := protocol.Reason{
		Code:       protocol.ReasonClone,
		Summary:    fmt.Sprintf("%s at %s is a clone of the node at %s", s.name, report.Address, s.entry.Address),
		NextStep:   "Stop the clone",
		UnsafeStep: "To keep it instead, stop the original and run understudy node admit " + s.name,
	}
	return s.reject(report, reason.Reject(problem.DuplicateNode), now)
}

// Clones returns the running clones of the named node.
func (c *Controller) Clones(cluster Cluster, name string, now time.Time) (clones []Process) {
	s := c.slot(cluster, name)
	for _, p := range c.rejected {
		if p.IsClone() && p.isRunning(now) && s.canBeClone(p.Report) {
			clones = append(clones, p)
		}
	}
	return clones
}
