package operations

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/health"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/testsize"
)

// The test leaves the same link as deploy/package/backup-failed.service.
func TestScheduledBackup_FailureIsReportedByEveryMonitor(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
		follower := c.Monitors.Followers()[0]
		timer := filepath.Join(c.Dir, "enabled.timer")
		link := filepath.Join(c.Monitors.DataDir(follower), "backup-failed")
		requireFailures := func(want int) {
			t.Helper()
			time.Sleep(5 * time.Second)
			for _, name := range c.Monitors.Names() {
				found := diagnose.Check(c.HTTP.ClusterAt(framework.MonitorAt(name)), time.Now()).WithCode(diagnose.BackupFailed)
				require.Len(t, found, want, name)
				require.Len(t, found.ForSubject(diagnose.Subject{Kind: diagnose.KindMonitor, Name: follower}), want, name)
			}
		}

		require.NoError(t, os.WriteFile(timer, nil, 0o600))
		requireFailures(0)

		require.NoError(t, os.Symlink(timer, link))
		requireFailures(1)
		require.Contains(t, c.ProblemsAt(c.Monitors.Leader()), "the daily backup failed on the machine of "+follower)
		report := health.Assess(c.HTTP.Cluster(), health.Process{}, nil)
		require.Equal(t, health.Healthy, report.ExitCode, "a rolling restart may continue")
		require.Len(t, report.Problems, 1)

		// The operator disables the schedule.
		require.NoError(t, os.Remove(timer))
		requireFailures(0)
	})
}
