package wire

import "slices"

// PathProxyHost returns a [ProxyHost] on GET, from a node.
const PathProxyHost = "/v1/proxy-host"

// Headers of a proxy's response to /health. They do not affect its status code.
const (
	// HeaderRun identifies the proxy's process, so that its node can count restarts.
	HeaderRun = "Understudy-Run"
	// HeaderUse is [ProxyUnused], [ProxyRejecting] or absent.
	HeaderUse = "Understudy-Use"
	// HeaderClients is "true" if a client is connected or has used a key in the last ten minutes, and otherwise absent.
	HeaderClients = "Understudy-Clients"
)

// ProxyHost tells a proxy on which machine the responding node runs.
type ProxyHost struct {
	// Node and BootID are set only for the user NAME.NODE, and only if the node is NODE and has the proxy NAME installed.
	// A proxy on a machine with another BootID takes that machine for a clone.
	Node   string `json:"node,omitempty"`
	BootID string `json:"boot_id,omitempty"`
	// MemberBootID is the same ID, but for every user. It can prove only that a machine is a member.
	MemberBootID string `json:"member_boot_id,omitempty"`
}

// MaxProxies is the number of proxies that a node watches. It ignores those whose names come later.
const MaxProxies = 100

// ProxyStatus describes a proxy service on a node's machine. No failover decision depends on it.
type ProxyStatus struct {
	Name  string     `json:"name"`
	State ProxyState `json:"state"`
	// Relay is empty unless the proxy has a socket for a Compose project's relay.
	Relay RelayAccess `json:"relay,omitempty"`
	// DeletedMap names the map of the proxy's user, if that no longer exists.
	DeletedMap string `json:"deleted_map,omitempty"`
}

// RelayAccess is what protects the socket of a Compose project's relay.
type RelayAccess string

// Values of [RelayAccess].
const (
	RelayPassword   RelayAccess = "password"
	RelayNoPassword RelayAccess = "open"
)

// ProxyState is the result of a node's checks of a proxy.
type ProxyState string

// States of a proxy. All but the first two are faults.
const (
	ProxyServing ProxyState = "serving"
	// ProxyUnchecked means that the proxy has neither passed a check nor failed enough of them, or that the node
	// cannot read its address.
	ProxyUnchecked    ProxyState = "unchecked"
	ProxyUnresponsive ProxyState = "unresponsive"
	// ProxyFailing means that the proxy responds, but cannot log in or read its map.
	ProxyFailing    ProxyState = "failing"
	ProxyRestarting ProxyState = "restarting"
	// ProxyDisabled means that the proxy serves, but would not start at the next boot.
	ProxyDisabled ProxyState = "disabled"
	// ProxyUnused means that a Compose project's relay has run, but its socket has had no connection for two minutes.
	ProxyUnused ProxyState = "unused"
	// ProxyRejecting means that for two minutes, clients have lacked the right password, and none has used a key.
	ProxyRejecting ProxyState = "rejecting"
	// ProxyMissing means that the proxy has a user, but is not installed. A monitor's status lists it only if another
	// machine has that proxy, because an operator may have given such a name to any user.
	ProxyMissing ProxyState = "missing"
)

// IsFault reports whether an application cannot rely on a proxy in state s.
func (s ProxyState) IsFault() bool { return s != ProxyServing && s != ProxyUnchecked }

// DropUnusedProxyNames omits the missing proxies that no machine has installed. The node has only found a user whose name
// resembles a proxy's.
func DropUnusedProxyNames(nodes []NodeStatus) {
	isInstalled := map[string]bool{}
	for _, n := range nodes {
		for _, p := range n.Proxies {
			isInstalled[p.Name] = isInstalled[p.Name] || p.State != ProxyMissing
		}
	}

	isGone := func(p ProxyStatus) bool { return !isInstalled[p.Name] }
	for i, n := range nodes {
		nodes[i].Proxies = slices.DeleteFunc(slices.Clone(n.Proxies), isGone)
	}
}
