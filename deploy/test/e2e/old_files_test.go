package e2e

import (
	"archive/zip"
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

// withLevel2Data starts a cluster on data directories that 0.9.0 left at feature level 2. See testdata/README.md.
func withLevel2Data(f *fixture, o *cluster.Options) {
	archive, err := zip.OpenReader("testdata/release-0.9.0/level2.zip")
	require.NoError(f.t, err)
	defer archive.Close()

	require.NoError(f.t, os.CopyFS(o.Dir, archive))
	o.ConfirmMoves = true // The ports differ from the stored ones.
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
	f := startCluster(t, func(_ *fixture, o *cluster.Options) {
		o.Secure = true
		for _, name := range []string{"secret", "backup.jsonl", "shop.login", "audit.login"} {
			content, err := os.ReadFile(filepath.Join("testdata", "release-0.9.0", name))
			require.NoError(t, err)
			require.NoError(t, os.WriteFile(filepath.Join(o.Dir, name), content, 0o600))
		}
	})

	restore := f.client("backup", "restore", filepath.Join(f.Dir(), "backup.jsonl"))
	require.Zero(t, restore.code, restore.stderr)

	contents := func(name string) map[string]string { return f.parse(f.client("-get-state", "primary", "--map", name)) }
	require.Subset(t, contents("default"), map[string]string{"name": "Zoë", "session": "open"})
	require.Equal(t, map[string]string{"order": "paid"}, contents("orders"))
	require.Empty(t, contents("empty"))

	settings := f.client("config", "list").stdout
	for _, setting := range []string{
		"heartbeat-interval=200ms", "heartbeat-expiry=2s", "retries=5", "retry-interval=70ms", "replication-factor=3",
		"min-replicas=2", "request-timeout=25s", "reads=spread", "replace-after=45s", "topology=chain",
	} {
		require.Regexp(t, "(?m)^"+strings.Replace(setting, "=", " +", 1)+" ", settings)
	}

	// The login files grant exactly their former permissions.
	as := func(user string, args ...string) int {
		login := []string{
			"-i", binaries.Client, "--login", filepath.Join(f.Dir(), user+".login"),
			"--monitor", strings.TrimPrefix(f.MonitorURL(), "http://"), "--timeout", requestTimeout.String(),
		}
		return f.run("env", append(login, args...)...).code // The environment would supply the secret.
	}
	f.await("shop can write", func() bool { return as("shop", "put", "order", "sent", "--map", "orders") == 0 })
	f.await("audit can read", func() bool { return as("audit", "get", "name") == 0 })
	require.Equal(t, problem.ExitRejected, as("shop", "get", "name", "--map", "default"))
	require.Equal(t, problem.ExitRejected, as("audit", "put", "name", "Eve"))
}
