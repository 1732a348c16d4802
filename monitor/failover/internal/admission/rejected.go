package admission

import (
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

const (
	// MaxRejected is the maximum number of rejected processes tracked. The least recently seen is evicted first.
	MaxRejected = 64
	// retention is how long a rejected process is tracked after its last report, unless it is evicted first. A registry
	// rebuild must also account for nodes that have stopped.
	retention = 10 * time.Minute
	// runningTimeout is how long after its last report a process is considered running.
	runningTimeout = time.Second
)

// RunningTimeout returns how long a process counts as running after its report. An asynchronous standby reports less
// often than once per runningTimeout, and a registry rebuild that omitted it could lose the longest journal.
func RunningTimeout(report protocol.NodeReport) time.Duration {
	if report.Async {
		return protocol.AsyncStandbyTimeout
	}
	return runningTimeout
}

func (p Process) isRunning(now time.Time) bool {
	return now.Sub(p.LastContact) <= RunningTimeout(p.Report)
}

// Location returns a key made of the data directory's UUID and address, which distinguishes clones at different
// addresses.
func Location(report protocol.NodeReport) string { return string(report.UUID) + "@" + report.Address }

func (c *Controller) find(report protocol.NodeReport) (int, bool) {
	return slices.BinarySearchFunc(c.rejected, Location(report), func(p Process, location string) int {
		return strings.Compare(Location(p.Report), location)
	})
}

// reject records a rejected process and returns err, along with a warning the first time. A new registry rejects all
// nodes of a lost one, so these reports are the input to a rebuild.
func (c *Controller) reject(report protocol.NodeReport, err error, now time.Time) (Step, error) {
	p := Process{Report: report, LastContact: now, Rejection: protocol.ReasonOf(err)}
	if i, known := c.find(report); known {
		// Ignore an earlier incarnation, unless it is a clone, which may have been copied again since.
		if report.Incarnation.Count >= c.rejected[i].Report.Incarnation.Count || p.IsClone() {
			c.rejected[i] = p
		}
		return Step{}, err
	}
	c.rejected = slices.DeleteFunc(c.rejected, func(o Process) bool { return now.Sub(o.LastContact) > retention })
	if len(c.rejected) >= MaxRejected {
		oldest := slices.MinFunc(c.rejected, func(a, b Process) int { return a.LastContact.Compare(b.LastContact) })
		c.RemoveRejected(oldest.Report.UUID, oldest.Report.Address)
	}
	i, _ := c.find(report)
	c.rejected = slices.Insert(c.rejected, i, p)
	return Step{Warning: "node rejected", Detail: err.Error()}, err
}

// Rejected yields the rejected processes in the order of their [Location].
func (c *Controller) Rejected() iter.Seq[Process] { return slices.Values(c.rejected) }

// IsRejected reports whether a rejection is recorded for the report's [Location].
func (c *Controller) IsRejected(report protocol.NodeReport) bool {
	_, ok := c.find(report)
	return ok
}

// RemoveRejected removes and returns the rejected process with this data directory and address.
func (c *Controller) RemoveRejected(uuid protocol.UUID, address string) (p Process, ok bool) {
	i, ok := c.find(protocol.NodeReport{UUID: uuid, Address: address})
	if ok {
		p = c.rejected[i]
		c.rejected = slices.Delete(c.rejected, i, i+1)
	}
	return p, ok
}

// RejectedWithData returns a running rejected node that has participated in an epoch, which suggests that its cluster
// lost its registry. Even if its own journal is empty, other nodes then have records.
func (c *Controller) RejectedWithData(now time.Time) (protocol.NodeReport, bool) {
	for _, p := range c.rejected {
		if (!p.Report.IsEmpty() || p.Report.Epoch() > 0) && p.isRunning(now) {
			return p.Report, true
		}
	}
	return protocol.NodeReport{}, false
}

// ForeignNodeError returns the error for a node from another cluster. If reg is unused, the message explains how to
// rebuild a lost registry.
func ForeignNodeError(reg *registry.Registry, report protocol.NodeReport) error {
	reason := protocol.Reason{
		Code:     protocol.ReasonWrongCluster,
		Summary:  fmt.Sprintf("%s belongs to cluster %s and this monitor to %s", report.Name, report.Cluster, reg.Cluster),
		NextStep: "Point it at its own monitors, or give it an empty data directory",
	}
	if !reg.InUse() {
		reason.NextStep = "Point it at its own monitors, or if they are lost, run understudy cluster recover --reason TEXT"
	}
	return reason.Reject(problem.WrongCluster)
}

// UnknownJournalError returns the error for a node whose journal was written under a different registry state.
func UnknownJournalError(name string) error {
	return protocol.Reason{
		Code:     protocol.ReasonStaleRegistry,
		Summary:  name + " has a journal that this registry does not know",
		NextStep: "If the registry is stale, restore its latest copy or run understudy cluster recover",
	}.Reject(problem.StaleRegistry)
}
