package wire

import (
	"cmp"
	"fmt"
	"net/netip"
	"regexp"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// PathProxyReport is where a local proxy posts a [ProxyReport] to every monitor and node.
const PathProxyReport = "/v1/proxy-report"

const (
	// ProxyReportInterval is the time between two reports of a proxy.
	ProxyReportInterval = 5 * time.Second
	// MaxProxyReport limits the body of a report, in bytes.
	MaxProxyReport = 4 << 10
	// MaxTopCommands limits [ProxyTraffic.TopCommands].
	MaxTopCommands = 5
	// MaxCommandRate limits [ProxyTraffic.CommandsPerSecond].
	MaxCommandRate = 1e9
)

// ProxyReport describes a local proxy's Redis clients. Any user can forge one, so no alert may depend on it.
type ProxyReport struct {
	RunID   uint64         `json:"run_id"` // tells the proxies of one user apart
	Map     protocol.MapID `json:"map"`
	Traffic ProxyTraffic   `json:"traffic"`
	Access  ProxyAccess    `json:"access,omitzero"`
}

// ProxyAccess describes how redis-cli connects to a proxy on that proxy's machine.
//
// It does not name the password file, because a forged report could then make an administrator's command send any file
// to the forger's port.
type ProxyAccess struct {
	Service     string     `json:"service,omitempty"` // the name for understudy redis cli, if the proxy is installed
	IP          netip.Addr `json:"ip,omitzero"`       // belongs to [ProxyTraffic.Port]
	Socket      string     `json:"socket,omitempty"`  // the path of a Unix socket, if there is no port
	HasPassword bool       `json:"has_password,omitempty"`
}

// plainSocketPath matches the absolute paths that fit a socket address and that no shell needs quoted.
var plainSocketPath = regexp.MustCompile(`^/[\w@%+:,./-]{1,106}$`)

// DropUnsafe clears the fields that must not become part of a command that an administrator runs.
func (a *ProxyAccess) DropUnsafe() {
	if protocol.CheckName("proxy", a.Service) != nil {
		a.Service = ""
	}
	if a.IP.Zone() != "" { // A zone can be any text.
		a.IP = netip.Addr{}
	}
	if !plainSocketPath.MatchString(a.Socket) {
		a.Socket = ""
	}
}

// ProxyTraffic holds a proxy's own figures. It contains no keys or values.
type ProxyTraffic struct {
	Port              uint16  `json:"port,omitempty"` // 0 if the proxy has only Unix sockets
	Clients           uint32  `json:"clients"`
	CommandsPerSecond float64 `json:"commands_per_second"` // since the previous report
	// TopCommands counts the calls of the last minute's most frequent commands, by lower-case name.
	TopCommands map[string]uint64 `json:"top_commands,omitempty"`
	// Errors counts the last hour's error replies by code.
	Errors map[string]uint64 `json:"errors,omitempty"`
}

// Check returns an error if t exceeds a limit.
func (t ProxyTraffic) Check() error {
	if len(t.TopCommands) > MaxTopCommands || t.CommandsPerSecond < 0 || t.CommandsPerSecond > MaxCommandRate {
		return problem.Errorf(problem.BadRequest, "report has %d commands and a rate of %g: the limits are %d and 0 to %g",
			len(t.TopCommands), t.CommandsPerSecond, MaxTopCommands, MaxCommandRate)
	}
	return nil
}

// ProxyActivity describes a proxy that is installed on a node's machine, or that reports from elsewhere.
type ProxyActivity struct {
	Map string `json:"map"`
	// Name, Node and State are set if the proxy is installed. State is [ProxyUnchecked] while the node is down.
	Name  string     `json:"name,omitempty"`
	Node  string     `json:"node,omitempty"`
	State ProxyState `json:"state,omitempty"`
	User  string     `json:"user,omitempty"` // root in a cluster without a secret
	// Host is the IP address from which the latest report came. Host, Access and Traffic are unset if an installed
	// proxy has no recent report.
	Host    string        `json:"host,omitempty"`
	Traffic *ProxyTraffic `json:"traffic,omitempty"`
	Access  ProxyAccess   `json:"access,omitzero"`
	// LastReport is set only in [Cluster.StaleProxies], whose Traffic contains nothing but the port.
	LastReport time.Time `json:"last_report,omitzero"`
}

// Label tells a proxy that no node checks from the others of its host, as in "shop (port 7379)".
func (p ProxyActivity) Label() string {
	if p.Traffic != nil && p.Traffic.Port != 0 {
		return fmt.Sprintf("%s (port %d)", p.Map, p.Traffic.Port)
	}
	return p.Map + " (" + cmp.Or(p.Access.Socket, "Unix socket") + ")"
}

// Machine returns the name of the proxy's node, or else its address.
func (p ProxyActivity) Machine() string { return cmp.Or(p.Node, p.Host) }
