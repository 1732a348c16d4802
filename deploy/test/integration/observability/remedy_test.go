package observability

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// These are the findings that the owner of two machines is most likely to meet. Each case causes a fault, and then does
// only what the status prints. TestSetup_CuresFullMemory has the two findings about memory.
func TestRemedies_RestoreHealth(t *testing.T) {
	t.Parallel()
	type cluster = *framework.Cluster

	for _, test := range []struct {
		code  diagnose.Code
		cause func(c cluster, primary, standby framework.Machine)
	}{
		{diagnose.NodeDown, func(c cluster, primary, _ framework.Machine) { c.Nodes.Crash(primary.Node) }},
		{diagnose.MonitorDown, func(c cluster, _, standby framework.Machine) { c.Monitors.Crash(standby.Monitor) }},
		{diagnose.DiskFull, func(c cluster, _, _ framework.Machine) { failLargeWrites(c, "") }},
		{diagnose.ConnectionsBlocked, func(c cluster, primary, _ framework.Machine) { enableFirewall(c, primary, true) }},
		{diagnose.NodePortBlocked, func(c cluster, _, standby framework.Machine) { enableFirewall(c, standby, true) }},
		{diagnose.WitnessUnusable, func(c cluster, _, standby framework.Machine) { c.Machines.PartitionFromBucket(standby) }},
		{diagnose.NodeMaintenance, func(c cluster, _, standby framework.Machine) { c.Admin.SetMaintenance(standby.Node, true) }},
		{diagnose.FailoverPaused, func(c cluster, _, _ framework.Machine) { c.Admin.PauseFailover(true) }},
		{diagnose.ClusterUnknown, func(c cluster, primary, standby framework.Machine) {
			powerOffAndAwaitTakeover(c, standby)
			c.Machines.PowerOff(primary)
			c.Machines.Start(standby)
		}},
		{diagnose.BackupFailed, func(c cluster, primary, _ framework.Machine) {
			require.NoError(c.T, os.WriteFile(backupMarker(c, primary.Monitor), nil, 0o600))
		}},
	} {
		t.Run(string(test.code), func(t *testing.T) {
			if test.code != diagnose.NodeDown {
				testsize.FullOnly(t)
			}
			t.Parallel()

			framework.WithCluster(t, installations()["bucket"], func(t *testing.T, c *framework.Cluster) {
				primary := c.Machines.PlacePrimary(true)
				c.AwaitNoProblem()
				test.cause(c, primary, primary.Other())
				time.Sleep(blockedPortDelay)

				findings, printed := currentFindings(c)
				t.Log(printed)
				require.Equal(t, test.code, findings.RootCauses()[0].Code)
				for _, f := range findings.RootCauses() {
					if f.Code == test.code {
						followRemedy(c, f)
					}
				}

				c.AwaitNoProblem()
				_, printed = currentFindings(c)
				require.Regexp(t, "^HEALTHY", printed)
			})
		})
	}
}

// Both machines are reverted to snapshots, so the bucket has seen Raft entries that neither monitor has.
func TestRemedy_CuresRevertedMachines(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
		c.AwaitNoProblem()

		// The nodes come first. A restarted monitor starts a registry generation, and a node's snapshot that contained
		// it would make the reverted registry stale too.
		snapshots := map[string]*memdisk.Disk{}
		for name, n := range c.Nodes.ByName {
			snapshots[name] = n.Mem.Copy()
		}
		c.Monitors.RestartAll(c.Monitors.Copy)

		// Add more entries than the restart will, and wait until the bucket has seen them.
		c.AwaitNoProblem()
		for range 20 {
			c.Admin.PauseFailover(true)
			c.Admin.PauseFailover(false)
		}
		time.Sleep(time.Minute + framework.SettleDelay)

		for _, m := range framework.BothMachines() {
			c.Machines.PowerOff(m)
		}
		for _, m := range framework.BothMachines() {
			c.Monitors.Restore(m.Monitor)
			c.Nodes.Restore(m.Node, snapshots[m.Node])
			c.Machines.Start(m)
		}
		time.Sleep(blockedPortDelay)

		findings, printed := currentFindings(c)
		require.Len(t, findings.RootCauses(), 1, printed)
		followRemedy(c, findings.RootCauses()[0])
		c.AwaitNoProblem()
	})
}

// enableFirewall blocks the other machine's new connections to both processes of m.
func enableFirewall(c *framework.Cluster, m framework.Machine, on bool) {
	for _, name := range m.Processes() {
		blockPort(c, m.Other().Node, name, on)
	}
}

func machineNamed(name string) framework.Machine {
	machines := framework.BothMachines()
	return machines[slices.IndexFunc(machines, func(m framework.Machine) bool { return m.Name == name })]
}

func backupMarker(c *framework.Cluster, monitor string) string {
	return filepath.Join(c.Monitors.DataDir(monitor), "backup-failed")
}

// followRemedy does what the text of a finding says, and nothing more.
func followRemedy(c *framework.Cluster, f diagnose.Finding) {
	var args []string
	says := func(pattern string) bool {
		args = regexp.MustCompile(pattern).FindStringSubmatch(f.String())
		return args != nil
	}

	switch {
	case says(`Start \w+ on (\w+),.*: systemctl start understudy-node$`):
		c.Nodes.Start(machineNamed(args[1]).Node)
	case says(`Start \w+ on (\w+),.*: systemctl start understudy-monitor$`):
		c.Monitors.Start(machineNamed(args[1]).Monitor)
	case says(`machine of (\w+) .*: systemctl start understudy-backup$`):
		require.NoError(c.T, os.Remove(backupMarker(c, args[1]))) // The unit does that when it succeeds.
	case says(`: understudy node maintenance (\w+) off$`):
		c.Admin.SetMaintenance(args[1], false)
	case says(`: understudy config set paused=false$`):
		c.Admin.PauseFailover(false)
	case says(`Free space on (\w+)`):
		c.Nodes.ByName[args[1]].Mem.SetCapacity(0)
	case says(`Make sure that the monitors can reach the object store`):
		c.Machines.HealBucket()
	case says(`: understudy monitor remove (\w+) && understudy monitor add (\w+) (\S+)$`):
		c.Admin.MustSend(http.MethodDelete, wire.PathMonitors+"/"+args[1], "")
		c.Admin.MustSend(http.MethodPost, wire.PathMonitors, fmt.Sprintf(`{"name":%q,"address":%q}`, args[2], args[3]))
	case says(`Start the machines of all monitors`):
		for _, m := range framework.BothMachines() {
			c.Machines.Start(m)
		}
	case says(`Open TCP ports? ([\d, ]+) of (\w+)`):
		m := machineNamed(args[2])
		for port, name := range map[string]string{"8080": m.Monitor, "8081": m.Node} {
			if strings.Contains(args[1], port) {
				blockPort(c, m.Other().Node, name, false)
			}
		}
	default:
		require.FailNow(c.T, "unknown remedy", f.String())
	}
}

// limitMemory gives a node so little memory that [fillMemory] is quick.
func limitMemory(_ string, o *appnode.Options) { o.AllMapsBytes = 100_000 }

// fillMemory writes until the map default rejects a value.
func fillMemory(c *framework.Cluster) {
	for i := 0; ; i++ {
		resp := c.HTTP.Send(http.MethodPut, fmt.Sprint(c.LoadTarget, "/v1/kv/page-", i), strings.Repeat("x", 9000))
		if resp.Code() != "" {
			require.Equal(c.T, problem.OutOfMemory, resp.Code())
			require.NotContains(c.T, string(resp.Body), "understudy node remove")
			return
		}
	}
}

// addMemory restarts the nodes in turn, without the limit of [limitMemory].
func addMemory(c *framework.Cluster, nodes ...string) {
	c.Opts.Node = nil
	for _, name := range nodes {
		c.Terminate(name)
		c.Nodes.Start(name)
		c.WaitHealthy()
	}
}

// Resuming failover would not make one possible, so the pause must not silence the page.
func TestPause_DoesNotExcuseOtherFault(t *testing.T) {
	testsize.FullOnly(t)
	framework.WithCluster(t, installations()["third machine"], func(t *testing.T, c *framework.Cluster) {
		pages := func() bool {
			time.Sleep(framework.SettleDelay)
			return diagnose.Check(c.HTTP.Cluster(), time.Now()).Counts()[diagnose.FailoverUnavailable] > 0
		}
		_, standby := c.Roles()

		c.Admin.PauseFailover(true)
		require.False(t, pages())

		c.Nodes.Stop(standby)
		c.Opts.Node = func(_ string, o *appnode.Options) { o.Priority = 0 }
		c.Nodes.Start(standby)
		time.Sleep(20 * time.Second)
		require.True(t, pages())
		require.NotEmpty(t, c.Findings(diagnose.PriorityZero))
	})
}

func TestRemedy_NamesFirewallsOfBothMachines(t *testing.T) {
	testsize.FullOnly(t)
	framework.WithCluster(t, installations()["bucket"], func(t *testing.T, c *framework.Cluster) {
		block := func(isBlocked bool) {
			for _, m := range framework.BothMachines() {
				for _, to := range m.Processes() {
					blockPort(c, m.Other().Node, to, isBlocked)
				}
			}
		}

		block(true)
		time.Sleep(90 * time.Second)
		problems := c.ProblemsAt(c.Monitors.Leader())
		block(false)

		require.Contains(t, problems, " of one")
		require.Contains(t, problems, " of two")
	})
}
