package operations

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

const backupMetric = "\nunderstudy_last_backup_timestamp_seconds "

// saveAndRecord takes a backup and reports it to the cluster, as the CLI does.
func saveAndRecord(b *framework.BackupClient, name string) {
	b.C.T.Helper()
	_, saved := b.MustSave(name)
	require.NoError(b.C.T, b.Record(b.C.T.Context(), saved))
}

func TestBackup_RecordsLastBackupTime(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		bc := c.Clients.Backup()
		saveAndRecord(bc, "default")
		require.Equal(t, problem.WrongCluster, c.Admin.Send(http.MethodPut, wire.PathBackup, "").Code())
		require.Zero(t, c.HTTP.Cluster().LastBackup)
		require.Contains(t, c.MonitorMetrics(), backupMetric+"0\n")

		saveAndRecord(bc, "")
		backupTime := c.HTTP.Cluster().LastBackup
		require.WithinDuration(t, time.Now(), backupTime, 2*time.Second)
		require.Contains(t, c.MonitorMetrics(), backupMetric+"9.")
		c.Monitors.CrashFirst()
		c.Monitors.StartFirst()
		c.Eventually("the monitor reports the last backup", func() bool { return c.HTTP.Cluster().LastBackup.Equal(backupTime) })
	})
}
