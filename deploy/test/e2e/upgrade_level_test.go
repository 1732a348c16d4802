package e2e

import (
	"context"
	"path/filepath"
	"strings"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/internal/cluster"
)

// buildLevel0 returns the binaries of 0.4.0, which runs at feature level 0. Only the first call compiles them.
func buildLevel0(ctx context.Context) (cluster.Binaries, error) {
	dir, err := build.Commit(ctx, "843bbe123f4eb1706dea9649ba690a5291861c78", "./monitor", "./appnode", "./client")
	return cluster.BinariesIn(dir), err
}

// buildLevel1 returns the binaries of 0.5.0, the only release that can raise a cluster with data to feature level 1.
// Only the first call compiles them.
func buildLevel1(ctx context.Context) (cluster.Binaries, error) {
	dir, err := build.Commit(ctx, "685c608911b17432cbd285ff9f8921e6404d8977", "./monitor", "./appnode", "./client")
	return cluster.BinariesIn(dir), err
}

// saveBackup returns a backup by u.previous, for [upgrade.restoreAsMap].
func (u *upgrade) saveBackup() (file string) {
	u.t.Helper()
	file = filepath.Join(u.t.TempDir(), "backup")
	u.mustRun(u.previous.Client, "put", "leased", "1", "--ttl", "1h")
	u.mustRun(u.previous.Client, "backup", "save", file)
	return file
}

// requireUnfinalizedRejected checks that the current version does not start in place of a process or on an empty node's
// directory, and modifies nothing. It then restarts the process with u.previous.
func (u *upgrade) requireUnfinalizedRejected(name string) {
	u.t.Helper()
	requireRejected := func(program, dir string, flags ...string) {
		before := checksums(u.t, dir)
		flags = append(flags, "--name", name, "--data", dir, "--listen", strings.TrimPrefix(u.URL(name), "http://"))
		result := u.run(program, append(flags, "--secret-file", u.SecretFile())...)
		require.NotZero(u.t, result.code)
		require.Contains(u.t, result.stderr, "run version 0.5.0 on all monitors and nodes")
		require.Equal(u.t, before, checksums(u.t, dir))
	}

	require.NoError(u.t, u.Install(name, u.previous))
	u.underLoad(name, func() {
		require.NoError(u.t, u.Terminate(name))
		if name == "m1" {
			requireRejected(binaries.Monitor, u.DataDir(name))
			return
		}

		u.awaitServing()
		for _, dir := range []string{u.DataDir(name), u.t.TempDir()} {
			requireRejected(binaries.Appnode, dir, "--monitors", strings.TrimPrefix(u.MonitorURL(), "http://"))
		}
	})
}

// finalizeWithout finalizes u.previous while a node is down, and then upgrades that node.
func (u *upgrade) finalizeWithout(node string) {
	u.t.Helper()
	require.NoError(u.t, u.Install(node, binaries))
	u.underLoad(node, func() {
		require.NoError(u.t, u.Terminate(node))
		require.Contains(u.t, u.mustRun(u.previous.Client, "cluster", "finish-upgrade"), "upgrade finalized")
		require.NoFileExists(u.t, filepath.Join(u.DataDir(node), "level.json"))
	})
	u.upgraded = append(u.upgraded, node)
}
