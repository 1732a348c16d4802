package cluster

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/deploy/internal/build"
)

const (
	maxNodes    = 9
	maxMonitors = 5
	// stopTimeout is how long a process may take to exit after SIGTERM, before it is killed.
	stopTimeout = 5 * time.Second
	// requestTimeout bounds a request to a process. It must outlast a pause of the whole machine. It should be no
	// longer, because each request to a frozen process waits this long.
	requestTimeout = 5 * time.Second
)

// Options describe the cluster to run. Binaries, Nodes and Monitors are required.
type Options struct {
	Binaries Binaries
	Nodes    int // 1 to 9, named app1, app2, …
	Monitors int // 1 to 5, named m1, m2, …
	// ReplicationFactor is how many replicas are to be in sync; 0 for all nodes.
	ReplicationFactor int
	// Dir holds the data directories, the logs (NAME.log) and the sample profile; "" for a new temporary directory.
	// It is created only after the options and the ports have been checked. Close does not remove it.
	Dir string
	// Moved declares that Dir may have been used with other ports, and that no other process has a copy of its
	// data. The monitors then get -moved-from, and [Cluster.WaitReady] has them accept the nodes at their new addresses.
	Moved bool
	// Port is the port of the first monitor, from which the other ports are derived; 0 for any free ports.
	Port int
	// Respawn is the delay before a node that has exited is started again; 0 for never. It also applies to monitors
	// if there are several.
	Respawn time.Duration
	Profile string // file of the nodes' profile; "" for a sample
	// Later names processes that [Start] leaves out. The caller starts them with [Cluster.Start].
	Later []string
	// Secure encrypts all connections, with a secret in Dir.
	Secure bool
	// Bucket gives the third vote to a bucket, in a store that runs in this process. It needs two monitors, and
	// excludes Secure and Hosts.
	Bucket bool
	// MonitorFlags and NodeFlags are added to the command lines.
	MonitorFlags, NodeFlags []string
	// Route, if set, lets a test put a proxy between processes. The process named to listens on address, and Route
	// returns the address at which the process named from reaches it. If from is "", the result is the address that
	// the process advertises. Route is called before any process starts. It is not called for the connections
	// between monitors.
	Route func(from, to, address string) (string, error)
	// Hosts, if set, runs each process on a machine of its own, such as a network namespace. Route and Port are
	// then ignored.
	Hosts Hosts
	// OnMonitorLine, if set, receives each line that a monitor logs, as JSON. The log files still get the console
	// format. Several goroutines call it, and it must not keep line.
	OnMonitorLine func(monitor string, line []byte)
	Log           zerolog.Logger // receives the exits and restarts of processes

	bucketURL string // is set by Start; "" without Bucket
}

// Hosts is a set of machines, one for each process. Its methods may be called concurrently.
type Hosts interface {
	// Address returns the host:port for the process to listen on.
	Address(process string) string
	// Start starts the command of the process on its machine.
	Start(process string, cmd *exec.Cmd) error
}

// validate fills in the default of ReplicationFactor, and checks the ranges.
func (o *Options) validate() error {
	if o.ReplicationFactor == 0 {
		o.ReplicationFactor = o.Nodes
	}
	switch {
	case o.Nodes < 1 || o.Nodes > maxNodes:
		return fmt.Errorf("%d nodes are not possible here: 1 to %d", o.Nodes, maxNodes)
	case o.Monitors < 1 || o.Monitors > maxMonitors:
		return fmt.Errorf("%d monitors are not possible here: 1 to %d", o.Monitors, maxMonitors)
	case o.ReplicationFactor < 1 || o.ReplicationFactor > o.Nodes:
		return fmt.Errorf("%d copies on %d nodes are not possible: 1 to %d", o.ReplicationFactor, o.Nodes, o.Nodes)
	case o.Port < 0 || o.Port > 65535-maxMonitors*monitorPortStep:
		return fmt.Errorf("port %d is out of range: 1 to %d, or 0 for free ones", o.Port, 65535-maxMonitors*monitorPortStep)
	case o.Respawn < 0:
		return fmt.Errorf("a node cannot be started again %s after its end: give a positive duration, or 0 for never", o.Respawn)
	case o.Bucket && (o.Monitors != 2 || o.Secure || o.Hosts != nil):
		return errors.New("a bucket is possible here only beside two monitors on this machine, without a secret")
	}
	return nil
}

// prepareDir creates the directory, with the sample profile, the secret and the bucket's files if they are needed.
// It makes Dir and Profile absolute, because the processes run in Dir.
func (o *Options) prepareDir() (err error) {
	if o.Profile != "" { // checked first, so that a wrong name leaves no directory behind
		if o.Profile, err = filepath.Abs(o.Profile); err != nil {
			return err
		}
		if _, err := os.Stat(o.Profile); err != nil {
			return fmt.Errorf("the profile: %w", err)
		}
	}
	if err := o.checkKeptBucket(); err != nil {
		return err
	}
	if o.Dir == "" {
		o.Dir, err = os.MkdirTemp("", "understudy-")
	} else if o.Dir, err = filepath.Abs(o.Dir); err == nil {
		err = os.MkdirAll(o.Dir, 0o755)
	}
	if err != nil {
		return fmt.Errorf("make the cluster's directory: %w", err)
	}
	if o.Profile == "" {
		o.Profile = filepath.Join(o.Dir, "profile.json")
		if err := os.WriteFile(o.Profile, sampleProfile, 0o644); err != nil {
			return fmt.Errorf("write the sample profile: %w", err)
		}
	}
	return errors.Join(o.makeSecret(), o.writeBucketFiles())
}

// sampleProfile is the default profile: the keys that describe a person, some of them read-only.
//
//go:embed profile.json
var sampleProfile []byte

// Binaries are the programs that a cluster is made of.
type Binaries struct {
	Monitor string
	Appnode string
	Client  string // not started by a cluster; for tests and benchmarks that act as a user
}

// Build compiles the monitor, the node and the client with [build.Programs].
func Build(ctx context.Context) (Binaries, error) {
	dir, err := build.Programs(ctx, "./monitor", "./appnode", "./client")
	if err != nil {
		return Binaries{}, err
	}
	return BinariesIn(dir), nil
}

// BinariesIn returns the paths of the programs that were built into dir.
func BinariesIn(dir string) Binaries {
	return Binaries{
		Monitor: filepath.Join(dir, "monitor"),
		Appnode: filepath.Join(dir, "appnode"),
		Client:  filepath.Join(dir, "client"),
	}
}
