package libraries

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/markdown"
)

const root = "../../../.."

var placeholder = regexp.MustCompile(`(?m)^\t*(//|#|;) GUIDE$`)

// application describes a directory in testdata.
type application struct {
	name     string
	file     string // contains the placeholder
	block    string // occurs only in the guide's blocks for this application
	sessions bool
	counters []string
	throttle string // a counter that is exact only for one client at a time
	// prepare returns the command that serves the copy in dir, or nil if a program or library is missing.
	prepare func(t *testing.T, dir string) []string
}

var applications = []application{
	{
		name: "express", file: "app.mjs", block: "connect-redis", sessions: true, counters: []string{"/api/hits"},
		prepare: prepareNode("connect-redis"),
	},
	{
		name: "django", file: "app.py", block: "django", sessions: true, counters: []string{"/increment", "/locked"},
		throttle: "/throttled", prepare: preparePython("django_redis, rest_framework"),
	},
	{name: "flask", file: "app.py", block: "flask_session", sessions: true, prepare: preparePython("flask_session")},
	{name: "php", file: "php.ini", block: "session.save_handler", sessions: true, counters: []string{"/locked"}, prepare: preparePHP},
	{name: "go", file: "main.go", block: "redsync", counters: []string{"/increment", "/transaction", "/locked"}, prepare: prepareGo},
}

func prepareNode(module string) func(*testing.T, string) []string {
	return func(t *testing.T, dir string) []string {
		modules, err := filepath.Abs(root + "/.ci/node_modules")
		require.NoError(t, err)
		if _, err := os.Stat(filepath.Join(modules, module)); err != nil || !succeeds(t, "node", "--version") {
			return nil
		}

		require.NoError(t, os.Symlink(modules, filepath.Join(dir, "node_modules")))
		return []string{"node", "app.mjs"}
	}
}

func preparePython(modules string) func(*testing.T, string) []string {
	return func(t *testing.T, _ string) []string {
		// The first python3 in the PATH may be a separate build, which does not see Debian's modules.
		for _, python := range []string{"python3", "/usr/bin/python3"} {
			if succeeds(t, python, "-c", "import redis, "+modules) {
				return []string{python, "app.py"}
			}
		}
		return nil
	}
}

func preparePHP(t *testing.T, _ string) []string {
	if !succeeds(t, "php", "--ri", "redis") {
		return nil
	}
	return []string{"sh", "-c", "PHP_CLI_SERVER_WORKERS=6 exec php -q -c php.ini -S 127.0.0.1:$PORT app.php"}
}

func prepareGo(t *testing.T, dir string) []string {
	cmd := exec.CommandContext(t.Context(), "go", "build", "-buildvcs=false", "-trimpath", "-o", "app")
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "GOWORK=off")
	output, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", output)
	return []string{"./app"}
}

func succeeds(t *testing.T, program string, args ...string) bool {
	return exec.CommandContext(t.Context(), program, args...).Run() == nil
}

// guideBlocks returns the guide's code blocks that contain text.
func (f *fixture) guideBlocks(t *testing.T, text string) string {
	guide, err := os.ReadFile(root + "/docs/redis.md")
	require.NoError(t, err)

	// The rate limiters' counts are checked, so they must not reject requests.
	adapt := strings.NewReplacer("limit: 100", "limit: 1e9", "100/hour", "1000000000/hour")
	return adapt.Replace(strings.Join(markdown.Containing(t, string(guide), text), ""))
}

// insertGuideBlocks replaces the placeholder in file with the guide's code blocks that contain text.
func (f *fixture) insertGuideBlocks(t *testing.T, file, text string) {
	source, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Regexp(t, placeholder, string(source))
	source = placeholder.ReplaceAllLiteral(source, []byte(f.guideBlocks(t, text)))
	require.NoError(t, os.WriteFile(file, source, 0o600))
}

// configure copies an application, inserts the guide's configuration, and returns the directory.
func (f *fixture) configure(t *testing.T, app application) string {
	dir := t.TempDir()
	require.NoError(t, os.CopyFS(dir, os.DirFS(filepath.Join("testdata", app.name))))
	f.insertGuideBlocks(t, filepath.Join(dir, app.file), app.block)

	// This stands for the file that the proxy's installer writes.
	password, err := os.ReadFile(f.proxy.PasswordFile)
	require.NoError(t, err)
	variables := fmt.Sprintf("REDIS_URL=redis://:%[1]s@%[2]s\nREDIS_ADDRESS=%[2]s\nREDIS_PASSWORD=%[1]s\n",
		bytes.TrimSpace(password), f.proxy.Address)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "redis.env"), []byte(variables), 0o600))
	return dir
}

// serve runs command in dir, with the variables that the guide exports, until the test ends. It returns the URL.
func (f *fixture) serve(t *testing.T, dir string, command []string) string {
	free, err := cluster.FreeAddresses(t.Context(), 1)
	require.NoError(t, err)
	address := free[0]
	_, port, err := net.SplitHostPort(address)
	require.NoError(t, err)

	script := strings.Replace(f.guideBlocks(t, "set -a"), "/etc/understudy-proxy/shop/", "./", 1) + `exec "$@"`
	cmd := groupCommand(t, dir, append([]string{"sh", "-ec", script, "sh"}, command...))
	cmd.Env = append(os.Environ(), "PORT="+port, "SESSION_SECRET=test")
	startGroup(t, cmd)

	awaitListening(t, address)
	return "http://" + address
}

// groupCommand returns a command whose process group is killed when the test ends, because PHP and Celery fork workers.
func groupCommand(t *testing.T, dir string, command []string) *exec.Cmd {
	cmd := exec.CommandContext(t.Context(), command[0], command[1:]...)
	cmd.Dir = dir
	cmd.Stderr = t.Output()
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	return cmd
}

func startGroup(t *testing.T, cmd *exec.Cmd) {
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // killed by the context
}

func awaitListening(t *testing.T, address string) {
	await(t, address+" accepts connections", func(ctx context.Context) bool {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		return err == nil && conn.Close() == nil
	})
}
