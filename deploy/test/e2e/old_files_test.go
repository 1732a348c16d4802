package e2e

import (
	"archive/zip"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// openArchive opens a ZIP file until the test ends.
func openArchive(t *testing.T, path string) fs.FS {
	t.Helper()
	archive, err := zip.OpenReader(path)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, archive.Close()) })
	return archive
}

// withDataFrom starts a cluster on the data directories in archive.
func withDataFrom(archive fs.FS) func(*fixture, *cluster.Options) {
	return func(f *fixture, o *cluster.Options) {
		require.NoError(f.t, os.CopyFS(o.Dir, archive))
		o.ConfirmMoves = true // The ports differ from the stored ones.
	}
}

// withSecretsFrom starts a cluster with the secret in files. It also copies the named files, for their owner only.
func withSecretsFrom(files fs.FS, names ...string) func(*fixture, *cluster.Options) {
	return func(f *fixture, o *cluster.Options) {
		o.Secure = true
		for _, name := range append([]string{"secret"}, names...) {
			path := filepath.Join(o.Dir, name)
			require.NoError(f.t, os.WriteFile(path, readStored(f.t, files, name), 0o600))
			require.NoError(f.t, os.Chmod(path, 0o600)) // The file may have existed.
		}
	}
}

func readStored(t *testing.T, files fs.FS, name string) []byte {
	t.Helper()
	content, err := fs.ReadFile(files, name)
	require.NoError(t, err)
	return content
}

// withLevel2Data starts a cluster on data directories that 0.9.0 left at feature level 2. See testdata/README.md.
func withLevel2Data(f *fixture, o *cluster.Options) {
	withDataFrom(openArchive(f.t, "testdata/release-0.9.0/level2.zip"))(f, o)
}

// requireSettings checks settings of the form NAME=VALUE.
func (f *fixture) requireSettings(settings ...string) {
	f.t.Helper()
	listed := f.client("config", "list").stdout
	for _, setting := range settings {
		require.Regexp(f.t, "(?m)^"+strings.Replace(setting, "=", " +", 1)+" ", listed)
	}
}

// runAs runs the CLI with the user's login file in the cluster's directory, and returns its exit code.
func (f *fixture) runAs(user string, args ...string) int {
	f.t.Helper()
	login := []string{
		"-i", binaries.Client, "--login", filepath.Join(f.Dir(), user+".login"),
		"--monitor", strings.TrimPrefix(f.MonitorURL(), "http://"), "--timeout", requestTimeout.String(),
	}
	return f.run("env", append(login, args...)...).code // The environment would supply the secret.
}

// requireLevel2Keys checks the keys of [withLevel2Data].
func (f *fixture) requireLevel2Keys() {
	f.t.Helper()
	f.awaitConverged()
	_, err := f.ConsistentItems(f.t.Context())
	require.NoError(f.t, err)

	for _, key := range []string{"stored/plain", "stored/expiring"} {
		require.Equal(f.t, "stored\n", f.client("get", key).stdout, key)
	}
}

// A cluster with few writes never trims its journals or its Raft log, so it replays them after any number of upgrades.
func TestOldFiles_JournalsAreReplayed(t *testing.T) {
	f := startCluster(t, withLevel2Data)
	f.requireLevel2Keys()

	// The monitor raises the level on its own, but leaves the last one to the operator.
	f.awaitLevel(protocol.MaxSupportedLevel - 1)
	f.await("the status reports the pending upgrade", func() bool {
		return strings.Contains(f.client("status").stdout, "understudy cluster finish-upgrade")
	})
	put := f.client("put", strings.Repeat("k", kv.MaxKey), "long")
	require.Zero(t, put.code, put.stderr)
}

func TestOldFiles_BackupSecretAndLoginsWork(t *testing.T) {
	f := startCluster(t, withSecretsFrom(os.DirFS("testdata/release-0.9.0"), "backup.jsonl", "shop.login", "audit.login"))

	restore := f.client("backup", "restore", filepath.Join(f.Dir(), "backup.jsonl"))
	require.Zero(t, restore.code, restore.stderr)

	contents := func(name string) map[string]string { return f.parse(f.client("-get-state", "primary", "--map", name)) }
	require.Subset(t, contents("default"), map[string]string{"name": "Zoë", "session": "open"})
	require.Equal(t, map[string]string{"order": "paid"}, contents("orders"))
	require.Empty(t, contents("empty"))

	f.requireSettings(
		"heartbeat-interval=200ms", "heartbeat-expiry=2s", "retries=5", "retry-interval=70ms", "replication-factor=3",
		"min-replicas=2", "request-timeout=25s", "reads=spread", "replace-after=45s", "topology=chain",
	)

	// The login files grant exactly their former permissions.
	f.await("shop can write", func() bool { return f.runAs("shop", "put", "order", "sent", "--map", "orders") == 0 })
	f.await("audit can read", func() bool { return f.runAs("audit", "get", "name") == 0 })
	require.Equal(t, problem.ExitRejected, f.runAs("shop", "get", "name", "--map", "default"))
	require.Equal(t, problem.ExitRejected, f.runAs("audit", "put", "name", "Eve"))
}
