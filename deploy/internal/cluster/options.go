package cluster

import (
	"context"
	_ "embed"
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
	// patience is how long a process may take to end by itself.
	patience = 5 * time.Second
	// answerWithin bounds a question to a process. It outlasts a pause of the whole machine, and is short
	// because a frozen process takes all of it.
	answerWithin = 5 * time.Second
)

// Options says what cluster to run. Dir and Binaries are required.
type Options struct {
	Binaries Binaries
	Nodes    int // 1 to 9, named app1, app2, …
	Monitors int // 1 to 5, named m1, m2, …: a majority of them decides
	// WantCopies is how many replicas are to be in sync; 0 for all nodes.
	WantCopies int
	// Dir holds data directories, logs (NAME.log) and the sample profile; "" for a
	// new temporary directory. It is made only once the options and the ports have
	// been checked, and not removed.
	Dir string
	// Moved tells that Dir may have been used with other ports, and that no other
	// process has its data: copies count where they are now. See WaitReady.
	Moved bool
	// Port is the first monitor's; the others follow it. 0 for free ports.
	Port int
	// Respawn is how long after its end a node is started again, and a monitor where
	// there are several; 0 for never.
	Respawn time.Duration
	Profile string // file of the nodes' profile; "" for a sample
	// Later names processes that do not start with the others, but by [Cluster.Start].
	Later []string
	// Secure encrypts all connections, with a secret in Dir.
	Secure bool
	// MonitorFlags and NodeFlags are added to the command lines.
	MonitorFlags, NodeFlags []string
	// Route, if any, returns the address under which the process from reaches
	// the process to, which listens on address: for a test that stands between
	// them. from is "" for the address that the process to tells the others. It is
	// asked before anything starts, and not for monitors that reach each other.
	Route func(from, to, address string) (string, error)
	// Hosts, if any, are machines of their own for the processes, in place of this
	// one. Route is then not asked.
	Hosts Hosts
	// Tell, if any, gets each line that a monitor logs, as JSON. The log files are
	// written for people all the same. It is called by several goroutines.
	Tell func(monitor string, line []byte)
	Log  zerolog.Logger // says when a process ends and is started again
}

// Hosts are machines that processes, given by name, run on. Its methods may be
// called concurrently.
type Hosts interface {
	// Address returns the host:port for the process to listen on.
	Address(process string) string
	// Start starts the command of the process on its machine.
	Start(process string, cmd *exec.Cmd) error
}

func (o *Options) complete() error {
	if o.WantCopies == 0 {
		o.WantCopies = o.Nodes
	}
	switch {
	case o.Nodes < 1 || o.Nodes > maxNodes:
		return fmt.Errorf("%d nodes are not possible here: 1 to %d", o.Nodes, maxNodes)
	case o.Monitors < 1 || o.Monitors > maxMonitors:
		return fmt.Errorf("%d monitors are not possible here: 1 to %d", o.Monitors, maxMonitors)
	case o.WantCopies < 1 || o.WantCopies > o.Nodes:
		return fmt.Errorf("%d copies on %d nodes are not possible: 1 to %d", o.WantCopies, o.Nodes, o.Nodes)
	case o.Port < 0 || o.Port > 65535-maxMonitors*monitorStep:
		return fmt.Errorf("port %d is out of range: 1 to %d, or 0 for free ones", o.Port, 65535-maxMonitors*monitorStep)
	case o.Respawn < 0:
		return fmt.Errorf("a node cannot be started again %s after its end: give a positive duration, or 0 for never", o.Respawn)
	}
	return nil
}

// prepare makes the directory and the profile.
func (o *Options) prepare() (err error) {
	if o.Profile != "" { // a wrong name is found before anything is made
		if o.Profile, err = filepath.Abs(o.Profile); err != nil {
			return err
		}
		if _, err := os.Stat(o.Profile); err != nil {
			return fmt.Errorf("the profile: %w", err)
		}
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
	return o.makeSecret()
}

// sampleProfile is a person's record with its read-only keys.
//
//go:embed profile.json
var sampleProfile []byte

// Binaries are the programs that a cluster is made of.
type Binaries struct {
	Monitor string
	Appnode string
	Client  string // not started by a cluster; for tests and benchmarks that act as a user
}

// Build compiles the monitor, the node and the client: see [build.Programs].
func Build(ctx context.Context) (Binaries, error) {
	dir, err := build.Programs(ctx, "./monitor", "./appnode", "./client")
	if err != nil {
		return Binaries{}, err
	}
	return BinariesIn(dir), nil
}

// BinariesIn names the programs in a directory that they were built to.
func BinariesIn(dir string) Binaries {
	return Binaries{
		Monitor: filepath.Join(dir, "monitor"), Appnode: filepath.Join(dir, "appnode"), Client: filepath.Join(dir, "client"),
	}
}
