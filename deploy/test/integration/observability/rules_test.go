package observability

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil/promlint"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/testsize"
)

// observabilityDir is the directory containing the alert rules, their unit tests, the dashboard and the example
// configuration.
const observabilityDir = "../../../observability"

// TestObservability_MatchesRunningCluster checks a running cluster's metrics, and validates the alert rules and the
// dashboard against them.
func TestObservability_MatchesRunningCluster(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	s := recordCluster(t)
	t.Run("metric names and help texts", func(t *testing.T) { lintMetrics(t, s.texts) })
	t.Run("metrics change", func(t *testing.T) { checkMetricsChange(t, s.series) })
	t.Run("unit tests use real series", func(t *testing.T) { checkRuleTestSeries(t, s.series) })
	t.Run("rules and dashboard", func(t *testing.T) {
		s.checkDashboard(t)
		promtool(t, "test", "rules", s.unitTest(t))
	})
}

// TestAlertRules_PassUnitTests runs the rules' unit tests and checks that they cover every alert.
func TestAlertRules_PassUnitTests(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	rules, tests := readObservabilityFile(t, "rules.yml"), readRuleTests(t)
	for _, rule := range strings.Split(rules, "- alert: ")[1:] {
		alert, rule, _ := strings.Cut(rule, "\n")
		firing := regexp.MustCompile(`ALERTS\{alertname="` + alert + `".*`).FindString(tests)
		require.NotEmpty(t, firing, "rules_test.yml has no test in which %s fires", alert)
		for _, m := range regexp.MustCompile(`\$labels\.(\w+)`).FindAllStringSubmatch(rule, -1) {
			require.Contains(t, firing, m[1]+"=", "the text of %s uses a label that the alert does not have", alert)
		}
	}
	for _, job := range []string{monitorsJob, nodesJob, proxiesJob} {
		require.Contains(t, readObservabilityFile(t, "prometheus.yml"), "job_name: "+job+"\n")
	}
	promtool(t, "check", "config", filepath.Join(observabilityDir, "prometheus.yml"))
	promtool(t, "test", "rules", filepath.Join(observabilityDir, "rules_test.yml"))
	promtool(t, "test", "rules", filepath.Join(observabilityDir, "rules_days_test.yml"))
}

// TestRunbook_MatchesCodesAndAlerts checks that the runbook has exactly one entry for each code, in the section of its
// severity, one for each Redis error of our own, and one for each alert that does not link to the entry of a code.
func TestRunbook_MatchesCodesAndAlerts(t *testing.T) {
	t.Parallel()
	var want, got []string
	for _, d := range slices.Concat(diagnose.Codes, diagnose.ClientCodes) {
		want = append(want, fmt.Sprintf("%s findings: %s", d.Severity, d.Code))
	}
	for _, code := range []resp.FailureCode{resp.CodeOutOfMemory, resp.CodeLimit, resp.CodeUnavailable, resp.CodeUnsupported, resp.CodeNoPermission} {
		want = append(want, "errors in an application: "+string(code))
	}
	rules := readObservabilityFile(t, "rules.yml")
	for _, rule := range strings.Split(rules, "- alert: ")[1:] {
		alert, rule, _ := strings.Cut(rule, "\n")
		anchor := "{{ $labels.code | toLower }}"
		if !strings.Contains(rule, "understudy_finding") {
			anchor = strings.ToLower(alert)
			want = append(want, "other alerts: "+alert)
		}
		require.Contains(t, rule, "runbook: /usr/share/understudy/docs/troubleshooting.md#"+anchor+"\n", alert)
	}
	for _, section := range strings.Split(readObservabilityFile(t, "../../docs/troubleshooting.md"), "\n## ")[1:] {
		title, _, _ := strings.Cut(section, "\n")
		for _, m := range regexp.MustCompile(`(?m)^### (.+)\n[^#\n]`).FindAllStringSubmatch(section, -1) {
			got = append(got, strings.ToLower(title)+": "+m[1])
		}
	}
	require.ElementsMatch(t, want, got)
}

func readRuleTests(t *testing.T) string {
	return readObservabilityFile(t, "rules_test.yml") + readObservabilityFile(t, "rules_days_test.yml")
}

func readObservabilityFile(t *testing.T, name string) string {
	text, err := os.ReadFile(filepath.Join(observabilityDir, name))
	require.NoError(t, err)
	return string(text)
}

// promtool runs Prometheus's promtool. If it is not installed, the test is skipped, or fails in CI.
func promtool(t *testing.T, args ...string) {
	t.Helper()
	path, err := exec.LookPath("promtool")
	if err != nil {
		const missing = "promtool is not installed, so alert rules and dashboard are not checked (Debian: package prometheus)"
		if os.Getenv("CI") == "true" {
			t.Fatal(missing)
		}
		t.Skip(missing)
	}
	out, err := exec.CommandContext(t.Context(), path, args...).CombinedOutput()
	require.NoError(t, err, "promtool %s:\n%s", strings.Join(args, " "), out)
}

// ruleCheck is a promtool unit test expression that must return no samples.
type ruleCheck struct {
	Expr string `json:"expr"`
	At   string `json:"eval_time"`
}

// check queues expr for promtool to evaluate at the time of the latest scrape.
func (s *scraper) check(expr string) {
	s.checks = append(s.checks, ruleCheck{expr, fmt.Sprint(scrapeInterval * time.Duration(s.count-1))})
}

// unitTest writes the recorded series and the checks to a promtool test file, and returns its path.
func (s *scraper) unitTest(t *testing.T) string {
	type input struct {
		Series string `json:"series"`
		Values string `json:"values"`
	}
	var inputs []input
	for series, values := range s.series {
		inputs = append(inputs, input{series, strings.Join(values, " ")})
	}
	rules, err := filepath.Abs(filepath.Join(observabilityDir, "rules.yml"))
	require.NoError(t, err)
	text, err := json.Marshal(map[string]any{ // JSON is valid YAML
		"rule_files":          []string{rules},
		"evaluation_interval": scrapeInterval.String(),
		"tests":               []any{map[string]any{"interval": scrapeInterval.String(), "input_series": inputs, "promql_expr_test": s.checks}},
	})
	require.NoError(t, err)
	file := filepath.Join(t.TempDir(), "recorded.yml")
	require.NoError(t, os.WriteFile(file, text, 0o600))
	return file
}

// checkDashboard queues a check that each dashboard query, at some point, returns a series with all the labels used in
// its legend.
func (s *scraper) checkDashboard(t *testing.T) {
	type query struct {
		Expr   string `json:"expr"`
		Legend string `json:"legendFormat"`
	}
	var dashboard struct {
		Annotations struct {
			List []query `json:"list"`
		} `json:"annotations"`
		Panels []struct {
			Targets []query `json:"targets"`
		} `json:"panels"`
	}
	require.NoError(t, json.Unmarshal([]byte(readObservabilityFile(t, "dashboard.json")), &dashboard))
	queries := dashboard.Annotations.List[1:] // skip Grafana's built-in annotation
	for _, panel := range dashboard.Panels {
		queries = append(queries, panel.Targets...)
	}
	variables := strings.NewReplacer("$cluster", "main", "$map", ".*", "$__rate_interval", "1m")
	for _, q := range queries {
		expr := "(" + variables.Replace(q.Expr) + ")"
		for _, m := range regexp.MustCompile(`\{\{ *(\w+) *\}\}`).FindAllStringSubmatch(q.Legend, -1) {
			expr += " unless on (" + m[1] + ") vector(1)" // drops series without this label
		}
		s.check("absent(count_over_time((" + expr + ")[1h:15s]))")
	}
}

// checkRuleTestSeries checks that the processes export every series used in the rules' unit tests, which catches
// renamed metrics and labels.
func checkRuleTestSeries(t *testing.T, recorded map[string][]string) {
	split := func(series string) (name string, labels []string) {
		name, rest, _ := strings.Cut(strings.TrimSuffix(series, "}"), "{")
		return name, strings.Split(rest, ",")
	}
	for _, m := range regexp.MustCompile(`series: '(.+?)'`).FindAllStringSubmatch(readRuleTests(t), -1) {
		name, labels := split(m[1])
		found := false
		for series := range recorded {
			n, all := split(series)
			if n == "understudy_finding" { // Only the leader exports it, and any monitor may have been the leader.
				all = append(all, `instance="m1"`, `instance="m2"`)
			}
			found = found || (n == name && !slices.ContainsFunc(labels, func(l string) bool { return !slices.Contains(all, l) }))
		}
		require.True(t, found, "rules_test.yml uses %s, but no process exports it", m[1])
	}
}

// lintMetrics checks the names and help texts of each process's metrics.
func lintMetrics(t *testing.T, texts map[string][]byte) {
	require.Len(t, texts, 6)
	for instance, text := range texts {
		problems, err := promlint.New(bytes.NewReader(text)).Lint()
		require.NoError(t, err, instance)
		for _, p := range problems {
			require.False(t, strings.HasPrefix(p.Metric, "understudy_"), "%s: %s: %s", instance, p.Metric, p.Text)
		}
		numOwn := 0
		for _, m := range regexp.MustCompile(`(?m)^# HELP (\w+) (.*)$`).FindAllStringSubmatch(string(text), -1) {
			if !strings.HasPrefix(m[1], "understudy_") {
				require.Regexp(t, `^(go|process|promhttp)_`, m[1])
				continue
			}
			numOwn++
			require.Regexp(t, `^[A-Z1].*\.$`, m[2], "the help text of %s should be a sentence", m[1])
			require.LessOrEqual(t, strings.Count(string(text), "\n"+m[1]+"{"), 200, "%s has too many series for so small a cluster", m[1])
		}
		require.Greater(t, numOwn, 15, instance)
	}
}

// constantMetrics lists the metrics that may stay constant in the recorded cluster. They describe the build or
// configuration, measure in-memory disks that take no time, reflect states too brief to be scraped, or track faults
// that are not injected.
var constantMetrics = []string{
	"understudy_build_info", "understudy_map_limit_bytes", "understudy_replication_factor", "understudy_min_replicas", "understudy_monitors",
	"understudy_dedup_cache_limit_entries", "understudy_dedup_cache_limit_bytes",
	"understudy_certificate_expiry_timestamp_seconds", "understudy_all_maps_limit_bytes",

	"understudy_replication_lag_seconds", "understudy_snapshot_sends_in_progress", "understudy_resync_in_progress",
	"understudy_journal_sync_duration_seconds_sum", "understudy_resync_duration_seconds_sum", "understudy_snapshot_write_duration_seconds_sum",
	"understudy_disk_unsynced_seconds", "understudy_clock_skew_seconds", "understudy_has_leader", "understudy_upstream_connected",

	"understudy_disk_full", "understudy_node_maintenance", "understudy_node_unreachable",
	"understudy_read_lease_reads_total",
	"understudy_stream_relayed_bytes_total", "understudy_liveness_disagreements", "understudy_spares", "understudy_failover_paused",
	"understudy_connections_rejected_total",
	"understudy_last_backup_timestamp_seconds", "understudy_witness_unavailable",
	"understudy_proxy_read_retries_total", "understudy_member_replacements_total", "understudy_dedup_quota_used_ratio",

	// TestRepair_IsReportedUntilItSucceeds checks that these change.
	"understudy_corruptions_total", "understudy_disk_repairing", "understudy_scrub_completed_timestamp_seconds",

	// TestCache_KeepsStandbyWhenLimitIsLowered checks these.
	"understudy_cache_bytes", "understudy_cache_evictions_total",

	// TestRedis_MetricsCountOversizedEvictions checks this.
	"understudy_proxy_redis_oversized_evictions_total",

	// This cluster's clients offer no commands. The differential tests of Redis check that the proxy counts verdicts.
	"understudy_proxy_redis_offers_total", "understudy_offers_barred_total",

	// Only a bug changes this. TestRequest_SurvivesPanic plants one.
	"understudy_offer_panics_total",

	// TestReadCache_SeesEveryChange checks this.
	"understudy_proxy_redis_cache_reads_total",
}

// checkMetricsChange checks that every metric outside constantMetrics had more than one value.
func checkMetricsChange(t *testing.T, recorded map[string][]string) {
	values := map[string]map[string]bool{} // by metric
	for series, all := range recorded {
		name, _, _ := strings.Cut(series, "{")
		if values[name] == nil {
			values[name] = map[string]bool{}
		}
		for _, v := range all {
			values[name][v] = v != staleSample
		}
	}
	for name, seen := range values {
		delete(seen, staleSample)
		require.True(t, len(seen) > 1 || slices.Contains(constantMetrics, name), "%s never changed", name)
	}
}

func TestRules_AllowMaintenanceAsLongAsHooks(t *testing.T) {
	rules, err := os.ReadFile(filepath.Join(observabilityDir, "rules.yml"))
	require.NoError(t, err)
	match := regexp.MustCompile(`(?s)UnderstudyMaintenanceForgotten.*?for: (\w+)`).FindSubmatch(rules)
	require.NotNil(t, match)

	allowed, err := time.ParseDuration(string(match[1]))
	require.NoError(t, err)
	require.Equal(t, diagnose.MaintenanceTime, allowed)
}
