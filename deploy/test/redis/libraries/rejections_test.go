package libraries

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testsize"
)

// rejection is a call that the proxy rejects.
type rejection struct {
	command, code string   // labels of the metric
	php           string   // the call in phpredis
	phpResult     string   // what phpredis returns, if it does not throw
	args          []string // if set, the other libraries send the command with these arguments
}

var healthyRejections = []rejection{
	{command: "swapdb", code: "UNSUPPORTED", php: `swapdb(0, 1)`, args: []string{"0", "1"}},
	{command: "swapdb", code: "UNSUPPORTED", php: `multi()->swapdb(0, 1)`},
	{command: "eval", code: "UNSUPPORTED", php: `eval("redis.pcall('lcs', 'a', 'b')")`},
	{command: "incr", code: "LIMIT", php: `incr("")`, args: []string{""}},
	{command: "set", code: "LIMIT", php: `set("a", str_repeat("x", 65 << 20))`},
	{command: "get", code: "NOPERM", php: `get("understudy-redis/a")`, args: []string{"understudy-redis/a"}},
	{command: "flushall", code: "NOPERM", php: `flushAll()`},
	{command: "config", code: "ERR", php: `rawCommand("config", "set", "maxmemory", "1")`, phpResult: "false"},
}

var missingMapRejections = []rejection{
	{command: "get", code: "UNAVAILABLE", php: `get("a")`, args: []string{"a"}},
	{command: "incr", code: "UNAVAILABLE", php: `incr("a")`, args: []string{"a"}},
	{command: "setex", code: "UNAVAILABLE", php: `setex("a", 60, "b")`},
	{command: "eval", code: "UNAVAILABLE", php: `eval("return redis.pcall('get', 'a')")`},
	{command: "get", code: "UNAVAILABLE", php: `pipeline()->get("a")->exec()`},

	// Where phpredis expects an array, it ignores the error's code, whichever server sent it.
	{command: "mget", code: "UNAVAILABLE", php: `mget(["a", "b"])`, phpResult: "false", args: []string{"a", "b"}},
	{command: "keys", code: "UNAVAILABLE", php: `keys("*")`, phpResult: "false"},
}

// Each library must report a rejection as an error. None may retry, because the first attempt may have been applied.
func TestLibraries_ReportRejectionsWithoutRetry(t *testing.T) {
	testsize.FullOnly(t)
	t.Run("healthy", func(t *testing.T) { newFixture(t).checkLibraries(t, healthyRejections) })

	t.Run("missing map", func(t *testing.T) {
		f := newFixture(t, "--map", "missing")
		f.checkLibraries(t, missingMapRejections)
	})
}

func (f *fixture) checkLibraries(t *testing.T, rejections []rejection) {
	dir := t.TempDir()
	require.NoError(t, os.CopyFS(dir, os.DirFS("testdata/go"))) // for the module's requirements
	require.NoError(t, os.Remove(filepath.Join(dir, "main.go")))
	require.NoError(t, os.CopyFS(dir, os.DirFS("testdata/rejections")))

	t.Run("phpredis", func(t *testing.T) {
		requireInstalled(t, preparePHP(t, dir))
		for _, r := range rejections {
			want := "rejected: " + r.code
			if r.phpResult != "" {
				want = "returned: " + r.phpResult
			}
			require.Contains(t, f.provoke(t, r, dir, []string{"php", "app.php", r.php}), want, r.php)
		}
	})

	for name, program := range map[string][]string{
		"go-redis":   prepareGo(t, dir),
		"node-redis": prepareNode("redis")(t, dir),
		"redis-py":   preparePython("redis.retry")(t, dir),
	} {
		t.Run(name, func(t *testing.T) {
			requireInstalled(t, program)
			for _, r := range rejections {
				if r.args != nil {
					command := slices.Concat(program, []string{r.command}, r.args)
					require.Contains(t, f.provoke(t, r, dir, command), "rejected: ", "%q", command)
				}
			}
		})
	}
}

// requireInstalled skips the test if program could not be prepared. In CI, that fails it.
func requireInstalled(t *testing.T, program []string) {
	if program == nil {
		const missing = "the library is not installed: see CONTRIBUTING.md"
		require.Empty(t, os.Getenv("CI"), missing)
		t.Skip(missing)
	}
}

// provoke runs command in dir, checks that it causes r exactly once, and returns its output.
func (f *fixture) provoke(t *testing.T, r rejection, dir string, command []string) string {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	before := f.countRejections(t, r)

	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "REDIS_URL="+proxyURL(t, f.proxy, "redis"))
	output, err := cmd.CombinedOutput()
	require.NoError(t, err, "%q: %s", command, output)

	require.Equal(t, 1, f.countRejections(t, r)-before, "rejections of %q: %s", command, output)
	return string(output)
}

func (f *fixture) countRejections(t *testing.T, r rejection) int {
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, proxyURL(t, f.proxy, "http")+"/metrics", nil)
	require.NoError(t, err)
	res, err := (&http.Client{Timeout: patience}).Do(req)
	require.NoError(t, err)
	defer res.Body.Close()

	body, err := io.ReadAll(res.Body)
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, res.StatusCode, "%s", body)

	series := fmt.Sprintf("understudy_proxy_redis_rejections_total{code=%q,command=%q} ", r.code, r.command)
	for line := range strings.SplitSeq(string(body), "\n") {
		if value, ok := strings.CutPrefix(line, series); ok {
			count, err := strconv.Atoi(value)
			require.NoError(t, err)
			return count
		}
	}
	return 0
}

// proxyURL returns the proxy's URL, including its password.
func proxyURL(t *testing.T, proxy cluster.Proxy, scheme string) string {
	password, err := os.ReadFile(proxy.PasswordFile)
	require.NoError(t, err)
	return scheme + "://default:" + strings.TrimSpace(string(password)) + "@" + proxy.Address
}
