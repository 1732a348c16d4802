package setup

import (
	"cmp"
	"net"
	"slices"
	"strings"

	"understudy.example/pkg/transport/wire"
)

// These are the variables that the commands read or write.
const (
	keyName         = "UNDERSTUDY_NAME"
	keyListen       = "UNDERSTUDY_LISTEN"
	keyAdvertise    = "UNDERSTUDY_ADVERTISE"
	keySecretFile   = "UNDERSTUDY_SECRET_FILE"
	keyPeers        = "UNDERSTUDY_PEERS"
	keyMovedFrom    = "UNDERSTUDY_MOVED_FROM"
	keyMonitors     = "UNDERSTUDY_MONITORS"
	keyAsyncStandby = "UNDERSTUDY_FOLLOWER"
	keyVIP          = "UNDERSTUDY_VIRTUAL_ADDRESS"

	keyBucketKeyFile = "UNDERSTUDY_BUCKET_KEY_FILE"
)

// newKeys maps variables to their current names. Both names are read, but only the former ones are written, because
// 0.2.0 ignores the others: after a downgrade, a node would start without its virtual IP, or as a synchronous standby.
// Writing both would leave conflicting values as soon as an operator or 0.2.0 changed one.
var newKeys = map[string]string{keyAsyncStandby: "UNDERSTUDY_ASYNC", keyVIP: "UNDERSTUDY_VIP"}

// These are the defaults of the daemons' flags.
const (
	defaultMonitorName   = "m1"
	defaultMonitorListen = "127.0.0.1:8080"
	defaultNodeListen    = "127.0.0.1:8081"
)

// unknownPeer stands in -peers for the second machine of a cluster with a bucket, which init cannot know. It never
// answers. So a monitor that has lost its directory waits until the other one finds it. Without peers it would found a
// second registry, and an empty node beside it would become a second primary.
const unknownPeer = "unknown=second-machine.invalid:8081"

// settings is the content of monitor.env or node.env, in the form of systemd's EnvironmentFile.
type settings struct {
	kind string // kindMonitor or kindNode
	text string // empty if there is no file
}

// setting is one variable. Its value needs no quotes.
type setting struct{ key, value string }

// lines returns the lines with their ends. One that ends in a backslash includes the next, unless it is a comment.
func (s settings) lines() (all []string) {
	continued := false
	for line := range strings.Lines(s.text) {
		if continued {
			all[len(all)-1] += line
		} else {
			all = append(all, line)
		}
		first := strings.TrimSpace(all[len(all)-1])
		continued = strings.HasSuffix(line, "\\\n") && first[0] != '#' && first[0] != ';'
	}
	return all
}

// parseAssignment returns the value that a line gives to key, if it sets that key.
func parseAssignment(line, key string) (value string, ok bool) {
	name, value, ok := strings.Cut(line, "=")
	if !ok || strings.TrimSpace(name) != key {
		return "", false
	}
	value = strings.TrimSpace(strings.ReplaceAll(value, "\\\n", ""))
	if n := len(value); n >= 2 && value[0] == value[n-1] && (value[0] == '"' || value[0] == '\'') {
		value = value[1 : n-1]
	}
	return value, true
}

// get returns the value of a variable under either of its names, or "".
func (s settings) get(key string) string {
	if newKey, ok := newKeys[key]; ok {
		return cmp.Or(s.last(newKey), s.last(key))
	}
	return s.last(key)
}

// last returns the value in the last line that sets key, or "".
func (s settings) last(key string) string {
	for _, line := range slices.Backward(s.lines()) {
		if value, ok := parseAssignment(line, key); ok {
			return value
		}
	}
	return ""
}

// list returns the items of a variable that commas separate.
func (s settings) list(key string) []string {
	return strings.Fields(strings.ReplaceAll(s.get(key), ",", " "))
}

// with returns the settings with one variable set. It replaces the line that counts, or else the package's commented
// line, which follows its explanation. All other lines stay, except that those with the name in [newKeys] are renamed.
func (s settings) with(v setting) settings {
	lines, line := s.lines(), v.key+"="+v.value+"\n"
	keys := []string{v.key, "#" + v.key}
	if newKey, ok := newKeys[v.key]; ok {
		keys = append(keys, "#"+newKey)
		for i := range lines {
			if _, ok := parseAssignment(lines[i], newKey); ok {
				lines[i] = strings.Replace(lines[i], newKey, v.key, 1)
			}
		}
	}
	for _, key := range keys {
		for i := range slices.Backward(lines) {
			if _, ok := parseAssignment(lines[i], key); ok {
				lines[i] = line
				return settings{s.kind, strings.Join(lines, "")}
			}
		}
	}
	if s.text != "" && !strings.HasSuffix(s.text, "\n") {
		line = "\n" + line
	}
	return settings{s.kind, s.text + line}
}

// listen returns the address on which the daemon listens.
func (s settings) listen() string {
	if s.kind == kindMonitor {
		return cmp.Or(s.get(keyListen), defaultMonitorListen)
	}
	return cmp.Or(s.get(keyListen), defaultNodeListen)
}

// address returns the address at which other machines reach the daemon.
func (s settings) address() string {
	own, _ := s.peers()
	return cmp.Or(s.get(keyAdvertise), own, s.listen())
}

// peers returns the addresses in a monitor's -peers: its own, and the others without a bucket or [unknownPeer].
func (s settings) peers() (own string, others []string) {
	for _, peer := range s.list(keyPeers) {
		name, address, _ := strings.Cut(peer, "=")
		if name == cmp.Or(s.get(keyName), defaultMonitorName) {
			own = address
		} else if !wire.IsBucket(address) && peer != unknownPeer {
			others = append(others, address)
		}
	}
	return own, others
}

func (s settings) hasUnknownPeer() bool { return slices.Contains(s.list(keyPeers), unknownPeer) }

// withUnknownPeer returns a monitor's settings whose only other peer is [unknownPeer].
func (s settings) withUnknownPeer() settings {
	return s.with(setting{keyPeers, cmp.Or(s.get(keyName), defaultMonitorName) + "=" + s.address() + "," + unknownPeer})
}

// localAddress returns the address at which programs of this machine reach a daemon that listens on listen.
func localAddress(listen string) string {
	if host := hostOf(listen); host == "" || net.ParseIP(host).IsUnspecified() {
		return net.JoinHostPort("127.0.0.1", portOf(listen))
	}
	return listen
}

func hostOf(address string) string {
	host, _, _ := net.SplitHostPort(address)
	return host
}

func portOf(address string) string {
	_, port, _ := net.SplitHostPort(address)
	return port
}
