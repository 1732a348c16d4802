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
	// stopTimeout is the grace period between SIGTERM and SIGKILL.
	stopTimeout = 5 * time.Second
	// requestTimeout bounds each request to a process. It must outlast a pause of the whole machine, but should be no
	// longer, because every request to a suspended process waits for it.
	requestTimeout = 5 * time.Second
)

// Options configures a cluster. Binaries, Nodes and Monitors are required.
type Options struct {
	Binaries Binaries
	Nodes    int // 1 to 9, named app1, app2, …
	Monitors int // 1 to 5, named m1, m2, …
	// ReplicationFactor is the number of in-sync replicas. Zero means one on every node.
	ReplicationFactor int
	// Dir holds the data directories, the logs (NAME.log) and the sample profile. If empty, a temporary directory is
	// used. It is created only after the options and ports have been validated, and Close does not remove it.
	Dir string
	// ConfirmMoves asserts that Dir may have been used with different ports and that no other process has a clone of its
	// data. Monitors are then started with -moved-from, and [Cluster.WaitReady] confirms the nodes' new addresses.
	ConfirmMoves bool
	// Port is the first monitor's port, from which the others are derived. Zero selects free ports.
	Port int
	// RespawnDelay is the delay before restarting a node that has exited. Zero disables restarts. It also applies to
	// monitors if there is more than one.
	RespawnDelay time.Duration
	Profile      string // path of the nodes' profile; "" for a sample
	// Deferred lists processes that [Start] skips. The caller starts them with [Cluster.Start].
	Deferred []string
	// Secure encrypts all connections using a secret stored in Dir.
	Secure bool
	// Bucket adds a witness backed by an in-process object store. It requires two monitors and is incompatible with
	// Secure and Hosts.
	Bucket bool
	// MonitorFlags and NodeFlags are appended to the respective command lines.
	MonitorFlags, NodeFlags []string
	// Route, if set, lets a test insert a proxy between processes. Given that process to listens on address, it returns
	// the address that process from should dial, or the address to advertise if from is "". Route is called before any
	// process starts, and is not called for connections between monitors.
	Route func(from, to, address string) (string, error)
	// Hosts, if set, runs each process on its own host, such as a network namespace. Route and Port are then ignored.
	Hosts Hosts
	// OnMonitorLine, if set, is called with each monitor log line in JSON format. Log files still use the console
	// format. It is called concurrently and must not retain line.
	OnMonitorLine func(monitor string, line []byte)
	Log           zerolog.Logger // logs process exits and restarts

	bucketURL string // set by Start if Bucket is true
}

// Hosts provides one host per process. Implementations must be safe for concurrent use.
type Hosts interface {
	// Address returns the host:port for the process to listen on.
	Address(process string) string
	// Start starts cmd on the process's host.
	Start(process string, cmd *exec.Cmd) error
}

// validate defaults ReplicationFactor and checks that all options are in range.
func (o *Options) validate() error {
	if o.ReplicationFactor == 0 {
		o.ReplicationFactor = o.Nodes
	}
	switch {
	case o.Nodes < 1 || o.Nodes > maxNodes:
		return fmt.Errorf("%d nodes is out of range: 1 to %d", o.Nodes, maxNodes)
	case o.Monitors < 1 || o.Monitors > maxMonitors:
		return fmt.Errorf("%d monitors is out of range: 1 to %d", o.Monitors, maxMonitors)
	case o.ReplicationFactor < 1 || o.ReplicationFactor > o.Nodes:
		return fmt.Errorf("replication factor %d is out of range for %d nodes: 1 to %d", o.ReplicationFactor, o.Nodes, o.Nodes)
	case o.Port < 0 || o.Port > 65535-maxMonitors*monitorPortStep:
		return fmt.Errorf("port %d is out of range: 1 to %d, or 0 for free ports", o.Port, 65535-maxMonitors*monitorPortStep)
	case o.RespawnDelay < 0:
		return fmt.Errorf("negative respawn delay %s: use a positive duration, or 0 to disable restarts", o.RespawnDelay)
	case o.Bucket && (o.Monitors != 2 || o.Secure || o.Hosts != nil):
		return errors.New("a bucket requires two monitors on the local host and no secret")
	}
	return nil
}

// prepareDir creates Dir and, as needed, the sample profile, the secret and the bucket files. It makes Dir and Profile
// absolute, because Dir is the processes' working directory.
func (o *Options) prepareDir() (err error) {
	if o.Profile != "" { // checked first, so that a bad path leaves no directory behind
		if o.Profile, err = filepath.Abs(o.Profile); err != nil {
			return err
		}
		if _, err := os.Stat(o.Profile); err != nil {
			return fmt.Errorf("invalid profile: %w", err)
		}
	}
	if err := o.checkStoredBucket(); err != nil {
		return err
	}
	if o.Dir == "" {
		o.Dir, err = os.MkdirTemp("", "understudy-")
	} else if o.Dir, err = filepath.Abs(o.Dir); err == nil {
		err = os.MkdirAll(o.Dir, 0o755)
	}
	if err != nil {
		return fmt.Errorf("create cluster directory: %w", err)
	}
	if o.Profile == "" {
		o.Profile = filepath.Join(o.Dir, "profile.json")
		if err := os.WriteFile(o.Profile, sampleProfile, 0o644); err != nil {
			return fmt.Errorf("write the sample profile: %w", err)
		}
	}
	return errors.Join(o.ensureSecret(), o.writeBucketFiles())
}

// sampleProfile is the default profile: a person record with some read-only keys.
//
//go:embed profile.json
var sampleProfile []byte

// Binaries holds the paths of a cluster's executables.
type Binaries struct {
	Monitor string
	Appnode string
	Client  string // runs the local proxy
}

// Build compiles the monitor, the node and the client with [build.Programs].
func Build(ctx context.Context) (Binaries, error) {
	dir, err := build.Programs(ctx, "./monitor", "./appnode", "./client")
	if err != nil {
		return Binaries{}, err
	}
	return BinariesIn(dir), nil
}

// BinariesIn returns the paths of the binaries in dir.
func BinariesIn(dir string) Binaries {
	return Binaries{
		Monitor: filepath.Join(dir, "monitor"),
		Appnode: filepath.Join(dir, "appnode"),
		Client:  filepath.Join(dir, "client"),
	}
}
