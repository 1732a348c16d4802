package observability

import (
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/status/diagnose"
)

// installations are the two layouts of the README, with encryption.
func installations() map[string]framework.Options {
	withBucket := framework.TwoMachines()
	withBucket.Secret = true
	return map[string]framework.Options{"bucket": withBucket, "third machine": {Nodes: 2, Secret: true}}
}

// processesWith returns the names of the processes on the machine of the named one, including itself.
func processesWith(c *framework.Cluster, name string) []string {
	if c.Opts.Witness {
		return framework.MachineHosting(name).Processes()
	}
	return []string{name}
}

func isMonitor(c *framework.Cluster, name string) bool {
	return slices.Contains(c.Monitors.Names(), name)
}

// reboot shuts down the machine of a node, and starts it again after down.
func reboot(c *framework.Cluster, node string, down time.Duration) {
	if c.Opts.Witness {
		c.Machines.Reboot(framework.MachineHosting(node), down)
		return
	}

	c.Terminate(node)
	time.Sleep(down)
	c.Nodes.Start(node)
}

// powerCycle is like [reboot], but cuts the power.
func powerCycle(c *framework.Cluster, node string, down time.Duration) {
	if c.Opts.Witness {
		c.Machines.PowerOff(framework.MachineHosting(node))
		time.Sleep(down)
		c.Machines.Start(framework.MachineHosting(node))
		return
	}

	c.Nodes.PowerOff(node)
	time.Sleep(down)
	c.Nodes.Start(node)
}

// blockPort drops the new connections to a process from the machine of from, as a firewall does.
func blockPort(c *framework.Cluster, from, to string, on bool) {
	for _, name := range processesWith(c, from) {
		c.Net.FilterFrom(name, to, on)
	}
}

// currentFindings returns the findings of the first monitor that responds, and its status as it is printed, on one line.
func currentFindings(c *framework.Cluster) (_ diagnose.Findings, printed string) {
	for _, name := range c.Monitors.Names() {
		if p := predictionAt(c, framework.MonitorAt(name)); p.address != "" {
			return p.findings, strings.Join(strings.Fields(p.printed), " ")
		}
	}

	require.FailNow(c.T, "no monitor responds")
	return nil, ""
}
