package setup

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/wire"
)

// This file contains the decisions made before the machine is modified. They perform no I/O and never read the clock.

const (
	defaultPort = "8080"
	// secondPort is used by the second daemon on a machine that runs both a monitor and a node.
	secondPort = "8081"
	// replaceDelay is how long a node must be unresponsive before a replacement may take its name.
	replaceDelay = time.Minute
	// maxClockSkew is the clock skew at which the commands print a warning.
	maxClockSkew = time.Minute
)

// ErrMemoryTooLow rejects a --memory with which the node would not start.
var ErrMemoryTooLow = fmt.Errorf("--memory is too low: use at least %dMiB", daemon.MinMemory>>20)

// Check validates the options, as far as is possible without inspecting the machine.
func (o Options) Check() error {
	if o.Name != "" {
		if err := protocol.CheckName("monitor or node", o.Name); err != nil {
			return fmt.Errorf("--name: %w", err)
		}
	}
	if _, _, err := parseListen(o.Listen); err != nil {
		return err
	}
	if o.Advertise != "" {
		if err := protocol.CheckAddress(withDefaultPort(o.Advertise, defaultPort)); err != nil {
			return fmt.Errorf("--advertise: %w", err)
		}
	}
	if o.Memory != 0 && o.Memory < daemon.MinMemory {
		return ErrMemoryTooLow
	}
	return o.checkBucket()
}

func (o Options) checkBucket() error {
	switch {
	case o.BucketURL == "" && o.BucketKeyFile == "":
		return nil
	case o.BucketURL == "":
		return errors.New("--bucket-key-file requires --bucket https://HOST/BUCKET/PREFIX")
	case o.BucketKeyFile == "":
		return errors.New("--bucket requires --bucket-key-file FILE: the access key ID, the secret, " +
			"and optionally a region and a session token, one per line")
	}
	return checkBucketURL(o.BucketURL)
}

// parseListen splits the value of --listen into host and port, either of which may be empty. Host names are rejected,
// because they often resolve to a loopback address on their own machine.
func parseListen(text string) (host, port string, err error) {
	host, port, err = net.SplitHostPort(text)
	if err != nil {
		host, port = text, ""
	} else if n, err := strconv.ParseUint(port, 10, 16); err != nil || n < 1024 {
		return "", "", fmt.Errorf("--listen %s: use a port from 1024 to 65535, because the daemons do not run as root", text)
	}
	if host == "" {
		return "", port, nil
	}
	ip, err := netip.ParseAddr(host)
	if err != nil || ip.Zone() != "" {
		return "", "", fmt.Errorf("--listen %q is not of the form IP, IP:port or :port, for example 10.0.0.1:8080", text)
	}
	if !ip.IsGlobalUnicast() {
		return "", "", fmt.Errorf("--listen %s is not reachable from other machines: "+
			"specify an address on their network, or omit the flag", text)
	}
	return ip.Unmap().String(), port, nil
}

// chooseListen returns a daemon's listen address. The host and port each come from --listen, the current settings or
// the default, in that order of precedence. defaultHost is called only if needed.
func chooseListen(option string, current settings, defaultHost func() (string, error), port string) (string, error) {
	host, optionPort, err := parseListen(option)
	if err != nil {
		return "", err
	}
	old := current.get(keyListen)
	if old != "" && option == "" {
		return old, nil
	}
	if old != "" {
		host, port = cmp.Or(host, addrlist.Host(old)), addrlist.Port(old)
	} else if host == "" {
		host, err = defaultHost()
	}
	return net.JoinHostPort(host, cmp.Or(optionPort, port)), err
}

// checkReachable rejects a daemon address that other machines cannot use.
func checkReachable(address string) error {
	name := addrlist.Host(address)
	ip, err := netip.ParseAddr(name)
	if name == "" || name == "localhost" || (err == nil && !ip.IsGlobalUnicast()) {
		return host.Reject("other machines cannot reach this one at %s: specify an address on their network with --listen IP",
			address)
	}
	return nil
}

// chooseMonitorHost selects a new monitor's address from networks. routeSource is the source address for the route to the
// other machines if they are known, or else for the default route. It may be zero.
func chooseMonitorHost(networks []netip.Prefix, routeSource netip.Addr) (netip.Addr, error) {
	for _, matches := range []func(netip.Prefix) bool{
		func(n netip.Prefix) bool { return n.Addr() == routeSource },
		func(n netip.Prefix) bool { return n.Addr().Is4() },
		func(netip.Prefix) bool { return true },
	} {
		candidates := slices.DeleteFunc(slices.Clone(networks), func(n netip.Prefix) bool { return !matches(n) })
		if len(candidates) == 1 {
			return candidates[0].Addr(), nil
		}
	}
	if len(networks) == 0 {
		return netip.Addr{}, host.Reject("this machine has no address that other machines can reach: connect it to their network")
	}
	return netip.Addr{}, host.Reject("this machine has several addresses, %s: "+
		"specify the one the nodes can reach with --listen IP", describeNetworks(networks))
}

// availablePort returns a daemon's default port, given the settings of the machine's other daemon.
func availablePort(other settings) string {
	if addrlist.Port(other.get(keyListen)) == defaultPort {
		return secondPort
	}
	return defaultPort
}

// checkInit rejects init if it conflicts with the machine's existing files. o holds the monitor's name and address.
func checkInit(st state, o Options, hasToken, hasBucket bool) error {
	name := cmp.Or(st.monitor.get(keyName), defaultMonitorName)
	hasPeers := st.monitor.get(keyPeers) != "" && !st.monitor.hasUnknownPeer()
	addressChanged := o.Listen != ""
	if hasBucket && st.isMonitor() { // join wrote the peers, and a rebuild discards them.
		listen, err := chooseListen(o.Listen, st.monitor, nil, "")
		addressChanged = !hasToken && (err != nil || listen != st.monitor.listen())
	}
	if o.Advertise != "" && (!hasBucket || !hasToken) {
		advertised := withDefaultPort(o.Advertise, addrlist.Port(st.monitor.listen()))
		addressChanged = addressChanged || advertised != st.monitor.address()
	}
	switch {
	case st.monitor.get(keyPeers) != "" && hasBucket && !hasToken && !st.hasRegistry:
		return host.Reject("this machine is part of a cluster with a bucket, but its monitor has no data: " + lostMachineAdvice)
	case hasPeers && ((!st.hasRegistry && !hasBucket) || addressChanged):
		return host.Reject("%s sets %s: multiple monitors must be configured manually, "+
			"see /usr/share/understudy/docs/installation.md#multiple-monitors",
			settingsFile(kindMonitor), keyPeers)
	case st.hasRegistry && !st.hasOrphanedRegistry() && o.Name != "" && o.Name != name:
		return host.Reject("this machine already runs monitor %s, which cannot be renamed: omit --name", name)
	case !hasToken && !st.hasRegistry && st.isNode():
		return host.Reject("this machine is node %s of a cluster. To replace that cluster's lost monitor, "+
			"run: understudy init --replace. %s", st.node.get(keyName), leaveAdvice)
	case hasToken && st.hasRegistry && st.secret == nil:
		return host.Reject("%s contains monitor data that may not belong to the token's cluster. %s",
			dataDir(kindMonitor), leaveAdvice)
	}
	return st.checkEncrypted()
}

// nodePlan is the node configuration that join will apply.
type nodePlan struct {
	name          string
	listen        string
	advertise     string // empty if the same as listen
	address       string // address that other machines use to reach the node
	monitors      []string
	memory        int64 // in bytes; 0 keeps the current setting
	asyncStandby  bool
	startedByInit bool // the node is started by init, which prints the next steps

	// clusterChanged is set if the node has data from a cluster whose monitor was lost, and the token's monitor is new.
	clusterChanged bool
	// addressChanged is set if the node's data directory is, or may be, registered at a different address. confirmStopped is
	// set if the operator has confirmed that nothing is running at the old address.
	addressChanged, confirmStopped bool
	// isReplacement is set if the node takes over the name of another data directory. inSync lists the maps whose in-sync
	// set includes that directory.
	isReplacement bool
	inSync        []string
}

// joinFacts holds the information that join gathers before making changes.
type joinFacts struct {
	state        state
	options      Options
	token        Token
	status       wire.Cluster // as reported by a monitor
	localMonitor response     // from the local monitor, if it has data
	hostname     string
	networks     []netip.Prefix
	source       netip.Addr // source address for the route to the monitor

	lifetimes map[netip.Addr]host.Lifetime
}

// planNode computes the node's settings, or returns an error if it cannot join.
func (j joinFacts) planNode() (p nodePlan, err error) {
	st := j.state
	p.clusterChanged = st.identity.Cluster != "" && st.identity.Cluster != j.status.Cluster
	if p.clusterChanged && (hasHadPrimary(j.status) || st.secret == nil) {
		return p, host.Reject("this machine has joined another cluster: %s contains data of cluster %.8s, "+
			"but the token's monitor belongs to cluster %.8s. %s",
			dataDir(kindNode), st.identity.Cluster, j.status.Cluster, leaveAdvice)
	}
	if p.name, err = j.chooseName(); err != nil {
		return p, err
	}
	old := nodeByName(j.status, p.name)
	// A removed node that has stopped is about to be deregistered.
	p.isReplacement = old.Name != "" && old.UUID != st.identity.UUID && (!old.Removed || isUp(old))
	wasAsyncStandby, _ := strconv.ParseBool(st.node.get(keyAsyncStandby))
	p.asyncStandby = j.options.Async || wasAsyncStandby || (p.isReplacement && old.Async)
	p.monitors = monitorAddresses(j.status)
	p.memory = j.options.Memory
	if p.isReplacement {
		p.inSync = mapsInSync(j.status, p.name)
	}
	if err := j.checkName(p, old); err != nil {
		return p, err
	}
	if err := cmp.Or(j.checkCluster(p), checkDataFits(old, p.memory)); err != nil {
		return p, err
	}
	return j.withAddress(p)
}

// chooseName returns the node name from --name, the current settings or the host name, in that order of precedence.
func (j joinFacts) chooseName() (string, error) {
	current := j.state.node.get(keyName)
	if j.state.identity.Cluster != "" && current != "" && j.options.Name != "" && j.options.Name != current {
		return "", host.Reject("this machine is already node %s, which cannot be renamed: omit --name", current)
	}
	name := cmp.Or(j.options.Name, current, j.hostname)
	if err := protocol.CheckName("node", name); err != nil {
		return "", host.Reject("the node name defaults to the host name, but %v. Choose another with --name NAME", err)
	}
	return name, nil
}

// checkName rejects a name that is in use, unless the node may replace its owner, old. It does not check how long old
// has been unresponsive; see [remainingReplaceDelay].
func (j joinFacts) checkName(p nodePlan, old wire.NodeStatus) error {
	for _, c := range j.status.Rejected {
		if c.Name == p.name && c.UUID != j.state.identity.UUID && c.Cluster != "" && !hasHadPrimary(j.status) {
			return host.Reject("the name %s is in use by the node at %s: choose another with --name NAME", c.Name, c.Address)
		}
	}
	switch {
	case old.Removed && old.UUID == j.state.identity.UUID:
		return host.Reject(removedAdvice, p.name)
	case !p.isReplacement && j.options.Replace && old.Name == "" && !p.clusterChanged:
		return host.Reject("the cluster has no node named %s to replace: specify the lost node with "+
			"--name NAME, or omit --replace. understudy status on another machine lists the nodes", p.name)
	case !p.isReplacement:
		return nil
	case isUp(old):
		return host.Reject("the name %s is in use by the node at %s, which is running: choose another with --name NAME",
			p.name, old.Address)
	case !j.options.Replace:
		return host.Reject("the name %s is in use by the node at %s, which is down: choose another with --name NAME. "+
			"If that node is permanently lost and this machine replaces it, add --replace", p.name, old.Address)
	case len(p.inSync) > 0 && !j.options.ConfirmStopped:
		return host.Reject("%s at %s may hold the last in-sync replica of %s and may still serve clients. If possible, "+
			"restart it so that no writes are lost. Otherwise make sure that it stays off, and add --confirm-stopped",
			p.name, old.Address, describeMaps(p.inSync))
	}
	return nil
}

// checkCluster verifies that the cluster is ready to accept the node.
func (j joinFacts) checkCluster(p nodePlan) error {
	isNew := !hasHadPrimary(j.status) && !p.clusterChanged
	switch {
	// The first empty node would become the primary of an empty map, which would make a registry rebuild impossible.
	case isNew && len(j.token.Nodes) > 0 && len(nodeAddresses(j.status)) == 0:
		return host.Reject("the monitor is new and does not know the nodes at %s yet: run this command there first. "+
			"If they are all lost, use the token from understudy cluster token on the monitor's machine, "+
			"and see /usr/share/understudy/docs/disaster-recovery.md#total-loss", strings.Join(j.token.Nodes, ", "))
	case isNew && p.asyncStandby:
		return host.Reject("the cluster has no primary for an asynchronous standby to replicate: first join a node without --async")
	}
	return nil
}

// withAddress returns p with the node's addresses filled in.
func (j joinFacts) withAddress(p nodePlan) (_ nodePlan, err error) {
	host := preferStable(j.source, j.networks, j.lifetimes).String()
	optionHost, _, _ := parseListen(j.options.Listen) // chooseListen reports the error.
	port := j.defaultNodePort(p.name, cmp.Or(optionHost, host))

	current := j.state.node
	if isUnassigned(current.listen(), j.networks) {
		current = current.with(setting{keyListen, net.JoinHostPort(host, addrlist.Port(current.listen()))})
	}
	defaultHost := func() (string, error) { return host, nil }
	if p.listen, err = chooseListen(j.options.Listen, current, defaultHost, port); err != nil {
		return p, err
	}
	p.advertise = chooseAdvertise(j.options.Advertise, current, p.listen)
	p.address = cmp.Or(p.advertise, p.listen)
	// An earlier join may have registered the new address while the in-sync sets still contain the old one.
	node := nodeByName(j.status, p.name)
	// With --replace, the confirmation refers to the lost node.
	p.confirmStopped = j.options.ConfirmStopped && (p.isReplacement || !j.options.Replace)
	p.addressChanged = node.Name != "" && !p.isReplacement && (node.Address != p.address || p.confirmStopped)
	return p, checkReachable(p.address)
}

// settings returns the variables to write to node.env.
func (n nodePlan) settings(current settings) []setting {
	all := []setting{{keyName, n.name}, {keyListen, n.listen}, {keyAdvertise, n.advertise}}
	// Avoid a restart if only the order of the monitors differs.
	if !slices.Equal(slices.Sorted(slices.Values(current.list(keyMonitors))), slices.Sorted(slices.Values(n.monitors))) {
		all = append(all, setting{keyMonitors, strings.Join(n.monitors, ",")})
	}
	if n.asyncStandby {
		all = append(all, setting{keyAsyncStandby, "true"})
	}
	if n.memory != 0 {
		all = append(all, memorySetting(n.memory))
	}
	return all
}

// isRunning reports whether the node with data directory UUID u is running as planned.
func (n nodePlan) isRunning(status wire.Cluster, u protocol.UUID) bool {
	node := nodeByName(status, n.name)
	return isUp(node) && node.UUID == u && node.Address == n.address && node.Async == n.asyncStandby
}

// mapsInSync returns the maps whose in-sync set includes the named node. The monitor reassigns such a node's name only
// on an admin request, even if another replica is in sync; see monitor/failover/internal/admission.
func mapsInSync(status wire.Cluster, name string) (maps []string) {
	for _, m := range status.Maps {
		if slices.Contains(m.InSync, name) {
			maps = append(maps, m.Name)
		}
	}
	return maps
}

// remainingReplaceDelay returns how much longer the named node must stay unresponsive before it can be replaced, or an
// error if it is still running. uptime is the reporting monitor's uptime, which is used if that monitor has never
// received a heartbeat from the node.
func remainingReplaceDelay(status wire.Cluster, name string, uptime time.Duration) (time.Duration, error) {
	old := nodeByName(status, name)
	if isUp(old) {
		return 0, host.Reject("%s at %s is running again, so it was not replaced", name, old.Address)
	}
	downtime := uptime
	if old.HeartbeatAgeMS >= 0 {
		downtime = time.Duration(old.HeartbeatAgeMS) * time.Millisecond
	}
	if downtime < replaceDelay {
		return replaceDelay - downtime, nil
	}
	for _, n := range status.Nodes {
		if isUp(n) && n.PeerStatus[name] == wire.PeerUp {
			return 0, host.Reject("the monitor cannot reach %s at %s, but %s can, so it was not replaced: "+
				"repair its network, or stop it", name, old.Address, n.Name)
		}
	}
	return 0, nil
}

// maxListedMaps is the maximum number of maps listed in a message.
const maxListedMaps = 5

func describeMaps(names []string) string {
	if more := len(names) - maxListedMaps; more > 0 {
		return fmt.Sprintf("map %s and %d more", strings.Join(names[:maxListedMaps], ", "), more)
	}
	return "map " + strings.Join(names, ", ")
}

// clockSkewWarning returns a warning if a node's clock is skewed relative to the monitor's, or "" otherwise.
func clockSkewWarning(n wire.NodeStatus) string {
	skew, direction := time.Duration(n.ClockSkewMS)*time.Millisecond, "ahead of"
	if skew < 0 {
		direction = "behind"
	}
	if skew.Abs() < maxClockSkew {
		return ""
	}
	return fmt.Sprintf("the clock of %s is %s %s the monitor's. This affects log and backup timestamps, "+
		"but not writes: fix it with timedatectl set-ntp true", n.Name, skew.Abs().Round(time.Second), direction)
}
