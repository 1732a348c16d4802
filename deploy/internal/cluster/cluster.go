// Package cluster runs a whole cluster on this machine as child processes:
// for people, for end-to-end tests and for benchmarks.
package cluster

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"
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

// Hosts are machines that processes, given by name, run on. Its methods may be
// called concurrently.
type Hosts interface {
	// Address returns the host:port for the process to listen on.
	Address(process string) string
	// Start starts the command of the process on its machine.
	Start(process string, cmd *exec.Cmd) error
}

// Cluster is a running cluster. Its methods may be called concurrently.
type Cluster struct {
	opts      Options
	processes []*process // monitors first
	spawner   *spawner
	secret    atomic.Pointer[string] // the file with the secret; "" for none
	http      *http.Client

	closing chan struct{} // closed by Close
	closed  func()
	watch   sync.WaitGroup // the watchers of running processes
	mu      sync.Mutex     // guards starting against closing
}

// Start starts all processes of a new cluster. It does not wait until they are
// ready: see [Cluster.WaitReady]. A taken port is found before anything starts.
func Start(ctx context.Context, opts Options) (*Cluster, error) {
	if err := opts.complete(); err != nil {
		return nil, err
	}
	monitors, nodes, err := plan(ctx, opts)
	if err != nil {
		return nil, err
	}
	temporary := opts.Dir == ""
	if err := opts.prepare(); err != nil {
		return nil, err
	}
	all, err := processes(opts, monitors, nodes)
	if err != nil {
		return nil, err
	}
	c := &Cluster{
		opts:      opts,
		processes: all,
		spawner:   newSpawner(),
		closing:   make(chan struct{}),
	}
	c.UseSecret(opts.secretFile())
	c.http = &http.Client{Timeout: answerWithin, Transport: &http.Transport{DialContext: c.Dial}}
	c.closed = sync.OnceFunc(c.close)
	for _, p := range c.processes {
		if slices.Contains(opts.Later, p.name) {
			continue
		}
		if err := c.start(p); err != nil {
			c.Close()
			if temporary {
				_ = os.RemoveAll(opts.Dir)
			}
			return nil, err
		}
	}
	return c, nil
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

// Close ends all processes, the monitors first so that nothing fails over, and
// waits for them: each is killed when it takes more than 5 s.
func (c *Cluster) Close() { c.closed() }

func (c *Cluster) close() {
	c.mu.Lock()
	close(c.closing)
	c.mu.Unlock()
	for _, role := range []Role{RoleMonitor, RoleNode} {
		var stopping sync.WaitGroup
		for _, p := range c.processes {
			if p.role == role {
				stopping.Go(func() { p.stop(patience) })
			}
		}
		stopping.Wait()
	}
	c.watch.Wait()
	c.spawner.close()
	c.http.CloseIdleConnections()
}

var errClosed = errors.New("the cluster has been closed")

// start starts p and watches it.
func (c *Cluster) start(p *process) error {
	c.mu.Lock() // so that nothing starts once Close has begun
	defer c.mu.Unlock()
	select {
	case <-c.closing:
		return errClosed
	default:
	}
	gone, err := p.start(c.spawner)
	if err != nil {
		return err
	}
	c.watch.Go(func() { c.watchEnd(p, gone) })
	return nil
}

// comesBack tells whether a process is started again after its end.
func (c *Cluster) comesBack(p *process) bool {
	return c.opts.Respawn > 0 && (p.role == RoleNode || c.opts.Monitors > 1)
}

// watchEnd logs that a process has ended, and starts it again where that is wanted.
// Its lines have the fields of a monitor's: subject and detail.
func (c *Cluster) watchEnd(p *process, gone <-chan struct{}) {
	<-gone
	select {
	case <-c.closing:
		return
	default:
	}
	again := c.comesBack(p)
	next := "it is not started again"
	if again {
		next = "it is started again after " + c.opts.Respawn.String()
	}
	c.opts.Log.Warn().Str("subject", p.name).Str("detail", p.ended()+"; "+next).Msg("process ended")
	if !again {
		return
	}
	select {
	case <-c.closing:
		return
	case <-time.After(c.opts.Respawn):
	}
	if err := c.start(p); err != nil {
		if !errors.Is(err, errClosed) {
			c.opts.Log.Error().Str("subject", p.name).Str("detail", err.Error()).Msg("process not started again")
		}
		return
	}
	c.opts.Log.Info().Str("subject", p.name).Int("pid", p.pid()).Msg("process started again")
}
