package setup

import (
	"cmp"
	"context"

	"understudy.example/client/internal/admin"
	"understudy.example/client/operations/host"
	"understudy.example/pkg/transport/wire"
)

// Membership is a machine's place in its cluster, as far as the installer of proxies needs it. The machine may belong to
// no cluster.
type Membership struct{ s *session }

// ReadMembership reads a machine's files, which the caller should have locked. The caller must close the result.
func ReadMembership(machine host.Machine) (Membership, error) {
	st, err := readState(machine.Root())
	return Membership{&session{machine: machine, state: st}}, err
}

// Close releases the connections.
func (m Membership) Close() { m.s.close() }

// Name identifies the machine by its node, or else its monitor. Unlike a hostname, such a name is unique in the cluster,
// and passes to a replacement machine.
func (m Membership) Name() string {
	if m.s.state.isNode() {
		return m.s.state.node.get(keyName)
	}
	return cmp.Or(m.s.state.monitor.get(keyName), defaultMonitorName) + ".monitor"
}

// Connect authenticates with the cluster's secret. It returns the cluster's status, and its authorities' certificates in
// PEM format.
func (m Membership) Connect(ctx context.Context) (status wire.Cluster, authority []byte, err error) {
	monitors := m.s.state.access().Monitors
	if len(monitors) == 0 || m.s.state.secret == nil {
		return wire.Cluster{}, nil, host.Reject("this machine is not part of an encrypted cluster: run understudy join first, " +
			"or see /usr/share/understudy/docs/proxy.md#hosts-outside-the-cluster")
	}
	if err := m.s.useSecret(m.s.state.secret); err != nil {
		return wire.Cluster{}, nil, err
	}
	status, err = m.s.status(ctx, monitors)
	if err != nil {
		return wire.Cluster{}, nil, err
	}

	for _, a := range m.s.authorities {
		authority = append(authority, a.PEM()...)
	}
	return status, authority, nil
}

// Client returns an admin client for the monitors, once [Membership.Connect] has succeeded. The caller must close it.
func (m Membership) Client() *admin.Client { return m.s.client(m.s.state.access().Monitors...) }

// NodeAddress returns the registered address of the machine's node. isReachable is false if that is down or unknown.
func (m Membership) NodeAddress(status wire.Cluster) (address string, isReachable bool) {
	node := nodeByName(status, m.s.state.node.get(keyName))
	return node.Address, isUp(node)
}

// CheckOwnsName returns an error if the name of the machine's node belongs to another machine, whose proxy would lose its
// access if this one replaced its user.
func (m Membership) CheckOwnsName(status wire.Cluster) error {
	// A clone has its original's UUID, so the address must match too.
	nodeName := m.s.state.node.get(keyName)
	switch node := nodeByName(status, nodeName); {
	case nodeName == "":
	case node.UUID != m.s.state.identity.UUID:
		return host.Reject("this machine is no longer the cluster's node %s, whose proxy would lose its access. %s",
			nodeName, leaveAdvice)
	case m.s.isRegisteredElsewhere(m.s.state.node, node.Address):
		return host.Reject("node %s is registered at %s, whose proxy would lose its access. On a clone, run understudy leave. "+
			"If this machine has moved, run understudy join first", node.Name, node.Address)
	}
	return nil
}
