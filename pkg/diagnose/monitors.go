package diagnose

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"

	"understudy.example/pkg/transport/wire"
)

func (c *checker) checkMonitors() {
	processes := c.MonitorProcesses()
	for i, m := range processes {
		s := Subject{KindMonitor, m.Name}
		var diskFault *Ref
		if m.StalledMS > 0 { // A stalled disk also fails the probe.
			diskFault = c.report(DiskSlow, s, nil, "the disk of monitor "+m.Name+" is stalled or very slow",
				fmt.Sprintf("a write has waited for %d s", m.StalledMS/1000))
		} else if m.DiskFault != "" {
			diskFault = c.add(Finding{
				Code: DiskFailed, Subject: s, Title: "monitor " + m.Name + " cannot write to its disk", Message: m.DiskFault,
			})
		}
		switch {
		case !m.Reachable:
			c.report(MonitorDown, s, cmp.Or(diskFault, c.clusterCause(MonitorsUnreachable)),
				"monitor "+m.Name+" is down or unreachable", "start it, or check its network")
		case m.WitnessFault != "":
			f := Finding{Code: WitnessUnusable, Subject: s, Title: "monitor " + m.Name + " cannot use the bucket"}
			f.Message = m.WitnessFault
			if len(processes) == 2 {
				f.Message += ": " + m.Name + " cannot continue without " + processes[1-i].Name
			}
			c.add(f)
		}
	}
	witness, hasWitness := c.Witness()
	if witness.WitnessFault != "" {
		c.add(Finding{
			Code: WitnessUnusable, Subject: clusterSubject, Title: "the remaining monitor cannot use the bucket",
			Message: witness.WitnessFault + ": it continues alone only until it restarts or stalls",
		})
	}
	if hasWitness && len(processes) == 1 {
		c.suggest(WitnessRedundant, clusterSubject, "the witness has no effect with only one monitor",
			"remove it with understudy monitor remove "+witness.Name+", or add a second monitor with", "understudy monitor add")
	} else if c.SourceNode == "" { // A node does not know whether there is a witness.
		c.checkColocation(hasWitness)
	}
	c.checkMachines()
}

// monitorFault returns the most likely reason why the monitors lack a quorum, or would lack one after the loss of a
// machine. It returns nil if there is none.
func (c *checker) monitorFault() *Ref {
	var names []string
	for _, m := range c.Monitors {
		names = append(names, m.Name)
	}
	return cmp.Or(c.cause(KindMonitor, names, MonitorDown, DiskFailed, DiskSlow, WitnessUnusable),
		c.clusterCause(MonitorsUnreachable, WitnessUnusable, WitnessRedundant, MonitorColocated))
}

// checkColocation reports the first node whose machine also hosts enough monitors that losing it would break the
// quorum. It ignores loopback addresses, which indicate a test cluster.
func (c *checker) checkColocation(hasWitness bool) {
	advice := "Run monitors on machines of their own"
	if hasWitness {
		advice = "Run the two monitors on different machines"
	}
	for _, n := range c.Nodes {
		colocated, _, loopback := splitMonitors(c.Cluster, n.Address)
		if n.Removed || loopback || len(colocated) == 0 || len(c.Monitors)-len(colocated) > len(c.Monitors)/2 {
			continue
		}
		c.report(MonitorColocated, clusterSubject, nil, n.Name+" and "+strings.Join(colocated, ", ")+" are on the same machine",
			"if it fails, no other node takes over. "+advice)
		return
	}
}

// checkMachines reports the machines whose loss would make a map unavailable in a cluster with a witness. This includes
// a standby's machine, because only the monitors can remove the standby from the in-sync set, and the primary serves no
// requests until they do.
func (c *checker) checkMachines() {
	var critical, mismatched []string
	for _, n := range c.Nodes {
		isInSync := func(m wire.MapStatus) bool { return slices.Contains(m.InSync, n.Name) }
		if CheckMachineLoss(c.Monitors, n.Address) != nil && slices.ContainsFunc(c.Maps, isInSync) {
			critical = append(critical, n.Name)
		}
		if n.Monitors > len(c.MonitorProcesses()) {
			mismatched = append(mismatched, n.Name)
		}
	}
	if len(critical) > 0 {
		c.add(Finding{
			Code: MachineCritical, Subject: clusterSubject, Cause: c.monitorFault(),
			Title: "requests would wait if the machine of " + strings.Join(critical, " or ") + " failed",
		})
	}
	if len(mismatched) > 0 {
		c.suggest(MonitorListMismatch, clusterSubject,
			"the --monitors of "+strings.Join(mismatched, ", ")+" list monitors that do not belong to this cluster",
			"correct them, or add the monitors with", "understudy monitor add")
	}
}

// CheckMachineLoss returns an error if losing the machine at address would break the quorum of a cluster with a
// witness. It returns nil if there is no witness, or if all monitors share a loopback address, in which case only
// processes can fail.
func CheckMachineLoss(monitors []wire.MonitorStatus, address string) error {
	c := wire.Cluster{Monitors: monitors}
	colocated, remaining, loopback := splitMonitors(c, address)
	switch _, hasWitness := c.Witness(); {
	case !hasWitness, len(colocated) == 0, len(remaining) == 0 && loopback:
	case len(remaining) == 0:
		return errors.New("no monitor runs on another machine")
	case !remaining[0].Reachable:
		return fmt.Errorf("monitor %s is unreachable", remaining[0].Name)
	case remaining[0].StalledMS > 0, remaining[0].DiskFault != "":
		return fmt.Errorf("monitor %s cannot write to its disk", remaining[0].Name)
	case remaining[0].WitnessFault != "":
		return fmt.Errorf("monitor %s cannot use the bucket", remaining[0].Name)
	}
	return nil
}

// splitMonitors returns the names of the monitors on the machine at address, the other monitors, and whether address is
// a loopback address. Processes are considered colocated if their addresses have the same host.
func splitMonitors(c wire.Cluster, address string) (colocated []string, others []wire.MonitorStatus, loopback bool) {
	host := hostname(address)
	for _, m := range c.MonitorProcesses() {
		if hostname(m.Address) == host {
			colocated = append(colocated, m.Name)
		} else {
			others = append(others, m)
		}
	}
	return colocated, others, host == "localhost" || host == "" || net.ParseIP(host).IsLoopback()
}

func hostname(address string) string {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return address
	}
	return host
}
