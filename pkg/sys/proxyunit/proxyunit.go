// Package proxyunit defines the identity of a proxy that understudy proxy --install has made a service.
//
// Everything derives from the application's name. The proxy shop on the node app1 logs in as the user shop.app1, and
// runs as the [Instance] shop, which determines its units and files. The installer, the nodes and the status all depend
// on these names, so the names of released versions must never change.
//
// The package may import only protocol and sys/systemd.
package proxyunit

import (
	"crypto/sha256"
	"fmt"
	"hash/crc32"
	"regexp"
	"strings"

	"understudy.example/pkg/protocol"
)

// These must match deploy/package/proxy.service.
const (
	Group      = "understudy-proxy" // may read the login files
	ConfigRoot = "/etc/understudy-proxy/"
	StateRoot  = "/var/lib/understudy-proxy/"
	RelayRoot  = "/run/understudy-proxy/"

	unitPrefix = "understudy-proxy@"
)

// Files of a Compose project's relay.
const (
	// RelaySocketName is the file name of the Unix socket to which the relay connects.
	//
	// That socket takes the place of a Redis on a private network of containers, and has that Redis's password, which may be
	// short or absent. It serves only Redis clients, because a forged HTTP request could otherwise read and write keys.
	RelaySocketName = "relay.sock"

	// RelayPasswordName is the file with that password, in the login file's directory. It is empty if there is none. It must
	// exist, so that losing it never opens the socket.
	RelayPasswordName = "relay-password"

	// EarlierRelayPasswordsName is the file next to it with the passwords that stay valid during a rotation, one per line.
	EarlierRelayPasswordsName = "relay-password.earlier"
)

// User returns the user of the proxy name on a machine. A user that would be too long is named after the instance instead,
// and shortened with a hash if necessary, because the node knows only the instances and must recognize their users.
func User(name, machine string) string {
	for _, user := range []string{name + "." + machine, string(InstanceFor(name)) + "." + machine} {
		if protocol.CheckUserName(user) == nil {
			return user
		}
	}
	return shortenedUser(string(InstanceFor(name)), machine)
}

func shortenedUser(name, machine string) string {
	return fmt.Sprintf("%.22s.%.23s-%.8x", name, machine, sha256.Sum256([]byte(name+"."+machine)))
}

// IsUser reports whether user belongs to the proxy name on a machine. Logins from before 0.14.0 shorten the name itself.
func IsUser(user, name, machine string) bool {
	return user == User(name, machine) || user == shortenedUser(name, machine)
}

// NameOfUser is the inverse of [User], except for shortened names. It reports whether user has that form.
func NameOfUser(user, machine string) (name string, ok bool) {
	return strings.CutSuffix(user, "."+machine)
}

// Instance is the part of a proxy's unit names after the @.
type Instance string

var invalidInAccount = regexp.MustCompile(`[^\w-]`)

// InstanceFor returns the instance for an application or a user. That is name itself, or a substitute if systemd would
// reject the account understudy_NAME.
func InstanceFor(name string) Instance {
	const maxLength = 31 - len("understudy_")

	valid := invalidInAccount.ReplaceAllString(name, "-")
	if valid == name && len(name) <= maxLength {
		return Instance(name)
	}
	return Instance(fmt.Sprintf("%.11s-%08x", valid, crc32.ChecksumIEEE([]byte(name))))
}

// Name returns the name that i was installed with, given the user of its login. Only that user records a name for which
// [InstanceFor] has chosen a substitute.
func (i Instance) Name(user string) string {
	for end, c := range user {
		if c == '.' && InstanceFor(user[:end]) == i {
			return user[:end]
		}
	}
	return string(i)
}

// Service returns the name of the service unit.
func (i Instance) Service() string { return unitPrefix + string(i) + ".service" }

// Socket returns the name of the socket unit.
func (i Instance) Socket() string { return unitPrefix + string(i) + ".socket" }

// ConfigFile returns the path of a file that the installer writes for the proxy, such as login.
func (i Instance) ConfigFile(base string) string { return ConfigRoot + string(i) + "/" + base }

// StateDir returns the directory that the proxy may write. DynamicUser makes it a link to [Instance.PrivateDir].
func (i Instance) StateDir() string { return StateRoot + string(i) }

// PrivateDir returns the target of [Instance.StateDir].
func (i Instance) PrivateDir() string { return "/var/lib/private/understudy-proxy/" + string(i) }

// RelayDir returns the directory that a Compose project's relay mounts.
func (i Instance) RelayDir() string { return RelayRoot + string(i) }

// RelaySocket returns the path of the socket to which that relay connects.
func (i Instance) RelaySocket() string { return i.RelayDir() + "/" + RelaySocketName }
