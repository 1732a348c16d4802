package wire

// PathProxyHost returns a [ProxyHost] on GET, from a node.
const PathProxyHost = "/v1/proxy-host"

// HeaderRun identifies a proxy's process in its response to /health, so that its node can count restarts.
const HeaderRun = "Understudy-Run"

// ProxyHost tells the user NAME.NODE on which machine its node runs. It is zero unless the responding node is NODE, and
// has the proxy NAME installed.
type ProxyHost struct {
	Node   string `json:"node,omitempty"`
	BootID string `json:"boot_id,omitempty"`
}

// MaxProxies is the number of proxies that a node watches. It ignores those whose names come later.
const MaxProxies = 100

// ProxyStatus describes a proxy service on a node's machine. No failover decision depends on it.
type ProxyStatus struct {
	Name  string     `json:"name"`
	State ProxyState `json:"state"`
}

// ProxyState is the result of a node's checks of a proxy.
type ProxyState string

// States of a proxy. All but the first two are faults.
const (
	ProxyServing ProxyState = "serving"
	// ProxyUnchecked means that the proxy has neither passed a check nor failed enough of them.
	ProxyUnchecked    ProxyState = "unchecked"
	ProxyUnresponsive ProxyState = "unresponsive"
	// ProxyFailing means that the proxy responds, but cannot log in or read its map.
	ProxyFailing    ProxyState = "failing"
	ProxyRestarting ProxyState = "restarting"
	// ProxyDisabled means that the proxy serves, but would not start at the next boot.
	ProxyDisabled ProxyState = "disabled"
	// ProxyMissing means that the proxy has a user, but is not installed. A monitor's status lists it only if another
	// machine has that proxy, because an operator may have given such a name to any user.
	ProxyMissing ProxyState = "missing"
)

// IsFault reports whether an application cannot rely on a proxy in state s.
func (s ProxyState) IsFault() bool { return s != ProxyServing && s != ProxyUnchecked }
