package e2e

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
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
		if os.Getenv("CI") != "" && testsize.Full() {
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

// TestHAProxy_FailoverFailsNoRequest runs HAProxy with the configuration in docs/http-api.md.
func TestHAProxy_FailoverFailsNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	requireProgram(t, "haproxy")
	f := startSerialCluster(t, encrypted)
	doc, err := os.ReadFile(root + "/docs/http-api.md")
	require.NoError(t, err)
	config := regexp.MustCompile("(?ms)^```haproxy\n(.*?)^```$").FindStringSubmatch(string(doc))
	require.NotNil(t, config)
	dir, address := t.TempDir(), freeAddress(t)
	ca := f.client("cluster", "ca")
	require.Zero(t, ca.code, ca.stderr)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "ca.pem"), []byte(ca.stdout), 0o600))
	site := filepath.Join(dir, "site.pem")
	newIssuer(t, filepath.Join(dir, "site-ca.pem")).issue(t, 1, site, site+".key") // where HAProxy expects the key
	text := strings.NewReplacer("default_backend understudy", "default_backend understudy\n    stats uri /haproxy",
		"bind :443", "bind "+address, "/etc/haproxy/", dir+"/",
		"10.0.0.1:8080", strings.TrimPrefix(f.URL("app1"), "http://"), "10.0.0.2:8080", strings.TrimPrefix(f.URL("app2"), "http://")).Replace(config[1])
	start(t, exec.CommandContext(t.Context(), "haproxy", "-db", "-f", f.tempFile("haproxy.cfg", text)), (*exec.Cmd).Start)

	roots := x509.NewCertPool()
	authority, err := os.ReadFile(filepath.Join(dir, "site-ca.pem"))
	require.NoError(t, err)
	require.True(t, roots.AppendCertsFromPEM(authority))
	url := "https://shop:" + f.addUser("shop", "write") + "@" + address
	f.await("HAProxy listens", func() bool {
		conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", address)
		return err == nil && conn.Close() == nil
	})
	f.startLoad()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var clients sync.WaitGroup
	var all []*probeClient
	for i := range 16 {
		c := &probeClient{url: url + "/v1/kv/name-" + strconv.Itoa(i), transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}
		all = append(all, c)
		clients.Go(func() { c.run(ctx) })
	}
	client := &http.Client{Transport: all[0].transport}
	for range 2 {
		f.replacePrimary(func(p string) { f.kill(p) }, func(p string) { f.start(p) })
		f.awaitInSync("app1", "app2")
		f.await("HAProxy uses both nodes again", func() bool {
			req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+address+"/haproxy;csv", nil)
			require.NoError(t, err)
			res, err := client.Do(req)
			if err != nil {
				return false
			}
			defer res.Body.Close()
			table, err := io.ReadAll(res.Body)
			return err == nil && strings.Count(string(table), ",UP,") == 3 // both servers and the backend
		})
	}
	cancel()
	clients.Wait()
	f.stopLoad()
	for _, c := range all {
		require.Positive(t, c.pairs)
		if f.paused() { // HAProxy's health checks time out during a pause, leaving no server
			t.Logf("the host paused, and %d requests failed", len(c.failures))
			continue
		}
		require.Empty(t, c.failures)
	}
}

// TestPrometheus_ScrapesAndEvaluatesRules runs Prometheus with the example configuration, following the instructions in
// its comments.
func TestPrometheus_ScrapesAndEvaluatesRules(t *testing.T) {
	testsize.FullOnly(t)
	requireProgram(t, "prometheus")
	f := startCluster(t, encrypted)
	dir, address := t.TempDir(), freeAddress(t)
	example, err := os.ReadFile(root + "/deploy/observability/prometheus.yml")
	require.NoError(t, err)
	rules, err := os.ReadFile(root + "/deploy/observability/rules.yml")
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "rules.yml"), rules, 0o600))

	replacer := strings.NewReplacer("/etc/prometheus", dir, "15s", "1s",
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
	text = regexp.MustCompile(`(?m)^  - job_name: .*\n`).ReplaceAllString(text, "${0}"+strings.ReplaceAll(lines, "$", "$$"))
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
	f.await("all processes are scraped", func() bool { return healthy("targets", "up", len(f.Processes())) })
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
