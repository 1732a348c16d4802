package e2e

import (
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testsize"
)

// requireProgram skips the test if name is not installed. In the full suite in CI, it fails the test instead.
func requireProgram(t *testing.T, name string) {
	t.Helper()
	if _, err := exec.LookPath(name); err != nil {
		missing := name + " is not installed (Debian: package " + name + ")"
		if os.Getenv("CI") != "" && testsize.Full(t) {
			require.Fail(t, missing)
		}
		t.Skip(missing)
	}
}

// freeAddress returns an unused local address.
func freeAddress(t *testing.T) string {
	t.Helper()
	free, err := cluster.FreeAddresses(t.Context(), 1)
	require.NoError(t, err)
	return free[0]
}

// TestPrometheus_ScrapesAndEvaluatesRules runs Prometheus with the example configuration, following the instructions in
// its comments.
func TestPrometheus_ScrapesAndEvaluatesRules(t *testing.T) {
	testsize.FullOnly(t)
	requireProgram(t, "prometheus")
	f := startCluster(t, encrypted)
	proxyHealth := freeAddress(t)
	f.startLocalProxy("--health-listen", proxyHealth)

	dir, address := t.TempDir(), freeAddress(t)
	example, err := os.ReadFile(root + "/deploy/observability/prometheus.yml")
	require.NoError(t, err)
	rules, err := os.ReadFile(root + "/deploy/observability/rules.yml")
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "rules.yml"), rules, 0o600))

	replacer := strings.NewReplacer("/etc/prometheus", dir, "15s", "1s", "127.0.0.1:7380", proxyHealth,
		"127.0.0.1:8080", f.MonitorURL()[len("http://"):], "127.0.0.1:8081", f.URL("app1")[len("http://"):], "127.0.0.1:8082", f.URL("app2")[len("http://"):])
	text := replacer.Replace(string(example))
	for _, command := range regexp.MustCompile(`(?m)^#   understudy (.* > .*)$`).FindAllStringSubmatch(text, -1) {
		o := f.run("sh", "-c", "'"+binaries.Client+"' --monitor "+f.MonitorURL()[len("http://"):]+" "+command[1])
		require.Zero(t, o.code, o.stderr)
	}
	var lines string
	for _, line := range regexp.MustCompile(`(?m)^#(    \w.*\n)`).FindAllStringSubmatch(text, -1) {
		lines += line[1]
	}
	encryptedJobs := regexp.MustCompile(`(?m)^  - job_name: understudy-(monitors|nodes)\n`)
	text = encryptedJobs.ReplaceAllString(text, "${0}"+strings.ReplaceAll(lines, "$", "$$"))
	config := filepath.Join(dir, "prometheus.yml")
	require.NoError(t, os.WriteFile(config, []byte(text), 0o600))
	start(t,
		exec.CommandContext(t.Context(), "prometheus", "--config.file="+config, "--storage.tsdb.path="+dir+"/data",
			"--web.listen-address="+address),
		(*exec.Cmd).Start)

	healthy := func(api, job string, minCount int) bool {
		text := fetch(t, "http://"+address+"/api/v1/"+api)
		all := strings.Count(text, `"health":"`)
		return all >= minCount && strings.Count(text, `"health":"`+job+`"`) == all
	}
	f.await("all processes are scraped", func() bool { return healthy("targets", "up", len(f.Processes())+1) })
	f.await("all rules were evaluated", func() bool { return healthy("rules", "ok", 1) })
}

// fetch returns the response body for url, or "" if the request fails.
func fetch(t *testing.T, url string) string {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, http.NoBody)
	require.NoError(t, err)
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return ""
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	require.NoError(t, err)
	return string(text)
}
