package setup

import (
	"cmp"
	"context"
	"slices"

	"understudy.example/pkg/transport/wire"
)

// isClone reports whether this machine's node, or else its monitor, is running on another machine. A machine that was
// replaced, or whose address has changed, is no clone, and its applications may still need their proxies.
func (s *session) isClone(ctx context.Context, status wire.Cluster) bool {
	if s.changes.IsActive(ctx, unitName(kindNode)) {
		return false // It may be the process that sends the heartbeats, although it has lost its address.
	}
	if s.state.isNode() {
		node := nodeByName(status, s.state.node.get(keyName))
		return isUp(node) && node.UUID == s.state.identity.UUID && s.isRegisteredElsewhere(s.state.node, node.Address)
	}

	// A monitor has no UUID, and its replacement reuses its name, so only the address identifies the original.
	return slices.ContainsFunc(status.MonitorProcesses(), func(m wire.MonitorStatus) bool {
		return m.Reachable && m.Address == s.state.monitor.address() && s.isRegisteredElsewhere(s.state.monitor, m.Address)
	})
}

// isLocalMonitor reports whether m runs on this machine. Comparing names is not enough, because a replacement reuses the
// name.
func (s *session) isLocalMonitor(ctx context.Context, m wire.MonitorStatus) bool {
	local := s.state.monitor
	if !s.state.isMonitor() || m.Name != cmp.Or(local.get(keyName), defaultMonitorName) {
		return false
	}
	if s.isRegisteredElsewhere(local, m.Address) {
		s.Printf("monitor %s stays in the cluster, because %s belongs to another machine", m.Name, m.Address)
		return false
	}
	return m.Address == local.address() || s.query(ctx, localAddress(local.listen())).hasLeader()
}

// isRegisteredElsewhere reports whether the daemon with these settings is registered on another machine. Only the address
// distinguishes a clone from its original.
func (s *session) isRegisteredElsewhere(local settings, registered string) bool {
	networks, err := s.machine.Networks()
	return err == nil &&
		(isUnassigned(local.listen(), networks) || (registered != local.address() && isUnassigned(registered, networks)))
}
