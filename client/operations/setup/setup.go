// Package setup configures a machine as a cluster's monitor ([Init]) or node ([Join]). Both commands write the same
// files that an operator would write by hand, and start the packaged systemd units. [CurrentToken] and [LoadAccess] read
// those files back. Package proxysetup installs an application's proxy, and needs only [Membership] from this one.
//
// The commands run all preflight checks before they modify anything, then write the files, start the daemons and wait.
// Every step is idempotent, so a command can be rerun, even after being killed. If a step fails, the earlier steps are
// rolled back unless the cluster already depends on them.
//
// Start with init.go and join.go, whose decisions are pure functions in plan.go and progress.go. state.go reads the
// machine's files, and daemon_changes.go writes them. cluster.go queries the cluster, and rebuild.go replaces a lost
// registry. For two machines with a witness, plan_witness.go makes the decisions and join_monitor.go adds the second
// monitor.
//
// init.go contains the steps common to every init. init_witness.go sets up the first of two machines, init_replace.go
// replaces a lost monitor, and init_address.go chooses or moves the monitor's address.
//
// leave.go archives the machine's files after leave_cluster.go has removed its daemons from the cluster. clone.go
// recognizes a copy of another machine, and clone_proxies.go stops or restarts the proxies that were copied with it.
//
// The commands run as root, and change the machine through package host.
//
// The package may import pkg and the CLI's other packages, except cli and proxysetup.
package setup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"syscall"
	"time"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/secure"
)

// DefaultTimeout is the default --timeout for init and join. Most of it is allowance for a node to transfer large maps.
const DefaultTimeout = 10 * time.Minute

// Options configures [Init], [Join] and [Leave]. All fields are optional.
type Options struct {
	Name      string // monitor or node name
	Listen    string // IP, IP:port or :port
	Advertise string // host or host:port that other machines use, if different from Listen
	Memory    int64  // the node's --memory in bytes; 0 keeps the current setting

	// Init only. With a bucket, Init also starts a node, and Name and Listen refer to that node.
	BucketURL     string
	BucketKeyFile string

	// Join only.
	Async          bool
	Replace        bool // the node takes over a lost node's name
	ConfirmStopped bool // the operator confirms that the lost node, or the node at the old address, is off

	// Force lets Leave remove a node even if that leaves a map without a standby.
	Force bool
	// KeepProxies keeps Leave from stopping any proxy of a clone, whether or not it has clients.
	KeepProxies bool
	// MayStopProxy decides whether Leave stops a clone's proxy that has clients. An error cancels the command before it has
	// changed anything. If the field is nil, such a proxy cancels it too.
	MayStopProxy func(name string) (bool, error)
}

// session holds the state of one command invocation.
type session struct {
	host.Printer
	machine host.Machine
	state   state // before any changes
	changes changes

	// Set by useSecret.
	secret      []string
	authorities []*secure.Authority
	dial        secure.Dial
	http        *http.Client
}

// newSession verifies that a daemon of the given kind can be set up, and reads the machine's state. The caller must
// call close.
func newSession(m host.Machine, kind string, out io.Writer) (*session, error) {
	if host.Exists(m.Root(), leavingFile) {
		return nil, host.Reject("this machine has not finished leaving its cluster: rerun understudy leave")
	}
	return lockMachine(m, kind, out)
}

// lockMachine is like [newSession], but also accepts a machine that has not finished leaving its cluster.
func lockMachine(m host.Machine, kind string, out io.Writer) (*session, error) {
	s := &session{machine: m, Out: out, changes: changes{host.Changes{Machine: m, Out: out}}}
	err := s.changes.Lock(unitName(kind))
	if err != nil {
		return nil, err
	}
	if s.state, err = readState(m.Root()); err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

// close releases the connections, the files and the lock.
func (s *session) close() {
	if s.http != nil {
		s.http.CloseIdleConnections()
	}
	s.changes.Close()
}

// listen binds address to verify that a daemon will be able to. The caller must close the listener.
func (s *session) listen(ctx context.Context, address string) (net.Listener, error) {
	ln, err := s.machine.Listen(ctx, address)
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		return nil, host.Reject("%s is in use by another process: stop it, or choose another port with --listen :PORT", address)
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		networks, _ := s.machine.Networks() // Used only in the error message.
		return nil, host.Reject("%s is not an address of this machine: specify one of [%s] with --listen. "+
			"If other machines reach it at %[1]s through NAT, specify it with --advertise",
			addrlist.Host(address), describeNetworks(networks))
	case err != nil:
		return nil, fmt.Errorf("listen on %s: %w", address, err)
	}
	return ln, nil
}

// ownsPort reports whether the daemon with the current settings is already running at listen.
func (s *session) ownsPort(ctx context.Context, current settings, listen string) bool {
	if current.get(keyListen) != listen {
		return false
	}
	return s.changes.IsActive(ctx, unitName(current.kind)) || s.query(ctx, localAddress(listen)).err == nil
}

// writeSettings writes the secret if it is missing, and applies values to a daemon's settings. It reports whether the
// settings changed.
func (s *session) writeSettings(current settings, values ...setting) (changed bool, err error) {
	if s.state.secret == nil {
		if err := s.changes.WriteFile(s.state.secretFile, strings.Join(s.secret, "\n")+"\n", 0o600); err != nil {
			return false, err
		}
		s.Printf("wrote the cluster's secret to %s", s.state.secretFile)
	}
	if current.get(keySecretFile) == "" {
		values = append(values, setting{keySecretFile, s.state.secretFile})
	}
	return s.changes.set(current, values...)
}

// printStartCommand prints the command that starts a daemon on a machine without systemd.
func (s *session) printStartCommand(kind string) {
	s.Printf("systemd is not running on this machine. Start or restart the %s with this command, now and at every boot:", kind)
	s.Printf("  (set -a; . %s; exec understudy-%s --data %s)", settingsFile(kind), kind, dataDir(kind))
}

func describeNetworks(networks []netip.Prefix) string {
	var all []string
	for _, n := range networks {
		all = append(all, n.Addr().String())
	}
	return strings.Join(all, ", ")
}
