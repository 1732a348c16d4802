// Package admission decides which process may be registered under a node name.
//
// The registry binds each name to one incarnation of one data directory, the incumbent. Any other process that
// reports under the name is either a claim, which is verified by probes (claim.go), or is rejected and remembered
// (rejected.go). A process with a different data directory must first wait until the incumbent is known to be gone
// (replacement.go), and a clone needs an operator (clone.go).
//
// A [Controller] reads the registry and the failure detector's verdicts through [Cluster], changes neither, and returns
// what the caller must do as a [Step]. It is not safe for concurrent use.
//
// The package is part of the pure core, and may import only monitor/detector, pkg/protocol, its registry and
// pkg/problem.
package admission

import (
	"cmp"
	"time"

	"understudy.example/monitor/detector"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// Cluster is the state on which admission decisions are based.
type Cluster struct {
	Registry     *registry.Registry
	FeatureLevel protocol.FeatureLevel // the highest feature level that the cluster has used
	Liveness     func(name string) detector.Status
	// ReplaceDelay is how long an incumbent must be unresponsive before it can be displaced automatically.
	ReplaceDelay time.Duration
}

// Process is an unregistered process and its last report.
type Process struct {
	Report      protocol.NodeReport
	LastContact time.Time
	Rejection   protocol.Reason // why its last report was rejected; zero if it was not
}

// IsClone reports whether the process was found running alongside its original.
func (p Process) IsClone() bool { return p.Rejection.Code == protocol.ReasonClone }

// Step is what the caller must do next. At most one action is set.
type Step struct {
	Probe           uint64 // if nonzero, send a probe with this ID to Address
	Address         string
	Register        *protocol.NodeReport // propose to register this process
	Warning, Detail string               // log a warning
}

// Controller holds the pending claims and the rejected processes.
type Controller struct {
	nextProbeID func() uint64
	claims      map[string]*claim
	rejected    []Process // sorted by Location
}

// New returns a controller that obtains probe IDs from nextProbeID.
func New(nextProbeID func() uint64) *Controller {
	return &Controller{nextProbeID: nextProbeID, claims: map[string]*claim{}}
}

// Defer stores a node's report until the monitor has a registry.
func (c *Controller) Defer(report protocol.NodeReport, now time.Time) {
	c.claims[report.Name] = &claim{Report: report, LastContact: now}
}

// CheckCluster rejects a process that belongs to another cluster, or that could cause two clusters to form.
func (c *Controller) CheckCluster(reg *registry.Registry, report protocol.NodeReport, now time.Time) (Step, error) {
	switch {
	case isForeign(reg, report):
		return c.reject(report, ForeignNodeError(reg, report), now)
	case report.Cluster == "" && report.StrayMonitors > 0 && !reg.InUse():
		// Several new registries could each bootstrap a cluster from the same nodes.
		return c.reject(report, protocol.Reason{
			Code:     protocol.ReasonWrongCluster,
			Summary:  report.Name + " was given more monitors than belong to this cluster",
			NextStep: "Correct its --monitors, or start all monitors with the same --peers and empty data directories",
		}.Reject(problem.WrongCluster), now)
	}
	return Step{}, nil
}

// MarkIncumbentAlive records that the registered process is still running, which invalidates a verified claim.
func (c *Controller) MarkIncumbentAlive(name string) {
	if claim := c.claims[name]; claim != nil {
		claim.confirmed = false
	}
}

// Claim returns the pending claim to a name.
func (c *Controller) Claim(name string) (Process, bool) {
	if claim := c.claims[name]; claim != nil {
		return claim.Process, true
	}
	return Process{}, false
}

// RemoveClaim removes and returns the pending claim to a name. It must be called when the name's incumbent changes.
func (c *Controller) RemoveClaim(name string) (Process, bool) {
	defer delete(c.claims, name)
	return c.Claim(name)
}

// PendingMove returns the pending claim if it has the incumbent's UUID and the registered address is unresponsive.
// Only an operator can tell whether the data directory was moved or cloned.
func (c *Controller) PendingMove(incumbent registry.NodeEntry) (Process, bool) {
	if claim := c.claims[incumbent.Name]; claim != nil && claim.oldUnresponsive && claim.Report.UUID == incumbent.UUID {
		return claim.Process, true
	}
	return Process{}, false
}

// slot bundles the state of one node name for the duration of a call.
type slot struct {
	*Controller
	Cluster
	name     string
	entry    registry.NodeEntry // zero if the name is free
	liveness detector.Status
}

func (c *Controller) slot(cluster Cluster, name string) *slot {
	return &slot{c, cluster, name, cluster.Registry.Nodes[name], cluster.Liveness(name)}
}

func (s *slot) isRegistered() bool { return s.entry.Name != "" }
func (s *slot) isDead() bool       { return s.liveness.State == detector.Dead }

// checkUsable rejects a process whose data directory was removed, or whose version is too old.
func (s *slot) checkUsable(report protocol.NodeReport) error {
	return cmp.Or(s.Registry.CheckNotRemoved(s.name, report.UUID), report.Build.CheckLevel(s.name, s.FeatureLevel))
}

// isForeign reports whether a node belongs to another cluster. A registry rebuild changes the cluster's ID, and an
// empty node that had joined under the former ID is not foreign.
func isForeign(reg *registry.Registry, report protocol.NodeReport) bool {
	if report.Cluster == "" || report.Cluster == reg.Cluster {
		return false
	}
	return report.Cluster != reg.FormerCluster || !report.IsEmpty()
}
