package integration

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

const backupMetric = "\nunderstudy_last_backup_timestamp_seconds "

func monitorMetrics(c *cluster) string {
	return string(c.http.send(http.MethodGet, monitorAddress+"/metrics", "").body)
}

// saveAndRecord takes a backup and reports it to the cluster, as the CLI does.
func (b *backupClient) saveAndRecord(name string) {
	b.c.t.Helper()
	_, saved := b.save(name)
	require.NoError(b.c.t, b.Record(b.c.t.Context(), saved))
}

func TestBackup_RecordsLastBackupTime(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		bc := c.backupClient()
		bc.saveAndRecord("default")
		require.Equal(t, problem.WrongCluster, c.admin(http.MethodPut, wire.PathBackup, "").code())
		require.Zero(t, c.http.cluster().LastBackup)
		require.Contains(t, monitorMetrics(c), backupMetric+"0\n")

		bc.saveAndRecord("")
		backupTime := c.http.cluster().LastBackup
		require.WithinDuration(t, time.Now(), backupTime, 2*time.Second)
		require.Contains(t, monitorMetrics(c), backupMetric+"9.")
		c.crashFirstMonitor()
		c.startFirstMonitor()
		c.eventually("the monitor reports the last backup", func() bool { return c.http.cluster().LastBackup.Equal(backupTime) })
	})
}
