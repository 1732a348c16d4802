package diagnose

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"understudy.example/pkg/transport/wire"
)

func (c *checker) checkMonitors() {
	c.checkWitnessAhead()

	processes := c.MonitorProcesses()
	for _, m := range processes {
		c.checkMonitor(m)
		c.checkScheduledBackup(m)
		c.checkHook(m)
	}

	witness, hasWitness := c.Witness()
	if witness.WitnessFault != "" {
		nextStep := checkBucket
		if witness.BucketUnsafe {
			nextStep = "Start or replace the other monitor, and then replace the bucket with one in another object store"
		}
		c.add(Finding{
			Code: WitnessUnusable, Subject: clusterSubject,
			Summary:  "the remaining monitor cannot use the bucket",
			Impact:   "It continues alone only until it restarts or stalls",
			NextStep: nextStep,
			Detail:   witness.WitnessFault,
		})
	}

	// Check the layout: a witness needs exactly two monitors, and the monitors need separate machines.
	if hasWitness && len(processes) == 1 {
		c.add(Finding{
			Code: WitnessRedundant, Subject: clusterSubject,
			Summary:  "the bucket has no effect with only one monitor",
			Impact:   "Failover depends on that monitor",
			NextStep: "Add a second monitor, or remove the bucket",
			Command:  "understudy monitor remove " + witness.Name,
		})
	} else if c.SourceNode == "" { // A node does not know whether there is a witness.
		c.checkColocation(hasWitness)
	}
	c.checkMachines()
	c.checkReplicaMachines()
}

const (
	checkBucket = "Make sure that the monitors can reach the object store, and that their access key is valid"
	needsPeer   = "It cannot continue without the other monitor"
)

func (c *checker) checkMonitor(m wire.MonitorStatus) {
	const impact = "It does not count toward the monitors' quorum"
	s := Subject{KindMonitor, m.Name}

	var diskFault *Ref
	if m.StalledMS > 0 { // A stalled disk also fails the probe.
		diskFault = c.add(Finding{
			Code: DiskSlow, Subject: s,
			Summary:  "the disk of monitor " + m.Name + " is stalled or very slow",
			Impact:   impact,
			NextStep: "Check the disk",
			Detail:   fmt.Sprintf("a write has waited for %d s", m.StalledMS/1000),
		})
	} else if m.DiskFault != "" {
		diskFault = c.add(Finding{
			Code: DiskFailed, Subject: s,
			Summary:  "monitor " + m.Name + " cannot write to its disk",
			Impact:   impact,
			NextStep: "Repair the disk, or free space on it",
			Detail:   m.DiskFault,
		})
	}

	witness, _ := c.Witness()
	switch partition := c.clusterCause(MonitorPartitioned); {
	case !m.Reachable && c.lacksQuorum:
		c.add(Finding{
			Code: MonitorDown, Subject: s, Cause: cmp.Or(partition, diskFault),
			Summary:  "monitor " + m.Name + " is " + Unreachable,
			Impact:   "This monitor has no quorum, so its status may be stale",
			NextStep: "Check the network, and start " + m.Name + " if it is not running",
		})
	case !m.Reachable:
		c.add(Finding{
			Code: MonitorDown, Subject: s, Cause: cmp.Or(diskFault, c.clusterCause(MonitorsUnreachable)),
			Summary:  "monitor " + m.Name + " is down or unreachable",
			Impact:   impact,
			NextStep: "Start " + m.Name + " on " + hostname(m.Address) + ", unless a firewall blocks its port " + port(m.Address),
			Command:  startCommand(m.Address, "understudy-monitor"),
		})
	case partition != nil: // The bucket works, and is right to exclude this monitor.
	case c.clusterCause(WitnessUnusable) != nil: // checkWitnessAhead has covered both monitors.
	case m.WitnessPending: // A monitor that has failed still counts as reachable until its peer next queries it.
		c.add(Finding{
			Code: MonitorNotInSync, Subject: s, Cause: diskFault,
			Summary:  "monitor " + m.Name + " is not in sync",
			Impact:   needsPeer,
			NextStep: "Wait if it has just stopped or returned, and check both monitors' logs if this persists",
			Detail:   m.WitnessFault,
		})
	case m.BucketUnsafe:
		c.add(Finding{
			Code: WitnessUnusable, Subject: s,
			Summary:  "monitor " + m.Name + " found the bucket unsafe",
			Impact:   needsPeer,
			NextStep: "Give both monitors the key of another object store, and run",
			Command: fmt.Sprintf("understudy monitor remove %[1]s && understudy monitor add %[1]s https://HOST/BUCKET/PREFIX",
				witness.Name),
			Detail: m.WitnessFault,
		})
	case m.LogBehindWitness:
		c.add(Finding{
			Code: WitnessUnusable, Subject: s,
			Summary:  "the log of monitor " + m.Name + " is behind the bucket",
			Impact:   needsPeer,
			NextStep: "Make sure that the other monitor runs, and wait until this one has caught up with it",
		})
	case m.WitnessFault != "" && c.lacksQuorum && !witness.Reachable:
		c.add(Finding{
			Code: WitnessUnusable, Subject: s,
			Summary:  "the bucket is " + Unreachable,
			Impact:   "This machine may be partitioned from the other, which holds the tiebreaker",
			NextStep: "Check this machine's network first, then the object store and the access key",
			Detail:   m.WitnessFault,
		})
	case m.WitnessFault != "":
		c.add(Finding{
			Code: WitnessUnusable, Subject: s,
			Summary:  "monitor " + m.Name + " cannot use the bucket",
			Impact:   needsPeer,
			NextStep: checkBucket,
			Detail:   m.WitnessFault,
		})
	}
}

// checkWitnessAhead reports that no monitor has the entries that the bucket has seen, as after both machines were
// reverted to snapshots. Raft cannot cure that, so only a new witness does.
func (c *checker) checkWitnessAhead() {
	witness, _ := c.Witness()
	isBehind := func(m wire.MonitorStatus) bool { return m.LogBehindWitness }
	mayHaveEntries := func(m wire.MonitorStatus) bool {
		return !m.Reachable || (slices.Contains(witness.InSync, m.Name) && !m.LogBehindWitness)
	}
	if !slices.ContainsFunc(c.Monitors, isBehind) || slices.ContainsFunc(c.MonitorProcesses(), mayHaveEntries) {
		return
	}

	c.add(Finding{
		Code: WitnessUnusable, Subject: clusterSubject,
		Summary:  "the monitors' logs are behind the bucket",
		Impact:   "Neither can continue without the other",
		NextStep: "Stop any clone of these machines, then remove the bucket and add it again",
		Command: fmt.Sprintf("understudy monitor remove %[1]s && understudy monitor add %[1]s %[2]s",
			witness.Name, witness.Address),
	})
}

// mergeMachineFaults makes one cause of each machine whose processes are all down.
func (c *checker) mergeMachineFaults() {
	for i, f := range c.findings {
		if f.Code != NodeDown || (f.Cause != nil && !f.Cause.Code.Is(Planned)) {
			continue
		}

		node := c.node(f.Subject.Name)
		address := node.Address
		lost := c.lostMachine(address)
		alternative := ", or all its services"
		if c.mayBeLost(node) {
			alternative = replacementHint
		}

		units := "understudy-node"
		for j, other := range c.findings {
			root := other.root()
			isOtherNode := f.Cause != nil && root.Code == NodeDown // One node's maintenance does not cover another.
			if root == f.root() || isOtherNode || !slices.Contains(lost, root) {
				continue
			}

			if other.Code == MonitorDown {
				units = "understudy-monitor understudy-node"
			}
			c.findings[j].Cause = new(f.root())
			c.findings[i].NextStep = "Start the machine " + hostname(address) + alternative
			c.findings[i].Command = startCommand(address, units)
		}
	}
}

// lostMachine returns the findings that report the processes on the machine of address as down. It returns nil if any of
// them may be running.
func (c *checker) lostMachine(address string) (lost []Ref) {
	monitors, _, loopback := splitMonitors(c.Cluster, address)
	if loopback || c.lacksQuorum {
		return nil
	}

	for _, name := range monitors {
		lost = append(lost, Ref{MonitorDown, Subject{KindMonitor, name}})
	}
	for _, n := range c.Nodes {
		if hostname(n.Address) != hostname(address) {
			continue
		}
		if c.cause(KindNode, []string{n.Name}, PartialPartition) != nil {
			return nil
		}
		lost = append(lost, Ref{NodeDown, Subject{KindNode, n.Name}})
	}

	if slices.ContainsFunc(lost, func(ref Ref) bool { return c.roots[ref] == nil }) {
		return nil
	}
	return lost
}

// checkScheduledBackup reports a failed backup on the machine of m. Another machine's success does not make up for it,
// because that backup may be stored only on that machine.
func (c *checker) checkScheduledBackup(m wire.MonitorStatus) {
	if !m.BackupFailed {
		return
	}

	c.add(Finding{
		Code: BackupFailed, Subject: Subject{KindMonitor, m.Name},
		Summary:  "the daily backup failed on the machine of " + m.Name + " (" + hostname(m.Address) + ")",
		Impact:   "There may be no recent backup to restore",
		NextStep: "Fix the cause that journalctl -u understudy-backup shows there, and run it again",
		Command:  "systemctl start understudy-backup",
	})
}

// checkHook reports a monitor that could not send the alerts that another sends now. A cluster without any hook is not
// faulty, because its owner may use Prometheus.
func (c *checker) checkHook(m wire.MonitorStatus) {
	i := slices.IndexFunc(c.Monitors, func(other wire.MonitorStatus) bool { return other.HasHook })
	if i < 0 || m.HasHook || !m.Reachable {
		return
	}

	source := c.Monitors[i].Name
	f := Finding{
		Code: MonitorHookMissing, Subject: Subject{KindMonitor, m.Name},
		Summary:  "monitor " + m.Name + " (" + hostname(m.Address) + ") has no hook for alerts, although " + source + " has one",
		Impact:   "No alert may report the loss of " + source + ", or a failover",
		NextStep: "Restart " + m.Name + " with the --webhook or --hook-command of " + source,
	}
	if !isLoopback(m.Address) {
		f.NextStep = "Copy the hook's lines in /etc/understudy/monitor.env from " + source + " to " + m.Name +
			", and restart " + m.Name
		f.Command = "systemctl restart understudy-monitor"
	}
	c.add(f)
}

// monitorFault returns the most likely reason why the monitors lack a quorum, or would lack one after the loss of a
// machine. It returns nil if there is none.
func (c *checker) monitorFault() *Ref {
	var names []string
	for _, m := range c.Monitors {
		names = append(names, m.Name)
	}
	return cmp.Or(c.cause(KindMonitor, names, MonitorDown, DiskFailed, DiskSlow, WitnessUnusable, MonitorNotInSync),
		c.clusterCause(MonitorsUnreachable, WitnessUnusable, WitnessRedundant, MonitorColocated))
}

// checkColocation reports the first node whose machine also hosts enough monitors that losing it would break the
// quorum. It ignores loopback addresses, which indicate a test cluster.
func (c *checker) checkColocation(hasWitness bool) {
	advice := "Add a tiebreaker, which is a bucket or a monitor on a third machine"
	if hasWitness {
		advice = "Run the two monitors on different machines"
	}
	for _, n := range c.Nodes {
		colocated, _, loopback := splitMonitors(c.Cluster, n.Address)
		if n.Removed || loopback || len(colocated) == 0 || len(c.Monitors)-len(colocated) > len(c.Monitors)/2 {
			continue
		}

		c.add(Finding{
			Code: MonitorColocated, Subject: clusterSubject,
			Summary:  n.Name + " and " + strings.Join(colocated, ", ") + " are on the same machine",
			Impact:   "If it fails, no other node takes over",
			NextStep: advice,
		})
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

	if len(critical) > 0 && c.clusterCause(MonitorPartitioned) == nil {
		c.add(Finding{
			Code: MachineCritical, Subject: clusterSubject, Cause: c.monitorFault(),
			Summary:  "requests would wait if the machine of " + strings.Join(critical, " or ") + " failed",
			Impact:   "The cluster depends on one machine",
			NextStep: "Make sure that both monitors run and can use the bucket",
		})
	}
	if len(mismatched) > 0 {
		c.add(Finding{
			Code: MonitorListMismatch, Subject: clusterSubject,
			Summary:  "the --monitors of " + strings.Join(mismatched, ", ") + " list monitors that do not belong to this cluster",
			Impact:   "The cluster has fewer monitors than those nodes expect",
			NextStep: "Correct the flag, or add the monitors",
			Command:  "understudy monitor add",
		})
	}
}

// checkReplicaMachines reports the first map whose members are all on one machine.
func (c *checker) checkReplicaMachines() {
	hosts := map[string]string{}
	for _, n := range c.Nodes {
		if !isLoopback(n.Address) {
			hosts[n.Name] = hostname(n.Address)
		}
	}

	for _, m := range c.Maps {
		host := hosts[m.Primary]
		isElsewhere := func(name string) bool { return hosts[name] != host }
		if host == "" || len(m.Members) < 2 || slices.ContainsFunc(m.Members, isElsewhere) {
			continue
		}

		c.add(Finding{
			Code: MachineCritical, Subject: clusterSubject,
			Summary:  "requests would wait if the machine of " + strings.Join(m.Members, " and ") + " failed",
			Impact:   "All replicas of a map are on that machine",
			NextStep: "Replace one of these nodes with one on another machine",
		})
		return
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
	case remaining[0].WitnessPending:
		return fmt.Errorf("monitor %s is not in sync", remaining[0].Name)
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
	return colocated, others, isLoopback(address)
}
