package observability

import (
	"encoding/json"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/health"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

var (
	printedCode   = regexp.MustCompile(`(?m)^([A-Z]+_[A-Z_]+)  `)
	findingSeries = regexp.MustCompile(`(?m)^understudy_finding\{code="(\w+)",planned="\w+",severity="(.+)"\} (\d+)$`)
	riskyAdvice   = regexp.MustCompile(`--(force|discard|confirm-stopped|replace)(\s|[.,;]|$)|node admit|backup restore|map drop`)
)

// checkFindings asserts that status, health and the web UI agree on every process, and that the leader's metric agrees
// with its status.
func checkFindings(c *framework.Cluster, all []prediction) {
	for _, p := range all {
		checkPrintedStatus(c, p)
		checkVerdicts(c, p)

		if p.status.Cluster == "" {
			judges := p.findings.Has(diagnose.NodeRejected, diagnose.UpgradePending, diagnose.VersionSkew)
			require.False(c.T, judges, "%s has not loaded a registry, but prints:\n%s", p.address, p.printed)
		}
	}
	for _, name := range c.Monitors.Names() {
		checkFindingMetric(c, name)
	}
}

func checkPrintedStatus(c *framework.Cluster, p prediction) {
	text := strings.Join(strings.Fields(p.printed), " ")
	require.NotRegexp(c.T, riskyAdvice, text, "%s suggests a command that can lose data", p.address)
	require.Equal(c.T, p.findings.MaxSeverity() <= diagnose.Info, strings.HasPrefix(text, "HEALTHY"), p.printed)
	require.Regexp(c.T, `^[A-Z]+ `+regexp.QuoteMeta(p.findings.Headline()), text)

	var want, got []string
	for _, f := range p.findings.Merged() {
		if f.Cause == nil {
			want = append(want, string(f.Code))
		}
	}
	for _, m := range printedCode.FindAllStringSubmatch(p.printed, -1) {
		got = append(got, m[1])
	}
	require.Equal(c.T, want, got, "%s prints:\n%s", p.address, p.printed)

	maxLines := framework.StatusLines + max(0, len(p.status.Nodes)+len(p.status.Monitors)-5) + 6*max(0, len(got)-1)
	maxLines += framework.OffersLines(p.printed)
	if len(p.status.Maps) > 1 {
		maxLines += 2 + len(p.status.Maps)
	}
	lines := strings.Split(strings.TrimSuffix(p.printed, "\n"), "\n")
	tooWide := slices.ContainsFunc(lines, func(line string) bool { return utf8.RuneCountInString(line) > framework.StatusColumns })
	require.False(c.T, tooWide || len(lines) > maxLines, "the status of %s is too large:\n%s", p.address, p.printed)
}

// checkVerdicts compares health and the web UI with the findings. Only the health check's own requests may change its
// exit code: a successful read can lower it, and a failed read or readiness check can raise it.
func checkVerdicts(c *framework.Cluster, p prediction) {
	worst := p.findings.MaxSeverity()
	color := map[diagnose.Severity]webui.Health{
		diagnose.OK: webui.Healthy, diagnose.Info: webui.Healthy,
		diagnose.Warning: webui.Warning, diagnose.AtRisk: webui.Warning, diagnose.Critical: webui.Failure,
	}
	require.Equal(c.T, color[worst], p.view.Health, "%v", p)
	require.Equal(c.T, strings.ToLower(p.findings.Headline()), strings.ToLower(p.view.Cause), "%v", p)
	require.Equal(c.T, p.health.Problems, p.view.Problems)
	switch own := p.health.Findings.WithCode(diagnose.ReadFailed, diagnose.ProcessNotReady); {
	case worst == diagnose.Critical && p.health.ExitCode == health.AtRisk:
		require.True(c.T, p.readable, "%v", p)
	case own.MaxSeverity() > worst:
		require.Equal(c.T, own.MaxSeverity().ExitCode(), p.health.ExitCode, "%v", p)
		return
	default:
		require.Equal(c.T, worst.ExitCode(), p.health.ExitCode, "%v", p)
	}
	require.Contains(c.T, p.health.Summary, p.findings.Verdict(p.status.Maps))
}

// checkFindingMetric asserts that a monitor exports the findings of its status if it is the leader, and none otherwise.
// It retries because the status may change between the two requests.
func checkFindingMetric(c *framework.Cluster, monitor string) {
	var want, got map[diagnose.Code]int
	for range 3 {
		var status wire.Cluster
		resp := c.HTTP.SendWithin(time.Second, http.MethodGet, framework.MonitorAt(monitor)+wire.PathClusterStatus, "")
		if resp.Code() != "" {
			return
		}
		require.NoError(c.T, json.Unmarshal(resp.Body, &status))
		want, got = nil, map[diagnose.Code]int{}
		if status.Leader == monitor {
			want = diagnose.Check(status, time.Now()).Counts()
		}
		metrics := c.HTTP.SendWithin(time.Second, http.MethodGet, framework.MonitorAt(monitor)+"/metrics", "")
		for _, m := range findingSeries.FindAllStringSubmatch(string(metrics.Body), -1) {
			d := slices.IndexFunc(diagnose.Codes, func(d diagnose.Definition) bool { return string(d.Code) == m[1] })
			require.Equal(c.T, diagnose.Codes[d].Severity.String(), m[2])
			got[diagnose.Code(m[1])], _ = strconv.Atoi(m[3])
		}
		if maps.Equal(want, got) {
			return
		}
	}
	require.Equal(c.T, want, got, "the metric of %s", monitor)
}

// headline is the finding that the status must list first after a fault in the given kinds of processes.
type headline struct {
	targets processKinds
	code    diagnose.Code
	// anySubject is set if the finding need not be about the process into which the fault was injected.
	anySubject bool
	// optional is set if the fault goes undetected in some variants, for example until a write reveals it.
	optional bool
}

// withHeadline adds a headline about the faulty process, the cluster or the map. For kinds of processes without a
// headline, the leader must report no problem: the cluster has recovered, or does not notice the fault within the
// settle time.
func (f predictedFault) withHeadline(at processKinds, code diagnose.Code) predictedFault {
	f.headlines = append(f.headlines, headline{targets: at, code: code})
	return f
}

// withSharedHeadline is like withHeadline, for a fault that affects several processes or a link between them.
func (f predictedFault) withSharedHeadline(at processKinds, code diagnose.Code) predictedFault {
	f.headlines = append(f.headlines, headline{targets: at, code: code, anySubject: true})
	return f
}

// withOptionalHeadline is like withHeadline, for a fault that only some variants reveal.
func (f predictedFault) withOptionalHeadline(at processKinds, code diagnose.Code) predictedFault {
	f.headlines = append(f.headlines, headline{targets: at, code: code, anySubject: f.targets == targetCurrentLeader, optional: true})
	return f
}

// headlineAt returns the expected headline for a kind of process, or the zero value.
func (f predictedFault) headlineAt(kind processKinds) headline {
	for _, h := range f.headlines {
		if h.targets&kind != 0 {
			return h
		}
	}
	return headline{}
}

// checkHeadline checks the first finding of the leader, or of any process if no leader responds. Other processes may
// blame their peers, because a partition looks the same from both sides.
func checkHeadline(c *framework.Cluster, all []prediction, want headline, subject string) {
	leaders := slices.DeleteFunc(slices.Clone(all), func(p prediction) bool { return p.address != framework.MonitorAt(p.status.Leader) })
	if len(leaders) > 0 {
		all = leaders
	}
	matches := func(p prediction) bool {
		if p.findings.MaxSeverity() <= diagnose.Info {
			return want.code == "" || want.optional
		}
		first := p.findings[0]
		isProcess := first.Subject.Kind == diagnose.KindNode || first.Subject.Kind == diagnose.KindMonitor
		return first.Code == want.code && (!isProcess || want.anySubject || first.Subject.Name == subject)
	}
	require.True(c.T, slices.ContainsFunc(all, matches), "the headline is not %q about %s: %v", want.code, subject, all)
}
