package setup

import (
	"context"
	"io"
	"io/fs"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/sys/envfile"
	"understudy.example/pkg/sys/systemd"
)

// bareMachine has only files. It runs no programs, and reports that they succeeded.
type bareMachine struct {
	host.Local
	root string
}

func (m bareMachine) Root() string { return m.root }

func (bareMachine) Run(context.Context, string, ...string) (string, error) { return "", nil }

func TestLeave_KeepsDataInsideItsDirectory(t *testing.T) {
	m := bareMachine{root: t.TempDir()}
	s := &session{machine: m, Out: io.Discard, changes: changes{host.Changes{Machine: m}}}
	require.NoError(t, s.changes.WriteFile("/etc/cron.d/other", "", 0o600))
	require.NoError(t, s.changes.WriteFile(dataDir(kindNode)+"/job", "planted by the node's account", 0o600))
	require.NoError(t, os.Symlink(m.root+"/etc/cron.d", m.root+dataDir(kindNode)+"/"+archivePrefix+"1"))

	require.ErrorContains(t, s.archive(t.Context(), archivePrefix+"1"), "move the data")
	require.NoFileExists(t, m.root+"/etc/cron.d/job")
}

// The backup's settings stay in place, and so does their translation.
func TestLeave_DeletesTranslationsOfArchivedSettings(t *testing.T) {
	m := bareMachine{root: t.TempDir()}
	s := &session{machine: m, Out: io.Discard, changes: changes{host.Changes{Machine: m}}}
	require.NoError(t, s.changes.WriteFile(leavingFile, archivePrefix+"1", 0o600))
	for _, file := range []string{settingsFile(kindNode), settingsFile(kindMonitor), "/etc/understudy/backup.env"} {
		require.NoError(t, envfile.Prepare(systemd.Root(m.root), file, envfile.Check{}, io.Discard))
	}

	require.NoError(t, s.archive(t.Context(), archivePrefix+"1"))

	remaining, err := fs.Glob(os.DirFS(m.root+"/run/understudy-settings/etc/understudy"), "*")
	require.NoError(t, err)
	require.Equal(t, []string{"backup.env", "backup.env.report"}, remaining)
}
