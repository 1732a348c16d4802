package observability

import (
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/testsize"
)

// rehearsalDelay is long enough for a node to rehearse a promotion and report the result.
const rehearsalDelay = 65 * time.Second

// No write has failed on the idle standby, so only its rehearsal can reveal the fault. The status reports it until the
// remedy, but the monitors still use that standby.
func TestRehearsal_ReportsStandbyWithoutBlockingIt(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()

	for name, test := range map[string]struct {
		operation string
		err       error
		code      diagnose.Code
	}{
		"quota":         {"rehearsal write", syscall.EDQUOT, diagnose.DiskFull},
		"changed owner": {"rehearsal access", syscall.EACCES, diagnose.DiskFailed},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
				primary, standby := c.Roles()
				disk := c.Nodes.ByName[standby].Disk
				disk.FailAlways(test.operation, test.err)
				time.Sleep(rehearsalDelay)

				findings, printed := currentFindings(c)
				require.Equal(t, test.code, findings[0].Code, printed)
				require.Equal(t, diagnose.AtRisk, findings.MaxSeverity(), printed)
				require.Contains(t, printed, test.err.Error())

				c.Nodes.Crash(primary)
				c.Eventually("the standby takes over", func() bool { return c.IsServingPrimary(standby) })
				c.Clients.MustPut("after", "v")
				c.Nodes.Start(primary)
				require.Len(t, c.Findings(test.code), 1, "journal writes must not clear the fault")

				disk.Heal(test.operation)
				time.Sleep(2 * time.Second)
				require.Empty(t, c.Findings(test.code))
			})
		})
	}
}

// Both disks are too full for another segment, but the preallocated ones still take writes.
func TestRehearsal_LowSpaceIsRiskButNoOutage(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		time.Sleep(framework.LastWriteDelay)
		for _, n := range c.Nodes.ByName {
			n.Mem.SetCapacity(n.Mem.Used() + framework.SegmentBytes/2)
		}
		time.Sleep(2 * time.Second)

		c.Clients.MustPut("k", "v")
		findings, printed := currentFindings(c)
		require.Len(t, findings.WithCode(diagnose.DiskFull), 2, printed)
		require.Equal(t, diagnose.AtRisk, findings.MaxSeverity(), printed)
		c.Admin.Switchover()

		c.Disks.FreeAll()
		time.Sleep(2 * time.Second)
		require.Empty(t, c.Findings(diagnose.DiskFull))
	})
}

// A rehearsal that hangs must not count as a stalled disk, which would disqualify the standby.
func TestRehearsal_StallDoesNotBlockSwitchover(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		_, standby := c.Roles()
		release := c.Nodes.ByName[standby].Disk.Stall("rehearsal")
		defer release()
		time.Sleep(rehearsalDelay)

		c.Admin.Switchover()
		require.True(t, c.IsServingPrimary(standby))
	})
}
