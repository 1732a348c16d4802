package setup

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/wire"
)

// This file contains the decisions for a two-machine cluster with a witness, in which each machine runs both a monitor
// and a node. They perform no I/O and never read the clock.

const (
	lostMachineAdvice = "see /usr/share/understudy/docs/disaster-recovery.md#clusters-with-a-bucket"
	// wipeMonitorAdvice is the advice for clearing the data of a monitor that must not vote again. The commands never delete
	// it themselves.
	wipeMonitorAdvice = "run systemctl stop understudy-monitor, move the contents of /var/lib/understudy/monitor away, " +
		"then rerun this command"
)

// colocatedAddress returns the address of a node's colocated monitor, which uses the next port. Both addresses are in
// --listen format.
func colocatedAddress(listen string) (string, error) {
	port, err := strconv.Atoi(addrlist.Port(listen))
	if err != nil {
		return listen, nil
	}
	if port >= math.MaxUint16 {
		return "", host.Reject("the monitor uses the node's port plus one: choose a node port below %d", math.MaxUint16)
	}
	return net.JoinHostPort(addrlist.Host(listen), strconv.Itoa(port+1)), nil
}

// checkBucketInit rejects init with a bucket if it conflicts with the machine's existing setup. localMonitor is the local
// monitor's response.
func checkBucketInit(st state, b Bucket, localMonitor response) error {
	witness, hasWitness := localMonitor.status.Witness()
	isOnlyMonitor := st.hasRegistry && st.bucket.URL == "" && !st.isNode()
	switch count := len(monitorAddresses(localMonitor.status)); {
	case count > 2:
		return host.Reject("a bucket requires exactly two monitors, but this cluster has %d: "+
			"omit --bucket, or remove the others first with understudy monitor remove", count)
	case hasWitness && witness.Address != b.URL:
		return host.Reject("the bucket %s is already the tiebreaker: specify that URL, or remove it first with understudy monitor remove %s",
			witness.Address, witness.Name)
	case isOnlyMonitor && st.hasOrphanedRegistry() && localMonitor.err != nil:
		return host.Reject("%s contains an earlier cluster, whose settings are missing. To revive it, "+
			"see /usr/share/understudy/docs/installation.md#reinstall-after-a-purge. %s", dataDir(kindMonitor), startAfreshAdvice)
	case isOnlyMonitor && localMonitor.err != nil:
		return host.Reject("this machine's monitor is not responding: start it with systemctl start understudy-monitor")
	case isOnlyMonitor && len(localMonitor.status.Nodes) > 0:
		return host.Reject("this machine's monitor manages nodes on other machines, and init --bucket would add a node here: " +
			"see /usr/share/understudy/docs/installation.md#migrate-to-a-bucket")
	}
	return nil
}

// checkBucketRebuild allows init --replace in a cluster with a witness only on a machine that has node data and no
// monitor from the old registry.
func checkBucketRebuild(st state, localMonitor response) error {
	switch {
	case st.identity.Cluster == "":
		return host.Reject("with a bucket, understudy join replaces a lost machine. " +
			"Run init --replace on the surviving machine only if there is no monitor leader: " + lostMachineAdvice)
	case !st.hasRegistry || len(localMonitor.status.Monitors) == 1: // The latter is a new monitor from an earlier run.
		return nil
	case localMonitor.hasLeader():
		return host.Reject("the registry is not lost: monitor %s is the leader. Replace a lost machine with understudy join",
			localMonitor.status.Leader)
	}
	return host.Reject("this machine's monitor still has its registry. Recovering the other machine or the bucket " +
		"is sufficient: understudy status shows what is missing. Otherwise make sure that the other machine stays off, " +
		wipeMonitorAdvice + ". First " + lostMachineAdvice)
}

// monitorPlan describes the monitor that join will add alongside the node. If none is planned, only note may be set.
type monitorPlan struct {
	name      string
	listen    string
	advertise string             // empty if the same as listen
	address   string             // address that other machines use to reach the monitor
	peer      wire.MonitorStatus // the other machine's monitor
	bucket    Bucket

	isMember bool               // the cluster already lists a monitor at this address
	lost     wire.MonitorStatus // monitor at another address that this one replaces, if any

	warning string // message for the operator if no monitor is planned
}

func (m monitorPlan) peers() string {
	return m.peer.Name + "=" + m.peer.Address + "," + m.name + "=" + m.address
}

// planMonitor decides whether to add a monitor alongside the node. It adds one if the cluster has or is waiting for a
// witness, and one of the two monitor slots is free, belongs to this machine, or belongs to a lost machine.
func (j joinFacts) planMonitor(node nodePlan) (p monitorPlan, err error) {
	_, hasWitness := j.status.Witness()
	others := j.status.MonitorProcesses()
	if node.asyncStandby || (j.token.Bucket == Bucket{} && !hasWitness) {
		return p, nil
	}
	if len(others) > 2 {
		return p, host.Reject("the token includes a bucket, which requires exactly two monitors, but the cluster has %d: "+
			"get the current token with understudy cluster token on any cluster machine", len(others))
	}

	// Keep the monitor's addresses if they are still valid, and otherwise derive them from the node's.
	colocated, portErr := j.defaultMonitorAddress(node)
	planned := j.state.monitor
	if !j.state.isMonitor() || isUnassigned(planned.listen(), j.networks) {
		planned = planned.with(setting{keyListen, colocated}).with(setting{keyPeers, ""})
		if node.advertise != "" {
			advertise, err := colocatedAddress(node.advertise)
			if err != nil {
				return p, err
			}
			planned = planned.with(setting{keyAdvertise, advertise})
		}
	}
	p.listen = planned.get(keyListen)
	p.advertise = planned.get(keyAdvertise)
	p.address = planned.address()

	// The monitor is already a member, is the second one, or replaces a lost one. Only its peer remains in others.
	self := slices.IndexFunc(others, func(m wire.MonitorStatus) bool { return m.Address == p.address })
	down := slices.IndexFunc(others, func(m wire.MonitorStatus) bool { return !m.Reachable })
	switch {
	case self >= 0:
		p.name = others[self].Name
		p.isMember = true
		others = slices.Delete(others, self, self+1)
	case len(others) == 1 && others[0].Name == "m2":
		p.name = defaultMonitorName
	case len(others) == 1:
		p.name = "m2"
	case down >= 0 && j.mayBeLost(others[down], node.name):
		p.name = others[down].Name
		p.lost = others[down]
		others = slices.Delete(others, down, down+1)
	}
	if len(others) != 1 || !others[0].Reachable {
		return monitorPlan{warning: j.monitorWarning(p.isMember)}, nil
	}

	p.peer = others[0]
	p.bucket = j.token.Bucket
	// An old token must not reinstate an access key that has since been rotated.
	if b := j.state.currentBucket(j.status); p.isMember && b.URL != "" && (hasWitness || b.URL == p.bucket.URL) {
		p.bucket = b
	}

	if p.listen == "" {
		return p, portErr
	}
	return p, j.checkMonitor(p, node)
}

// colocatedNode returns the node on the same machine as m, or the zero value if there is none.
func colocatedNode(status wire.Cluster, m wire.MonitorStatus) wire.NodeStatus {
	for _, n := range status.Nodes {
		if addrlist.Host(n.Address) == addrlist.Host(m.Address) && !n.Removed {
			return n
		}
	}
	return wire.NodeStatus{}
}

// mayBeLost reports whether the machine of the unresponsive monitor m may be lost. self is the joining node's name.
func (j joinFacts) mayBeLost(m wire.MonitorStatus, self string) bool {
	n := colocatedNode(j.status, m)
	return n.Name == self || (!isUp(n) && !n.Maintenance)
}

// monitorWarning describes any problem with the monitors, for a machine that gets no monitor. It returns "" if
// there is no problem.
func (j joinFacts) monitorWarning(isMember bool) string {
	for _, m := range j.status.MonitorProcesses() {
		if !m.Reachable {
			return fmt.Sprintf("monitor %s at %s is not responding: start it, or %s", m.Name, m.Address, lostMachineAdvice)
		}
	}
	if j.state.hasRegistry && !isMember {
		return "this machine's monitor is no longer a cluster member: run systemctl disable --now understudy-monitor " +
			"understudy-backup.timer, and move the contents of " + dataDir(kindMonitor) + " away"
	}
	return ""
}

// checkMonitor verifies that the planned monitor can join.
func (j joinFacts) checkMonitor(p monitorPlan, node nodePlan) error {
	witness, hasWitness := j.status.Witness()
	// A rebuilt registry reuses the lost registry's ID, so only the member list shows whether the data belongs to the
	// current registry.
	isEmpty := j.localMonitor.err == nil && j.localMonitor.status.Cluster == ""
	isSameCluster := p.isMember && (j.localMonitor.err != nil || j.localMonitor.status.Cluster == j.status.Cluster)
	hasName := cmp.Or(j.state.monitor.get(keyName), defaultMonitorName) == p.name
	switch {
	case p.bucket == Bucket{}:
		return host.Reject("this machine will run the second monitor, but the token lacks the bucket's access key: "+
			"get one with understudy cluster token on the machine of monitor %s at %s", p.peer.Name, p.peer.Address)
	case hasWitness && witness.Address != p.bucket.URL:
		return host.Reject("the token lists bucket %s, but the cluster uses %s: get the current token with understudy cluster token "+
			"on the machine of monitor %s", p.bucket.URL, witness.Address, p.peer.Name)
	case j.state.hasRegistry && p.lost.Address == j.state.monitor.address():
		return host.Reject("this machine no longer has the address of its monitor, %s. A new monitor can replace it "+
			"and copy the registry from %s: "+wipeMonitorAdvice, p.lost.Address, p.peer.Name)
	case j.state.hasRegistry && (!hasName || (!isEmpty && !isSameCluster)):
		return host.Reject("this machine has data of a monitor that is not a cluster member: " + wipeMonitorAdvice)
	case p.listen == node.listen:
		return host.Reject("%s configures the monitor on %s, which is the node's address: choose another port there",
			settingsFile(kindMonitor), p.listen)
	}
	return checkReachable(p.address)
}

// remainingMonitorDelay returns how much longer a monitor must stay unresponsive before its machine is considered lost.
// The status reports heartbeat ages only for nodes, so observed gives the time for which this command has observed the
// monitor to be down.
func remainingMonitorDelay(status wire.Cluster, lost wire.MonitorStatus, observed time.Duration) time.Duration {
	if n := colocatedNode(status, lost); n.Name != "" {
		observed = max(observed, time.Duration(min(n.HeartbeatAgeMS, replaceDelay.Milliseconds()))*time.Millisecond)
	}
	return max(0, replaceDelay-observed)
}

// checkRedundancy returns an error unless either of two monitors could continue alone with the witness.
func checkRedundancy(status wire.Cluster) error {
	witness, hasWitness := status.Witness()
	monitors := status.MonitorProcesses()
	if !hasWitness || len(monitors) != 2 {
		return errors.New("the cluster does not have two monitors and a bucket")
	}
	for _, m := range monitors {
		switch {
		case !m.Reachable:
			return fmt.Errorf("monitor %s is not responding", m.Name)
		case m.WitnessFault != "":
			return errors.New(m.WitnessFault)
		case !slices.Contains(witness.InSync, m.Name):
			return fmt.Errorf("the bucket does not list monitor %s", m.Name)
		}
	}
	return nil
}

// describeFailover returns the final line of join's output once either monitor can continue alone.
func describeFailover(status wire.Cluster) (text string, isPossible bool) {
	witness, _ := status.Witness()
	text = "the tiebreaker is active and lists " + strings.Join(witness.InSync, " and ")
	for _, m := range status.Maps {
		if !m.Failover.Possible && !m.Hidden {
			return text + ". But map " + m.Name + " cannot fail over yet: " + m.Failover.Reason.Error(), false
		}
	}
	if found := diagnose.Check(status, time.Now()).WithCode(diagnose.MachineCritical); len(found) > 0 {
		return text + ". But " + found[0].Summary + ": see understudy status", false
	}
	return text + ": the cluster tolerates the loss of either machine", true
}
