package e2e

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/markdown"
	"understudy.example/pkg/testkit/testsize"
)

// TestBackup_IsEncryptedWithAge runs the recipe in docs/backup-options.md.
func TestBackup_IsEncryptedWithAge(t *testing.T) {
	testsize.FullOnly(t)
	requireProgram(t, "age")
	f := startCluster(t, encrypted)
	dir := t.TempDir()
	require.NoError(t, os.Symlink(binaries.Client, filepath.Join(dir, "understudy")))

	runBlock := func(text, monitor string) runResult {
		script := markdown.Containing(t, document(t, "docs/backup-options.md"), text)[0]
		return f.run("env", "-C", dir, "PATH="+dir+":"+os.Getenv("PATH"), "UNDERSTUDY_MONITOR="+monitor,
			"UNDERSTUDY_SECRET_FILE="+f.SecretFile(), "bash", "-e", "-c", script)
	}
	succeeds := func(o runResult) { require.Zero(t, o.code, o.stderr) }
	stored := func() string {
		text, err := os.ReadFile(filepath.Join(dir, "cluster.backup.age"))
		require.NoError(t, err)
		return string(text)
	}

	succeeds(f.client("map", "create", "shop"))
	succeeds(f.client("put", "session", "a-secret-value", "--map", "shop"))
	succeeds(runBlock("age-keygen", f.MonitorURL()))
	succeeds(runBlock("age -r", f.MonitorURL()))
	saved := stored()
	require.NotContains(t, saved, "a-secret-value")

	require.NotZero(t, runBlock("age -r", "not a monitor").code)
	require.Equal(t, saved, stored(), "a failed backup replaced the previous one")

	succeeds(f.client("delete", "session", "--map", "shop"))
	succeeds(runBlock("age -d", f.MonitorURL()))
	require.Equal(t, "a-secret-value\n", f.client("get", "session", "--map", "shop").stdout)
}
