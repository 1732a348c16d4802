package setup

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/version"
	"understudy.example/pkg/transport/addrlist"
)

// Daemon kinds, as used in file and unit names.
const (
	kindMonitor = "monitor"
	kindNode    = "node"
)

// Paths and unit names used by the package that deploy/package builds.
const (
	defaultSecretFile = "/etc/understudy/secret"
	backupTimer       = "understudy-backup.timer"

	defaultBucketKeyFile = "/etc/understudy/bucket-key"
	probeKeyFile         = "/run/understudy-setup.key"
	// bucketURLFile stores the bucket URL for use in tokens. No daemon reads it, because the registry stores the URL
	// once the witness is added.
	bucketURLFile = "/etc/understudy/bucket-url"
)

func settingsFile(kind string) string { return "/etc/understudy/" + kind + ".env" }

func dataDir(kind string) string { return "/var/lib/understudy/" + kind }

func unitName(kind string) string { return "understudy-" + kind + ".service" }

// leaveAdvice is appended to errors about a machine that has another cluster's files. The commands never delete an
// existing secret or data, which may be the last copy.
const leaveAdvice = "To remove this machine from that cluster, run understudy leave"

// startAfreshAdvice is for a machine that still has the data of a cluster that was uninstalled.
const startAfreshAdvice = "To start afresh, erase that cluster on every machine: " +
	"see /usr/share/understudy/docs/installation.md#uninstall"

// state describes a machine's role in a cluster, as recorded in its files.
type state struct {
	monitor, node settings
	secretFile    string
	secret        []string // lines of secretFile; nil if it does not exist
	hasRegistry   bool     // a monitor has run here
	bucket        Bucket   // either field may be empty
	identity      identity
	knownMonitors []string // the node's last known monitors
}

// identity is a subset of identity.json in a node's data directory. It is zero if no node has run here.
type identity struct {
	Format       int           `json:"format"`
	Cluster      string        `json:"cluster"` // empty until a monitor has accepted a heartbeat
	UUID         protocol.UUID `json:"uuid"`
	Incarnations uint64        `json:"incarnations"`
}

// readState reads the machine's state from the files under root.
func readState(root string) (state, error) {
	st, err := readSettings(root)
	if err != nil {
		return st, err
	}
	text, err := host.ReadOptional(root, st.secretFile)
	if err != nil {
		return st, err
	}
	if text != "" {
		st.secret = strings.Fields(text)
	}
	st.hasRegistry = host.Exists(root, dataDir(kindMonitor)+"/registry.db")
	if st.bucket, err = readBucketFiles(root, st.monitor.get(keyBucketKeyFile)); err != nil {
		return st, err
	}
	st.identity, err = readIdentity(root)
	return st, cmp.Or(err, st.identity.checkFormat())
}

// checkFormat rejects a data directory on which this version's node would not start.
func (id identity) checkFormat() error {
	if id.Format == 0 || id.Format == version.DataFormat {
		return nil
	}
	return host.Reject("%s has format %d, but this release reads format %d: %s",
		dataDir(kindNode), id.Format, version.DataFormat, protocol.FormatAdvice(int64(id.Format), version.DataFormat))
}

// readBucketFiles returns the machine's bucket. keyFile is the path from the monitor's settings, and may be empty.
func readBucketFiles(root, keyFile string) (Bucket, error) {
	if keyFile == "" {
		return Bucket{}, nil
	}
	url, urlErr := host.ReadOptional(root, bucketURLFile)
	key, keyErr := host.ReadOptional(root, keyFile)
	return Bucket{URL: strings.TrimSpace(url), Key: key}, cmp.Or(urlErr, keyErr)
}

// readSettings reads only the part of the state needed to locate the cluster.
func readSettings(root string) (state, error) {
	monitor, monitorErr := host.ReadEnvFile(root, settingsFile(kindMonitor))
	node, nodeErr := host.ReadEnvFile(root, settingsFile(kindNode))
	st := state{monitor: settings{kindMonitor, monitor}, node: settings{kindNode, node}}
	st.secretFile = cmp.Or(st.configuredSecretFile(), defaultSecretFile)
	var cache struct{ Monitors []string }
	// If this file is unreadable, the monitors in the settings are sufficient.
	if st.isNode() && readNodeFile(root, "monitors.json", &cache) == nil {
		st.knownMonitors = cache.Monitors
	}
	return st, cmp.Or(monitorErr, nodeErr)
}

func readIdentity(root string) (id identity, err error) {
	err = readNodeFile(root, "identity.json", &id)
	return id, err
}

// readNodeFile decodes a small file in the node's data directory, if it exists. These files have stable formats and are
// replaced atomically, so they are safe to read while the node is running.
func readNodeFile(root, name string, v any) error {
	name = dataDir(kindNode) + "/" + name
	text, err := host.ReadOptional(root, name)
	if err != nil || text == "" {
		return err
	}
	if err := json.Unmarshal([]byte(text), v); err != nil {
		return fmt.Errorf("%s is corrupt (%w): move the contents of its directory away", name, err)
	}
	return nil
}

func (s state) isMonitor() bool { return s.monitor.get(keyListen) != "" }

// hasOrphanedRegistry reports whether a monitor's data has outlived its settings, as it does after apt purge.
func (s state) hasOrphanedRegistry() bool { return s.hasRegistry && !s.isMonitor() }

func (s state) isNode() bool { return s.node.get(keyName) != "" }

// configuredSecretFile returns the secret file configured in the settings, or "" if there is none.
func (s state) configuredSecretFile() string {
	return cmp.Or(s.monitor.get(keySecretFile), s.node.get(keySecretFile))
}

// monitors returns the addresses of all monitors known to the machine, using self for the local monitor.
func (s state) monitors(self string) (all []string) {
	if s.isMonitor() {
		_, others := s.monitor.peers()
		all = append([]string{self}, others...)
	}
	if s.isNode() {
		all = slices.Concat(all, s.knownMonitors, s.node.list(keyMonitors))
	}
	if len(all) == 0 && s.isNode() {
		return []string{defaultMonitorListen}
	}
	return addrlist.Distinct(all)
}

// checkEncrypted rejects a machine that belongs to an unencrypted cluster.
func (s state) checkEncrypted() error {
	hasRun := (s.isMonitor() && s.hasRegistry) || (s.isNode() && s.identity.Cluster != "")
	if hasRun && s.configuredSecretFile() == "" {
		return host.Reject("this machine belongs to a cluster without a secret, which has no token: " +
			"see /usr/share/understudy/docs/security.md#enable-encryption-on-a-running-cluster. " + leaveAdvice)
	}
	return nil
}

// chooseSecret returns the secret to use for joining the token's cluster. An existing secret file is never modified. To
// support secret rotation, the file and the token need only have one secret in common.
func (s state) chooseSecret(t Token) ([]string, error) {
	if s.secret == nil {
		return t.Secret, nil
	}
	if !slices.ContainsFunc(s.secret, func(secret string) bool { return slices.Contains(t.Secret, secret) }) {
		return nil, host.Reject("the token is for a different cluster than this machine's: %s contains a different secret. "+
			"Check the token with understudy cluster token. %s", s.secretFile, leaveAdvice)
	}
	return s.secret, nil
}

// Access describes how the CLI connects to a machine's cluster. It is zero if the machine is not set up.
type Access struct {
	Monitors   []string
	Node       string // address of the local node, if any
	SecretFile string // empty if the cluster has no secret
}

// ErrNotRoot is returned when the machine is set up but the current user cannot read its settings.
var ErrNotRoot = errors.New("only root can read the settings of this machine's cluster in /etc/understudy: " +
	"rerun the command with sudo, or pass a user's login file with --login FILE")

// LoadAccess returns the connection settings from the files under root.
func LoadAccess(root string) (Access, error) {
	st, err := readSettings(root)
	switch {
	case errors.Is(err, fs.ErrPermission) && host.Exists(root, defaultSecretFile):
		return Access{}, ErrNotRoot
	case errors.Is(err, fs.ErrPermission):
		return Access{}, nil // The package installs these files even on a machine that is not set up.
	case err != nil:
		return Access{}, err
	}
	access := st.access()
	if access.SecretFile != "" {
		access.SecretFile = filepath.Join(root, access.SecretFile)
	}
	return access, nil
}

func (s state) access() Access {
	access := Access{Monitors: s.monitors(localAddress(s.monitor.listen())), SecretFile: s.configuredSecretFile()}
	if s.isNode() {
		access.Node = localAddress(s.node.listen())
	}
	return access
}
