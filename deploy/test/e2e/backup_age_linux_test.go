package e2e

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// TestBackup_IsEncryptedWithAge checks the key files and the backups against age and gzip themselves.
func TestBackup_IsEncryptedWithAge(t *testing.T) {
	testsize.FullOnly(t)
	requireProgram(t, "age")
	f := startCluster(t, encrypted)
	dir := t.TempDir()
	require.NoError(t, os.Symlink(binaries.Client, filepath.Join(dir, "understudy")))

	run := func(script string) runResult {
		return f.run("env", "-C", dir, "PATH="+dir+":"+os.Getenv("PATH"), "UNDERSTUDY_MONITOR="+f.MonitorURL(),
			"UNDERSTUDY_SECRET_FILE="+f.SecretFile(), "bash", "-e", "-o", "pipefail", "-c", script)
	}
	succeeds := func(script string) string {
		o := run(script)
		require.Zero(t, o.code, o.stderr)
		return o.stdout
	}

	succeeds("understudy map create shop; understudy put session a-secret-value --map shop")
	succeeds("age-keygen -o backup-key; age-keygen -o other-key; age-keygen -y backup-key >public-key")
	succeeds("understudy backup save cluster.backup --key-file public-key; understudy backup save plain.gz")
	require.Contains(t, succeeds("gunzip <plain.gz"), "a-secret-value")
	require.Contains(t, succeeds("age -d -i backup-key cluster.backup | gunzip"), "a-secret-value")
	succeeds("UNDERSTUDY_BACKUP_KEY_FILE=backup-key understudy backup save - | age -d -i backup-key | understudy backup verify -")

	succeeds("understudy delete session --map shop; head -c -1 cluster.backup >truncated")
	for source, want := range map[string]string{
		"cluster.backup":                      "no private key is set",
		"cluster.backup --key-file other-key": "the key is wrong",
		"truncated --key-file backup-key":     "corrupt or truncated",
		"- --key-file backup-key <truncated":  "corrupt or truncated",
	} {
		o := run("understudy backup restore --map shop --replace " + source)
		require.Equal(t, 1, o.code)
		require.Contains(t, o.stderr, want)
	}
	require.NotZero(t, run("understudy get session --map shop").code)

	succeeds("understudy backup restore - --map shop --replace --key-file backup-key <cluster.backup")
	require.Equal(t, "a-secret-value\n", succeeds("understudy get session --map shop"))
}
