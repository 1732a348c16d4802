package e2e

import (
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The client's exit codes.
const (
	exitFailed      = 1
	exitUsage       = 2
	exitUnavailable = 3
	exitRejected    = 4
)

// TestInvalidInput_IsRejected checks that every binary rejects invalid input with a concise message and the correct
// exit code or status, and leaves the map unchanged.
func TestInvalidInput_IsRejected(t *testing.T) {
	f := startCluster(t)
	before := f.state("primary")
	t.Run("files", func(t *testing.T) { f.checkInvalidFiles(t) })
	t.Run("command lines", func(t *testing.T) { f.checkInvalidCommandLines(t) })
	t.Run("requests", func(t *testing.T) { f.checkInvalidRequests(t, before["name"]) })
	t.Run("cross-origin requests", func(t *testing.T) { f.checkCrossOriginRequests(t) })
	t.Run("ports in use", func(t *testing.T) { f.checkPortsInUse(t) })
	require.Equal(t, before, f.state("primary"))
	require.Equal(t, before, f.state("standby"))
	f.checkConsistency()
}

func (f *fixture) checkInvalidFiles(t *testing.T) {
	dir := t.TempDir()
	for name, c := range map[string]struct {
		text string
		code int
		want string
	}{
		"a read-only key": {
			"name=Eve\ngender=x\n", exitRejected,
			`key "gender" cannot be updated, so nothing was changed: the nodes' --profile file makes it read-only; ` +
				`every key can be updated except "address", "company", "email", "gender", "phone"; updatable initial keys: "about", "age", `,
		},
		"no equals sign":   {"name=Eve\n\nsurname\n", exitFailed, `line 3: "surname" has no "=": expected key=value (nothing was sent)`},
		"an empty key":     {"name=Eve\n=x\n", exitFailed, "line 2: key is empty"},
		"a key twice":      {"name=Eve\nid=2\nname=Mallory\n", exitFailed, `line 3: duplicate key "name", first set on line 1`},
		"nothing":          {"", exitFailed, "the file has no key=value lines (nothing was sent)"},
		"comments only":    {"# name=Eve\n\n", exitFailed, "the file has no key=value lines"},
		"20 MiB":           {strings.Repeat("name=Eve\n", 20<<20/9), exitFailed, "the file is larger than 8 MiB: split it"},
		"a key over 8,192": {strings.Repeat("k", 8193) + "=x\n", exitFailed, "bytes, limit 8192"},
		"a long value": {
			"name=" + strings.Repeat("x", 3<<19+1) + "\n", exitFailed,
			`line 1: the value of "name" is 1572865 bytes: the limit is 1572864 (1.5 MiB)`,
		},
		"an indented key":    {" name=Eve\n", exitFailed, "has leading or trailing whitespace"},
		"no UTF-8":           {"name=Eve\nid=\xff\n", exitFailed, "line 2: invalid UTF-8"},
		"over 8 MiB as JSON": {strings.Repeat("#", 10) + "\n" + largeLines("name", 9), exitFailed, "split it"},
	} {
		t.Run(name, func(t *testing.T) {
			file := filepath.Join(dir, strings.ReplaceAll(name, " ", "-"))
			require.NoError(t, os.WriteFile(file, []byte(c.text), 0o600))
			requireRejected(t, f.client("-update", "-file", file), c.code, c.want)
		})
	}
	requireRejected(t, f.client("-update", "-file", filepath.Join(dir, "missing")), exitFailed, "missing: no such file or directory")
	requireRejected(t, f.client("-update", "-file", dir), exitFailed, "is a directory: specify a file of key=value lines")
}

// largeLines returns n lines of nearly 1 MiB each.
func largeLines(key string, n int) string {
	var b strings.Builder
	for i := range n {
		b.WriteString(key + string(rune('a'+i)) + "=" + strings.Repeat("x", 1<<20-100) + "\n")
	}
	return b.String()
}

// requireRejected checks a failed command's exit code and error message.
func requireRejected(t *testing.T, o runResult, code int, want string) {
	t.Helper()
	require.Equal(t, code, o.code, "stdout %s, stderr %s", o.stdout, o.stderr)
	require.Contains(t, o.stderr, want)
	require.Empty(t, o.stdout)
	require.Less(t, len(o.stderr), 1000, "the error must be concise")
}

func (f *fixture) checkInvalidCommandLines(t *testing.T) {
	requireRejected(t, f.client("-updat", "-file", "x"), exitUsage, "unknown flag: --updat")
	requireRejected(t, f.client(), exitUsage, "missing command")
	requireRejected(t, f.client("-update", "-kill-primary"), exitUsage, "use only one of")
	requireRejected(t, f.client("-update"), exitUsage, "-update requires a file of key=value lines")
	requireRejected(t, f.client("put", "name"), exitUsage, "put KEY VALUE")
	requireRejected(t, f.client("put", "", "x"), exitUsage, "key is empty")
	requireRejected(t, f.client("-get-state", "stanby"), exitFailed, `did you mean "standby"?`)
	requireRejected(t, f.client("-get-state", "app9"), exitFailed, `unknown node "app9"; the nodes are: app1, app2`)
	requireRejected(t, f.client("get", "nothing"), exitFailed, `key "nothing" not found`)
	requireRejected(t, f.client("delete", "gender"), exitRejected, `key "gender" cannot be updated`)
	requireRejected(t, f.client("node", "kill", "app9"), exitFailed, `node "app9" not found`)
	requireRejected(t, f.run(binaries.Client, "--monitor", "127.0.0.1:1", "--timeout", "300ms", "put", "name", "Eve"),
		exitUnavailable, "nothing listens at 127.0.0.1:1")
	requireRejected(t, f.run(binaries.Client, "--monitor", "nowhere", "status"), exitUsage, `"nowhere" is not of the form host:port`)
	requireRejected(t, f.run(binaries.Monitor, "-data", t.TempDir(), "-retrys", "3"), exitUsage, "unknown flag --retrys: did you mean --retries?")
	requireRejected(t, f.run(binaries.Appnode, "-data", t.TempDir()), exitUsage, "node name is required, for example --name app1")
}

func (f *fixture) checkInvalidRequests(t *testing.T, name string) {
	state, key := "/v1/state", "/v1/kv/"
	for name, c := range map[string]struct {
		method, path, body string
		status             int
		code, want         string
	}{
		"no JSON":              {"PATCH", state, `{"name": "Eve"`, 400, "bad_request", "JSON"},
		"something after it":   {"PATCH", state, `{"name": "Eve"} x`, 400, "bad_request", "JSON"},
		"a number":             {"PATCH", state, `{"name": "Eve", "id": 7}`, 400, "bad_request", `\"id\"`},
		"an object":            {"PATCH", state, `{"name": {"first": "Eve"}}`, 400, "bad_request", `\"name\"`},
		"an array":             {"PATCH", state, `["name"]`, 400, "bad_request", "object"},
		"a key twice":          {"PATCH", state, `{"name": "Eve", "name": "Mallory"}`, 400, "bad_request", `\"name\"`},
		"an empty key":         {"PATCH", state, `{"": "x"}`, 400, "bad_request", "key is empty"},
		"a read-only key":      {"PATCH", state, `{"name": "Eve", "gender": "x"}`, 422, "not_updatable", `\"gender\"`},
		"removing it":          {"PATCH", state, `{"name": "Eve", "gender": null}`, 422, "not_updatable", `\"gender\"`},
		"a long value":         {"PUT", key + "name", strings.Repeat("x", 3<<19+1), 413, "too_large", "1572864"},
		"in a patch":           {"PATCH", state, `{"name": "` + strings.Repeat("x", 3<<19+1) + `"}`, 413, "too_large", "1572864"},
		"a request over 8 MiB": {"PATCH", state, `{"name": "` + strings.Repeat("x", 9<<20) + `"}`, 413, "too_large", "8388608"},
		"a key over 8,192":     {"PUT", key + strings.Repeat("k", 8193), "x", 413, "too_large", "8193"},
		"no key":               {"PUT", key, "x", 400, "bad_request", "key is empty"},
		"another method":       {"PATCH", key + "name", "x", 405, "bad_request", "PATCH"},
		"another path":         {"GET", "/v2/state", "", 404, "not_found", "/v2/state"},
		"a replica of no node": {"GET", state + "?from=app9", "", 404, "not_found", "app9"},
		"a write to a replica": {"PATCH", state + "?from=standby", `{"name": "Eve"}`, 400, "bad_request", "from"},
	} {
		t.Run(name, func(t *testing.T) {
			status, body := f.call(requestTimeout, c.method, f.MonitorURL()+c.path, c.body)
			require.Equal(t, c.status, status, body)
			require.Contains(t, body, `"code":"`+c.code+`"`)
			require.Contains(t, body, c.want)
			require.Less(t, len(body), 1000)
		})
	}
	status, body := f.call(requestTimeout, http.MethodPut, f.URL("app2")+key+"name", name)
	require.Equal(t, http.StatusNoContent, status, "a standby forwards writes: %s", body)
}

// checkCrossOriginRequests sends every process the requests that a malicious web page could trigger.
func (f *fixture) checkCrossOriginRequests(t *testing.T) {
	record := `{"v": 2, "cluster": "c", "maps": [{"version": 18446744073709551615, "epoch": 18446744073709551615}]}`
	members := "requires Host: understudy.internal"
	if f.SecretFile() != "" {
		members = "restricted to monitors or nodes"
	}
	for _, process := range []string{f.MonitorURL(), f.URL("app1"), f.URL("app2")} {
		for _, c := range []struct{ method, path, host, origin, want string }{
			{"POST", "/internal/assign", "", "http://evil.example", members},
			{"PUT", "/v1/kv/name", "", "http://evil.example", "cross-origin request"},
			{"PUT", "/v1/kv/name", "evil.example", "http://evil.example", "evil.example is not a host name of this process"},
			{"GET", "/v1/state", "evil.example", "", "evil.example is not a host name of this process"},
		} {
			r, err := http.NewRequestWithContext(t.Context(), c.method, process+c.path, strings.NewReader(record))
			require.NoError(t, err)
			r.Host = c.host
			if c.origin != "" {
				r.Header.Set("Origin", c.origin)
			}
			res, err := f.http.Do(r)
			require.NoError(t, err)
			body, err := io.ReadAll(res.Body)
			require.NoError(t, err)
			require.NoError(t, res.Body.Close())
			require.Equal(t, http.StatusForbidden, res.StatusCode)
			require.Contains(t, string(body), c.want)
		}
	}
}

func (f *fixture) checkPortsInUse(t *testing.T) {
	usedAddr := f.URL("app1")[len("http://"):]
	for program, args := range map[string][]string{
		binaries.Monitor: nil,
		binaries.Appnode: {"-name", "app3"},
	} {
		o := f.run(program, append(args, "-listen", usedAddr, "-data", t.TempDir())...)
		require.Equal(t, exitFailed, o.code)
		lines := strings.Split(strings.TrimSpace(o.stderr), "\n")
		last := lines[len(lines)-1]
		require.Contains(t, last, usedAddr)
		require.Contains(t, last, "in use")
	}
}
