package setup

import (
	"cmp"
	"net"
	"slices"
	"strings"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/wire"
)

// Environment variables that the commands read or write.
const (
	keyName         = "UNDERSTUDY_NAME"
	keyListen       = "UNDERSTUDY_LISTEN"
	keyAdvertise    = "UNDERSTUDY_ADVERTISE"
	keySecretFile   = "UNDERSTUDY_SECRET_FILE"
	keyPeers        = "UNDERSTUDY_PEERS"
	keyMovedFrom    = "UNDERSTUDY_MOVED_FROM"
	keyMonitors     = "UNDERSTUDY_MONITORS"
	keyAsyncStandby = "UNDERSTUDY_ASYNC"
	keyMemory       = "UNDERSTUDY_MEMORY"

	keyBucketKeyFile = "UNDERSTUDY_BUCKET_KEY_FILE"
)

// Default values of the daemons' flags.
const (
	defaultMonitorName   = "m1"
	defaultMonitorListen = "127.0.0.1:8080"
	defaultNodeListen    = "127.0.0.1:8081"
)

// unknownPeer is a placeholder in -peers for the second machine of a cluster with a witness, whose address init cannot
// know. It never responds, so a monitor that has lost its data directory waits for its peer to contact it. Without any
// peers, the monitor would bootstrap a second registry, and an empty node on the same machine would become a second
// primary.
const unknownPeer = "unknown=second-machine.invalid:8081"

// settings holds the contents of monitor.env or node.env, in the format of package envfile.
type settings struct {
	kind string       // kindMonitor or kindNode
	text host.EnvFile // empty if the file does not exist
}

// setting is a variable assignment. The value must not require quoting.
type setting struct{ key, value string }

// get returns the value of the last assignment to key, or "" if there is none.
func (s settings) get(key string) string { return s.text.Get(key) }

// list returns the elements of a comma-separated variable.
func (s settings) list(key string) []string {
	return strings.Fields(strings.ReplaceAll(s.get(key), ",", " "))
}

// with returns a copy of s with v applied.
func (s settings) with(v setting) settings {
	return settings{s.kind, s.text.With(v.key, v.value)}
}

// listen returns the daemon's listen address.
func (s settings) listen() string {
	if s.kind == kindMonitor {
		return cmp.Or(s.get(keyListen), defaultMonitorListen)
	}
	return cmp.Or(s.get(keyListen), defaultNodeListen)
}

// address returns the address that other machines use to reach the daemon.
func (s settings) address() string {
	self, _ := s.peers()
	return cmp.Or(s.get(keyAdvertise), self, s.listen())
}

// peers returns the monitor's own address from -peers, and the other addresses excluding the witness and [unknownPeer].
func (s settings) peers() (self string, others []string) {
	for _, peer := range s.list(keyPeers) {
		name, address, _ := strings.Cut(peer, "=")
		if name == cmp.Or(s.get(keyName), defaultMonitorName) {
			self = address
		} else if !wire.IsWitnessAddress(address) && peer != unknownPeer {
			others = append(others, address)
		}
	}
	return self, others
}

func (s settings) hasUnknownPeer() bool { return slices.Contains(s.list(keyPeers), unknownPeer) }

// withUnknownPeer returns a copy of a monitor's settings with [unknownPeer] as its only other peer.
func (s settings) withUnknownPeer() settings {
	return s.with(setting{keyPeers, cmp.Or(s.get(keyName), defaultMonitorName) + "=" + s.address() + "," + unknownPeer})
}

// localAddress returns the address that local processes use to reach a daemon that listens on listen.
func localAddress(listen string) string {
	if host := addrlist.Host(listen); host == "" || net.ParseIP(host).IsUnspecified() {
		return net.JoinHostPort("127.0.0.1", addrlist.Port(listen))
	}
	return listen
}
