package e2e

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

// buildFormat1 returns the binaries of 0.3.0, the last release with data format 1. Only the first call compiles them.
func buildFormat1(ctx context.Context) (cluster.Binaries, error) {
	dir, err := build.Commit(ctx, "83064e213eca8b55288d5529020b2be5b99e4f7f", "./monitor", "./appnode", "./client")
	return cluster.BinariesIn(dir), err
}

// migratedSettings differ from the defaults and from the flags of the test's monitor.
var migratedSettings = []string{
	"heartbeat-interval=200ms", "heartbeat-expiry=2s", "retries=5", "retry-interval=70ms", "replication-factor=3",
	"min-replicas=2", "request-timeout=25s", "reads=spread", "replace-after=45s", "topology=chain",
}

// The test follows docs/upgrading.md, and on the way mixes the two versions as a careless operator might.
func TestMigration_FromFormat1(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	m := startMigration(t)

	m.populate()
	want := m.contents(m.old)
	backup := filepath.Join(t.TempDir(), "backup")
	m.mustRun(m.old, "backup", "save", backup)
	require.Zero(t, m.run(m.old.Client, "backup", "verify", backup).code)
	m.requireClientRejected(binaries)
	require.Contains(t, m.runClient(binaries, "backup", "save", backup).stderr, "the cluster runs an incompatible release")

	// A new node cannot join the old monitor.
	m.stop("app2")
	m.requireDirectoryRejected("app2", binaries.Appnode, "docs/upgrading.md#migrate-from-030")
	m.reinstall("app2")
	m.awaitLogLine("app2", "run the same release everywhere")

	// The new monitor reports the old node that was left running.
	m.stop("app2", "m1")
	m.requireDirectoryRejected("m1", binaries.Monitor, "docs/upgrading.md#migrate-from-030")
	m.reinstall("m1")
	m.awaitLogLine("m1", "heartbeat connection rejected", "127.0.0.1:")

	m.stop("app1")
	m.reinstall("app1")
	m.start("app2")
	m.awaitConverged()
	m.requireClientRejected(m.old)
	m.awaitLogLine("m1", "failed to accept connection", "127.0.0.1:")

	m.mustRun(binaries, "backup", "restore", backup)
	require.Equal(t, want, m.contents(binaries))
	m.requireSettingsRestored()
	m.requireLoginsWork()

	m.stop("m1", "app1")
	m.requireDirectoryRejected("app1", m.old.Appnode, "unsupported format 2")
	require.Contains(t, m.failToStart("m1", m.old.Monitor), "has format 2") // 0.3.0 writes to the file before it checks.
}

// migration is an encrypted cluster that started on 0.3.0.
type migration struct {
	*fixture
	old cluster.Binaries
}

func startMigration(t *testing.T) *migration {
	t.Helper()
	build.DependOnSources(t)
	old, err := buildFormat1(t.Context())
	if errors.Is(err, build.ErrNoHistory) {
		t.Skipf("version 0.3.0 cannot be built: %v", err)
	}
	require.NoError(t, err)

	dir, err := os.MkdirTemp("", "understudy-e2e-") //nolint:usetesting // it is kept after a failure
	require.NoError(t, err)
	t.Cleanup(func() { keepAfterFailure(t, dir) })

	c, err := cluster.Start(t.Context(), cluster.Options{
		Binaries: old, Nodes: 2, Monitors: 1, Dir: dir, Log: zerolog.Nop(), Secure: true,
		MonitorFlags: []string{"-heartbeat-expiry", testExpiry},
	})
	require.NoError(t, err)
	t.Cleanup(c.Close)

	m := &migration{fixture: &fixture{t: t, Cluster: c}, old: old}
	m.await("the old cluster is healthy", func() bool { return m.runClient(old, "health").code == 0 })
	return m
}

// populate creates maps, keys, users and settings with the old client.
func (m *migration) populate() {
	m.t.Helper()
	m.mustRun(m.old, "map", "create", "orders")
	m.mustRun(m.old, "map", "create", "empty")
	m.mustRun(m.old, "put", "name", "Zoë")
	m.mustRun(m.old, "put", "session", "open", "--ttl", "1h")
	m.mustRun(m.old, "put", "order", "paid", "--map", "orders")

	m.mustRun(m.old, "user", "add", "shop", "--can", "write", "--map", "orders", "--write-login", m.loginFile("shop"))
	m.mustRun(m.old, "user", "add", "audit", "--can", "read", "--write-login", m.loginFile("audit"))
	m.mustRun(m.old, append([]string{"config", "set"}, migratedSettings...)...)
}

// contents returns the keys and values of each map.
func (m *migration) contents(b cluster.Binaries) map[string]map[string]string {
	m.t.Helper()
	all := map[string]map[string]string{}
	for _, name := range []string{"default", "orders", "empty"} {
		all[name] = m.parse(m.runClient(b, "-get-state", "primary", "--map", name))
	}
	return all
}

func (m *migration) requireSettingsRestored() {
	m.t.Helper()
	list := m.mustRun(binaries, "config", "list")
	for _, setting := range migratedSettings {
		require.Regexp(m.t, "(?m)^"+strings.Replace(setting, "=", " +", 1)+" ", list)
	}
}

// requireLoginsWork checks that the old login files grant exactly their former permissions.
func (m *migration) requireLoginsWork() {
	m.t.Helper()
	as := func(user string, args ...string) int {
		login := []string{"-i", binaries.Client, "--login", m.loginFile(user), "--timeout", requestTimeout.String()}
		return m.run("env", append(login, args...)...).code // The environment would supply the secret.
	}

	m.await("shop can write", func() bool { return as("shop", "put", "order", "sent", "--map", "orders") == 0 })
	m.await("audit can read", func() bool { return as("audit", "get", "name") == 0 })
	require.Equal(m.t, problem.ExitRejected, as("shop", "get", "name"))
	require.Equal(m.t, problem.ExitRejected, as("audit", "put", "name", "Eve"))
}

// requireClientRejected checks that a client fails, rather than misreading the other version's responses.
func (m *migration) requireClientRejected(b cluster.Binaries) {
	m.t.Helper()
	require.NotZero(m.t, m.runClient(b, "put", "mixed", "1", "--timeout", "2s").code)
	require.NotZero(m.t, m.runClient(b, "status", "--timeout", "2s").code)
}

// requireDirectoryRejected checks that program fails on the named process's directory without modifying it.
func (m *migration) requireDirectoryRejected(name, program, wantErr string) {
	m.t.Helper()
	before := checksums(m.t, m.DataDir(name))
	require.Contains(m.t, m.failToStart(name, program), wantErr)
	require.Equal(m.t, before, checksums(m.t, m.DataDir(name)))
}

// failToStart runs program in place of the named process, requires it to exit with an error, and returns its output.
func (m *migration) failToStart(name, program string) string {
	m.t.Helper()
	ctx, cancel := context.WithTimeout(m.t.Context(), requestTimeout)
	defer cancel()

	cmd := exec.CommandContext(ctx, program, "--name", name, "--data", m.DataDir(name),
		"--listen", strings.TrimPrefix(m.URL(name), "http://"), "--secret-file", m.SecretFile())
	out, err := cmd.CombinedOutput()
	require.Error(m.t, err)
	require.NoError(m.t, ctx.Err(), "%s", out)
	return string(out)
}

// reinstall starts the current version in place of a stopped process, on an empty directory.
func (m *migration) reinstall(name string) {
	m.t.Helper()
	m.wipe(name)
	require.NoError(m.t, m.Install(name, binaries))
	m.start(name)
}

func (m *migration) stop(names ...string) {
	m.t.Helper()
	for _, name := range names {
		require.NoError(m.t, m.Terminate(name))
	}
}

// awaitLogLine waits until the named process has logged a line that contains all parts.
func (m *migration) awaitLogLine(name string, parts ...string) {
	m.t.Helper()
	m.await(fmt.Sprintf("%s logs %q", name, parts), func() bool {
		log, err := os.ReadFile(m.LogFile(name))
		require.NoError(m.t, err)

		for line := range strings.Lines(string(log)) {
			if !slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(line, part) }) {
				return true
			}
		}
		return false
	})
}

func (m *migration) loginFile(user string) string { return filepath.Join(m.Dir(), user+".login") }

func (m *migration) runClient(b cluster.Binaries, args ...string) runResult {
	m.t.Helper()
	options := []string{"--monitor", strings.TrimPrefix(m.MonitorURL(), "http://")}
	if !slices.Contains(args, "--timeout") {
		options = append(options, "--timeout", requestTimeout.String())
	}
	return m.run(b.Client, append(options, args...)...)
}

func (m *migration) mustRun(b cluster.Binaries, args ...string) string {
	m.t.Helper()
	result := m.runClient(b, args...)
	require.Zero(m.t, result.code, "%s %v: %s", b.Client, args, result.stderr)
	return result.stdout
}

// checksums returns the SHA-256 of each file under dir, and an empty string for each directory.
func checksums(t *testing.T, dir string) map[string]string {
	t.Helper()
	sums := map[string]string{}
	require.NoError(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			sums[path] = ""
			return err
		}

		content, err := os.ReadFile(path)
		sums[path] = fmt.Sprintf("%x", sha256.Sum256(content))
		return err
	}))
	return sums
}
