package e2e

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

// This test covers the CLI, files and pipes. The integration tests cover faults.
func TestBackupCLI_SavesAndRestores(t *testing.T) {
	f := startCluster(t, encrypted)
	mustRun := func(args ...string) string {
		o := f.client(append(args, "--timeout", "1m")...)
		require.Zero(t, o.code, o.stderr)
		return o.stdout
	}
	mustRun("put", "name", "saved")
	file := f.tempFile("backup", "")
	require.Contains(t, mustRun("backup", "save", file), "saved settings")
	info, err := os.Stat(file)
	require.NoError(t, err)
	require.Equal(t, os.FileMode(0o600), info.Mode())

	mustRun("put", "name", "former")
	require.Contains(t, mustRun("backup", "restore", file, "--replace"), "its previous keys are in map default-old-1")
	require.Equal(t, "saved\n", mustRun("get", "name"))
	o := f.run("sh", "-c", `"$@" backup save - | "$@" backup restore - --from default-old-1 --map copy`, "sh",
		binaries.Client, "--timeout", "1m", "--monitor", f.MonitorURL()[len("http://"):])
	require.Zero(t, o.code, o.stderr)
	require.Equal(t, "former\n", mustRun("--map", "copy", "get", "name"))

	// The golden file has a key that was due when it was saved.
	aged, err := os.ReadFile("../../../client/operations/backup/testdata/deadlines.jsonl")
	require.NoError(t, err)
	agedFile := f.tempFile("aged", string(aged))
	require.Regexp(t, `skipped as expired: \d\n.*--ignore-age`, mustRun("backup", "restore", agedFile, "--map", "aged"))
	require.Contains(t, mustRun("backup", "restore", agedFile, "--map", "aged-json", "-o", "json"), `"skipped_expired"`)
	require.Contains(t, mustRun("backup", "restore", agedFile, "--map", "ageless", "--ignore-age"), "keys: 3\n")

	leased, err := os.ReadFile("../../../client/operations/backup/testdata/leases.jsonl")
	require.NoError(t, err)
	o = f.client("backup", "restore", f.tempFile("leased", string(leased)), "--from", "default", "--map", "copy", "--prefix", "session/")
	require.NotZero(t, o.code)
	require.Contains(t, o.stderr, "have a lease")

	const warning = "Workers run those jobs again"
	require.Contains(t, f.client("backup", "restore", file, "--map", "default", "--replace").stderr, warning)

	mustRun("put", "name", "newer")
	require.Contains(t, mustRun("backup", "restore", file, "--map", "default", "--replace", "--dry-run"), "would restore map default, keys: ")
	require.Contains(t, f.client("backup", "restore", file, "--map", "default", "--dry-run").stderr, "add --replace")
	require.Contains(t, f.client("backup", "restore", file, "--map", "default", "--key", "name").stderr, "differ from the backup: 1")
	require.Equal(t, "newer\n", mustRun("get", "name"))
	require.Contains(t, f.client("backup", "restore", file, "--map", "default", "--prefix", "name", "--overwrite").stderr, warning)
	require.Contains(t, mustRun("cluster", "events"), "selected keys were restored: 1, of which overwritten: 1")

	require.NoError(t, os.Truncate(file, info.Size()-1))
	o = f.client("backup", "restore", file, "--map", "cut")
	require.Equal(t, 1, o.code)
	require.Contains(t, o.stderr, "truncated")
	require.NotContains(t, o.stderr, warning)
}
