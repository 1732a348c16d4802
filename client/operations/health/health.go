// Package health computes the result of understudy health from the responses the client received. It performs no I/O,
// so cluster tests can compare its verdict with actual behavior. [Assess] is the entry point.
//
// The package may import pkg and the CLI's other packages, except cli.
package health

import (
	"cmp"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/wire"
)

// Exit codes of the health command.
const (
	Healthy     = problem.ExitOK
	AtRisk      = problem.ExitFailed
	Unavailable = problem.ExitUnavailable
)

// Report is the result of the health command.
type Report struct {
	ExitCode int    `json:"exit_code"`
	Summary  string `json:"summary"` // the reason for ExitCode
	// Problems lists the root causes in the cluster status, with their remedies. Not all of them affect ExitCode.
	Problems []string `json:"problems"`
	// Findings lists the findings from the status, followed by those from the client's own requests.
	Findings diagnose.Findings `json:"findings"`
}

// AllowMaintenance returns r with the exit code of a healthy cluster, if only announced maintenance has put it at risk.
func (r Report) AllowMaintenance() Report {
	if r.ExitCode == AtRisk && r.Findings.Unannounced().MaxSeverity().ExitCode() == Healthy {
		r.ExitCode = Healthy
	}
	return r
}

// Process is the self-reported readiness of the queried node or monitor.
type Process struct {
	Name   string // empty for a monitor
	Reason string // why it is not ready or is rejected by the monitors; empty otherwise
}

// Assess returns the result of the health command. self is the queried process's readiness, and readErr is the result
// of a test read of the default map. The most severe condition wins.
//
// The status alone is insufficient: a node that is partitioned from the primary still forwards a monitor's healthy
// status, and nodes keep serving while a monitor misses their heartbeats or has lost its registry. The read therefore
// determines whether the default map is served. Other maps are judged by the status only.
func Assess(c wire.Cluster, self Process, readErr error) Report {
	findings := diagnose.Check(c, time.Now())
	severity, reason, problems := findings.MaxSeverity(), findings.Verdict(c.Maps), findings.Problems()

	// A successful read does not prove that writes are accepted. A map with no primary indicates a new monitor.
	rejectsWrites := slices.ContainsFunc(c.Maps, func(m wire.MapStatus) bool {
		return m.Primary != "" && !m.Hidden && len(m.InSync) < c.Settings.MinReplicas
	})
	refutedByRead := readErr == nil && !rejectsWrites &&
		findings.Filter(survivesSuccessfulRead).MaxSeverity() < diagnose.Critical
	if severity == diagnose.Critical && refutedByRead {
		severity, reason = diagnose.AtRisk, "a read succeeded, but the status reports: "+reason
	}

	add := func(f diagnose.Finding) {
		findings = append(findings, f)
		if f.Severity > severity {
			severity, reason = f.Severity, f.Summary+": "+f.Detail
		}
	}
	if readErr != nil {
		add(diagnose.Finding{
			Code: diagnose.ReadFailed, Severity: diagnose.Critical, Subject: defaultMap,
			Summary:  "the test read failed",
			Impact:   "Requests through this process fail",
			NextStep: "Check its network, and the other findings",
			Detail:   readErr.Error(),
		})
	}

	impairment, _ := findings.Impairment(self.Name)
	if detail := cmp.Or(self.Reason, impairment.Summary); detail != "" {
		subject := diagnose.Subject{Kind: diagnose.KindNode, Name: self.Name}
		if self.Name == "" {
			subject.Kind = diagnose.KindMonitor
		}
		add(diagnose.Finding{
			Code: diagnose.ProcessNotReady, Severity: diagnose.AtRisk, Subject: subject,
			Summary:  cmp.Or(self.Name, "the monitor") + " is not ready",
			Impact:   "Stopping another process may interrupt service",
			NextStep: "Wait, and check its log if this persists",
			Detail:   detail,
		})
	}

	// Adding memory takes a rolling restart, during which the exit code cannot tell when the next process may stop.
	others := findings.Filter(func(f diagnose.Finding) bool { return f.Code != diagnose.MemoryFull })
	if findings.Has(diagnose.MemoryFull) && others.MaxSeverity().ExitCode() == Healthy {
		reason += " The cluster is otherwise healthy."
	}

	return Report{severity.ExitCode(), headings[severity] + ": " + reason, problems, findings}
}

// headings begins each summary. A warning has the exit code of a healthy cluster, but the alerts call it unhealthy.
var headings = map[diagnose.Severity]string{
	diagnose.OK:       "healthy",
	diagnose.Info:     "healthy",
	diagnose.Warning:  "warning",
	diagnose.AtRisk:   "at risk",
	diagnose.Critical: "unavailable",
}

var defaultMap = diagnose.Subject{Kind: diagnose.KindMap, Name: protocol.DefaultMapName}

// survivesSuccessfulRead reports whether f keeps its severity despite a successful read of the default map.
func survivesSuccessfulRead(f diagnose.Finding) bool {
	return !f.Code.Is(diagnose.NoCluster) && (f.Code != diagnose.MapUnavailable || f.Subject != defaultMap)
}
