// Package diagnose turns a cluster status into findings, similar to Ceph's health checks. It is the only place that
// decides whether something is wrong and how serious it is. The status and health commands, the web UI, the metrics
// and the alerts present its result.
//
// Findings describe the cluster to operators. No failover decision depends on them.
//
// The package may import only pkg/transport/wire, pkg/sys/proxyunit, pkg/protocol and pkg/problem.
package diagnose

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// Severity is the urgency of a finding.
type Severity uint8

// Severities, in increasing order.
const (
	OK       Severity = iota // there are no findings
	Info                     // an expected state, such as an upgrade in progress
	Warning                  // needs attention, but the cluster survives the next failure
	AtRisk                   // requests are served, but the next failure would stop them or find no backup
	Critical                 // requests fail now
)

var severityNames = []string{"ok", "info", "warning", "at-risk", "critical"}

// String returns the name used in JSON and in metric labels.
func (s Severity) String() string { return severityNames[s] }

// MarshalText implements [encoding.TextMarshaler].
func (s Severity) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// UnmarshalText implements [encoding.TextUnmarshaler].
func (s *Severity) UnmarshalText(text []byte) error {
	i := slices.Index(severityNames, string(text))
	if i < 0 {
		return fmt.Errorf("unknown severity %q", text)
	}
	*s = Severity(i)
	return nil
}

// ExitCode returns the exit code of the health command.
func (s Severity) ExitCode() int {
	switch {
	case s >= Critical:
		return problem.ExitUnavailable
	case s >= AtRisk:
		return problem.ExitFailed
	}
	return problem.ExitOK
}

// Subject kinds.
const (
	KindCluster = "cluster"
	KindMap     = "map"
	KindNode    = "node"
	KindMonitor = "monitor"
	KindProxy   = "proxy" // if installed, named PROXY.NODE, like its user
)

// Subject identifies the component that a finding refers to.
type Subject struct {
	Kind string `json:"kind"`
	Name string `json:"name,omitempty"`
}

// Ref identifies a finding.
type Ref struct {
	Code    Code    `json:"code"`
	Subject Subject `json:"subject"`
}

// Finding is a condition detected on one subject. Code, Severity and Subject are stable and safe for automation, but
// the texts are not.
//
// Summary, Impact and NextStep are each one sentence without a final period, of at most 100 characters plus names. No
// text gives advice that can lose data. NextStep is one remedy, for a cluster that was installed from the packages. The
// troubleshooting guide has the alternatives. A consequence has the remedy of its cause.
type Finding struct {
	Code     Code     `json:"code"`
	Severity Severity `json:"severity"`
	Subject  Subject  `json:"subject"`
	Summary  string   `json:"summary"`           // such as "app2 is down"
	Impact   string   `json:"impact"`            // such as "Failover is unavailable"
	NextStep string   `json:"next_step"`         // such as "Start app2"
	Detail   string   `json:"detail,omitempty"`  // another component's message, such as an operating system error
	Command  string   `json:"command,omitempty"` // the command for NextStep
	Cause    *Ref     `json:"cause,omitempty"`   // the root cause, which has no cause of its own

	// mapFormat is the format of a map finding's summary, with which [Findings.Merged] names several maps.
	mapFormat string
	// isLocal is set if the map may be served on the other side of a partition.
	isLocal bool
	// blockedHosts are the machines whose ports NextStep opens, if any.
	blockedHosts []string
	// isPrediction is set if the fault has not affected its subject yet, so it explains no other finding.
	isPrediction bool
	// isChosen is set if the operator's settings ask for this condition.
	isChosen bool
	// isAnnounced is set for maintenance and its harmless consequences, during [MaintenanceTime].
	isAnnounced bool
}

// MaintenanceTime is how long a node may be in maintenance before that merits an alert. A test compares the Prometheus
// rules with it.
const MaintenanceTime = 4 * time.Hour

// String returns all texts of the finding on one line.
func (f Finding) String() string {
	text := f.Summary
	if f.Detail != "" {
		text += " (" + f.Detail + ")"
	}
	text += ". " + f.Impact + ". " + f.NextStep
	if f.Command != "" {
		return text + ": " + f.Command
	}
	return text + "."
}

// root returns the finding's cause, or the finding itself if it has none.
func (f Finding) root() Ref {
	if f.Cause != nil {
		return *f.Cause
	}
	return Ref{f.Code, f.Subject}
}

// reportsSecondFault reports whether f is a map's finding that describes a fault of its own, in addition to any cause.
func (f Finding) reportsSecondFault() bool { return f.Subject.Kind == KindMap && f.Detail != "" }

// followsFromPlan reports whether f is a consequence of [Planned] work that lets no request fail.
func (f Finding) followsFromPlan() bool {
	return f.Cause != nil && f.Cause.Code.Is(Planned) && !f.reportsSecondFault() && f.Severity < Critical
}

// Findings lists each cause followed by its consequences. These groups are ordered by their most severe finding.
type Findings []Finding

// Check returns the findings for a status. The result is never nil.
func Check(status wire.Cluster, now time.Time) Findings {
	c := checker{Cluster: Reconcile(status), now: now, lacksQuorum: LacksQuorum(status), roots: map[Ref]*Ref{}}

	// Order matters, because a finding can refer only to a cause recorded before it.
	c.checkBootstrap()
	c.checkCluster()
	c.checkPartition()
	c.checkMonitors()
	c.checkMonitorLink()
	c.checkNodes()
	c.checkPaths()
	c.checkMaps()
	c.checkPair()
	c.checkMemoryFull()
	c.checkMemory()
	c.checkDedupQuotas()
	c.checkCertificates()
	c.checkRestarts()
	c.checkSettingsFiles()
	c.checkProxies()
	c.checkUpgrade()
	c.mergeMachineFaults()

	findings := groupByCause(c.findings)
	var root Finding
	for i, f := range findings {
		switch {
		case f.Cause == nil:
			root = f
		case !f.reportsSecondFault(): // Only the remedy of its cause cures a consequence.
			findings[i].NextStep = root.NextStep
			findings[i].Command = root.Command
		}

		if root.Code == NodeMaintenance && (f.Cause == nil || f.followsFromPlan()) {
			findings[i].isAnnounced = now.Sub(c.node(root.Subject.Name).MaintenanceSince) < MaintenanceTime
		}

		// A missing node matters only through what it does to the maps.
		if f.Code == NodeDown || f.Code == NodeDataMissing {
			findings[i].Impact = findings.worstConsequence(f).Impact
		}
	}
	return findings
}

func byRank(a, b Finding) int { return cmp.Compare(a.Code.Rank(), b.Code.Rank()) }

// groupByCause returns findings in the order of [Findings].
func groupByCause(findings Findings) Findings {
	slices.SortStableFunc(findings, byRank)

	groups := map[Ref]Findings{}
	causes := findings.Filter(func(f Finding) bool { return f.Cause == nil })
	for _, f := range append(causes, findings.Filter(func(f Finding) bool { return f.Cause != nil })...) {
		groups[f.root()] = append(groups[f.root()], f)
	}

	out := Findings{}
	for _, f := range findings {
		out = append(out, groups[f.root()]...)
		delete(groups, f.root())
	}
	return out
}

// worstConsequence returns the most severe finding that root causes, or root itself if none is more severe.
func (f Findings) worstConsequence(root Finding) Finding {
	worst := root
	for _, x := range f {
		if x.Cause != nil && *x.Cause == (Ref{root.Code, root.Subject}) && x.Severity > worst.Severity {
			worst = x
		}
	}
	return worst
}

// MaxSeverity returns the highest severity.
func (f Findings) MaxSeverity() Severity {
	worst := OK
	for _, x := range f {
		worst = max(worst, x.Severity)
	}
	return worst
}

// Filter returns the findings for which keep returns true.
func (f Findings) Filter(keep func(Finding) bool) (kept Findings) {
	for _, x := range f {
		if keep(x) {
			kept = append(kept, x)
		}
	}
	return kept
}

// ForSubject returns the findings about one subject.
func (f Findings) ForSubject(s Subject) Findings {
	return f.Filter(func(x Finding) bool { return x.Subject == s })
}

// WithCode returns the findings that have one of codes.
func (f Findings) WithCode(codes ...Code) Findings {
	return f.Filter(func(x Finding) bool { return slices.Contains(codes, x.Code) })
}

// Has reports whether any finding has one of codes.
func (f Findings) Has(codes ...Code) bool { return len(f.WithCode(codes...)) > 0 }

// WithTraits returns the findings whose code has any of traits. It omits faults that are only predicted.
func (f Findings) WithTraits(traits Traits) Findings {
	return f.Filter(func(x Finding) bool { return x.Code.Is(traits) && !x.isPrediction })
}

// Faults returns the findings that merit an alert from the hooks and a warning in the monitor's log.
func (f Findings) Faults() Findings {
	return f.Filter(func(x Finding) bool { return x.Severity > Info && !x.Code.Is(Quiet) && !x.isChosen })
}

// Unannounced omits the findings that a node's maintenance explains, unless that has outlasted [MaintenanceTime].
func (f Findings) Unannounced() Findings {
	return f.Filter(func(x Finding) bool { return !x.isAnnounced })
}

// Impairment returns the main condition that prevents a node from operating normally, and reports whether there is one.
func (f Findings) Impairment(node string) (Finding, bool) {
	labeled := f.ForSubject(Subject{KindNode, node}).Filter(func(x Finding) bool { return x.Code.definition().Label != "" })
	if len(labeled) == 0 {
		return Finding{}, false
	}
	return slices.MinFunc(labeled, byRank), true
}

// Counts returns the number of findings for every code, including zeros.
//
// It omits the consequences of [Planned] work, unless requests fail. A pause would otherwise page through the
// [FailoverUnavailable] that it causes, long before the time that the rules allow the pause itself.
func (f Findings) Counts() map[Code]int {
	counts := make(map[Code]int, len(Codes))
	for _, d := range Codes {
		counts[d.Code] = 0
	}

	for _, x := range f {
		if !x.followsFromPlan() {
			counts[x.Code]++
		}
	}
	return counts
}

// checker collects the findings for one status.
type checker struct {
	wire.Cluster
	now      time.Time
	findings Findings
	roots    map[Ref]*Ref // the root cause of each finding

	lacksQuorum bool // see [LacksQuorum]
}

// add records f with the severity of its code. It returns the root cause of f.
func (c *checker) add(f Finding) *Ref {
	f.Severity = f.Code.definition().Severity
	if f.Subject.Kind == KindMap {
		f.Summary = fmt.Sprintf(f.mapFormat, MapNames([]string{f.Subject.Name}))
	}

	c.findings = append(c.findings, f)
	if !f.isPrediction {
		c.roots[Ref{f.Code, f.Subject}] = new(f.root())
	}
	return new(f.root())
}

// cause returns the root cause of the first recorded finding with one of codes about one of the named subjects, or nil.
// Earlier codes take precedence over earlier names. Planned work comes last, so that it never excuses a fault.
func (c *checker) cause(kind string, names []string, codes ...Code) (planned *Ref) {
	for _, code := range codes {
		for _, name := range names {
			switch root := c.roots[Ref{code, Subject{kind, name}}]; {
			case root == nil:
			case root.Code.Is(Planned):
				planned = cmp.Or(planned, root)
			default:
				return root
			}
		}
	}
	return planned
}

// clusterCause is like cause, for findings about the cluster.
func (c *checker) clusterCause(codes ...Code) *Ref {
	return c.cause(KindCluster, []string{""}, codes...)
}
