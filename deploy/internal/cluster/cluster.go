// Package cluster runs monitors and nodes as local child processes. It is used by the deploy/local launcher, the
// end-to-end tests and the benchmarks.
//
// [Start] returns a [Cluster], whose methods kill, suspend and restart processes by name (cluster.go), send them
// requests (requests.go), and wait for a given state (wait.go).
package cluster

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// Cluster is a running cluster. It is safe for concurrent use.
type Cluster struct {
	opts       Options
	processes  []*process // monitors first
	bucket     *bucket    // nil without [Options.Bucket]
	spawner    *spawner
	secretFile atomic.Pointer[string] // path of the secret file; "" if none
	http       *http.Client

	closing   chan struct{}  // closed by Close
	closeOnce func()         // calls close once
	watchers  sync.WaitGroup // tracks the watchExit goroutines
	mu        sync.Mutex     // held by start, so that no process starts after Close is called
	proxies   []*process     // guarded by mu
}

// Start launches all processes of a new cluster except those in [Options.Deferred]. It does not wait for readiness; see
// [Cluster.WaitReady]. If a port is in use, it fails before starting any process or creating any file. The caller must
// call [Cluster.Close].
func Start(ctx context.Context, opts Options) (_ *Cluster, err error) {
	if err := opts.validate(); err != nil {
		return nil, err
	}
	monitors, nodes, err := assignAddresses(ctx, opts)
	if err != nil {
		return nil, err
	}
	b, err := startBucket(ctx, opts)
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			b.close()
		}
	}()
	opts.bucketURL = b.url()
	temporary := opts.Dir == ""
	if err := opts.prepareDir(); err != nil {
		return nil, err
	}
	all, err := newProcesses(opts, monitors, nodes)
	if err != nil {
		return nil, err
	}
	c := &Cluster{
		opts:      opts,
		processes: all,
		bucket:    b,
		spawner:   newSpawner(),
		closing:   make(chan struct{}),
	}
	c.UseSecret(opts.secretFile())
	c.http = &http.Client{Timeout: requestTimeout, Transport: &http.Transport{DialContext: c.Dial}}
	c.closeOnce = sync.OnceFunc(c.close)
	for _, p := range c.processes {
		if slices.Contains(opts.Deferred, p.name) {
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

// Close stops all processes and waits for them to exit, killing any that take longer than 5s. Monitors are stopped
// before nodes to avoid triggering a failover. Close is idempotent.
func (c *Cluster) Close() { c.closeOnce() }

func (c *Cluster) close() {
	c.mu.Lock()
	close(c.closing)
	all := slices.Concat(c.processes, c.proxies)
	c.mu.Unlock()

	for _, role := range []Role{RoleProxy, RoleMonitor, RoleNode} {
		var wg sync.WaitGroup
		for _, p := range all {
			if p.role == role {
				wg.Go(func() { p.stop(stopTimeout) })
			}
		}
		wg.Wait()
	}
	c.watchers.Wait()
	c.bucket.close()
	c.spawner.close()
	c.http.CloseIdleConnections()
}

var errClosed = errors.New("cluster is closed")

// start starts p, and a goroutine that waits for its exit.
func (c *Cluster) start(p *process) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	select {
	case <-c.closing:
		return errClosed
	default:
	}
	exited, err := p.start(c.spawner)
	if err != nil {
		return err
	}
	c.watchers.Go(func() { c.watchExit(p, exited) })
	return nil
}

// shouldRespawn reports whether p is restarted after it exits. A sole monitor is never restarted.
func (c *Cluster) shouldRespawn(p *process) bool {
	return c.opts.RespawnDelay > 0 && (p.role != RoleMonitor || c.opts.Monitors > 1)
}

// watchExit waits for p to exit, logs the exit, and restarts p if it respawns. It logs the same subject and detail
// fields as a monitor, so that the launcher can format both the same way.
func (c *Cluster) watchExit(p *process, exited <-chan struct{}) {
	<-exited
	select {
	case <-c.closing:
		return
	default:
	}
	respawn := c.shouldRespawn(p)
	next := "not restarting"
	if respawn {
		next = "restarting in " + c.opts.RespawnDelay.String()
	}
	c.opts.Log.Warn().Str("subject", p.name).Str("detail", p.lastExit()+"; "+next).Msg("process exited")
	if !respawn {
		return
	}
	select {
	case <-c.closing:
		return
	case <-time.After(c.opts.RespawnDelay):
	}
	if err := c.start(p); err != nil {
		if !errors.Is(err, errClosed) {
			c.opts.Log.Error().Str("subject", p.name).Str("detail", err.Error()).Msg("failed to restart process")
		}
		return
	}
	c.opts.Log.Info().Str("subject", p.name).Int("pid", p.pid()).Msg("process restarted")
}

// ProcessInfo describes a process of the cluster.
type ProcessInfo struct {
	Name string
	Role Role
	URL  string
	PID  int // 0 if not running
}

// Processes returns the monitors, and then the nodes.
func (c *Cluster) Processes() []ProcessInfo {
	var all []ProcessInfo
	for _, p := range c.processes {
		all = append(all, p.info())
	}
	return all
}

// MonitorURL returns the first monitor's URL.
func (c *Cluster) MonitorURL() string { return "http://" + c.processes[0].address }

// MonitorURLs returns the URLs of all monitors.
func (c *Cluster) MonitorURLs() []string {
	var all []string
	for _, p := range c.processes {
		if p.role == RoleMonitor {
			all = append(all, "http://"+p.address)
		}
	}
	return all
}

// Nodes returns the names of all nodes.
func (c *Cluster) Nodes() []string {
	var names []string
	for _, p := range c.processes {
		if p.role == RoleNode {
			names = append(names, p.name)
		}
	}
	return names
}

// URL returns the URL of the named monitor or node, or "" if there is no such process.
func (c *Cluster) URL(name string) string {
	if p, err := c.find(name); err == nil {
		return "http://" + p.address
	}
	return ""
}

// Dir returns the directory containing the data, logs and profile.
func (c *Cluster) Dir() string { return c.opts.Dir }

// DataDir returns the data directory of the named process.
func (c *Cluster) DataDir(name string) string { return filepath.Join(c.opts.Dir, name) }

// LogFile returns the path of the named process's log file.
func (c *Cluster) LogFile(name string) string { return filepath.Join(c.opts.Dir, name+".log") }

// Kill sends SIGKILL to the named process, and waits until it has exited.
func (c *Cluster) Kill(name string) error { return c.signalAndWait(name, syscall.SIGKILL) }

// Terminate sends SIGTERM to the named process, and waits until it has exited.
func (c *Cluster) Terminate(name string) error { return c.signalAndWait(name, syscall.SIGTERM) }

// Suspend suspends the named process with SIGSTOP until [Cluster.Resume] is called.
func (c *Cluster) Suspend(name string) error { return c.signal(name, syscall.SIGSTOP) }

// Resume resumes a suspended process with SIGCONT.
func (c *Cluster) Resume(name string) error { return c.signal(name, syscall.SIGCONT) }

// Start starts the named process, which must have exited or be listed in [Options.Deferred]. It fails if the process is
// running.
func (c *Cluster) Start(name string) error {
	p, err := c.find(name)
	if err != nil {
		return err
	}
	return c.start(p)
}

// AddFlags appends flags to the named process's command line, effective at its next start. If a flag is repeated, the
// last value wins.
func (c *Cluster) AddFlags(name string, flags ...string) error {
	p, err := c.find(name)
	if err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.args = append(slices.Clip(p.args), flags...)
	return nil
}

// Install replaces the named process's binary, effective at its next start. It is used by upgrade tests.
func (c *Cluster) Install(name string, b Binaries) error {
	p, err := c.find(name)
	if err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.path = b.Appnode
	if p.role == RoleMonitor {
		p.path = b.Monitor
	}
	return nil
}

func (c *Cluster) find(name string) (*process, error) {
	c.mu.Lock()
	all := slices.Concat(c.processes, c.proxies)
	c.mu.Unlock()

	if i := slices.IndexFunc(all, func(p *process) bool { return p.name == name }); i >= 0 {
		return all[i], nil
	}
	var names []string
	for _, p := range all {
		names = append(names, p.name)
	}
	return nil, fmt.Errorf("unknown process %q: expected one of %s", name, strings.Join(names, ", "))
}

func (c *Cluster) signal(name string, sig syscall.Signal) error {
	p, err := c.find(name)
	if err != nil {
		return err
	}
	_, err = p.signal(sig)
	return err
}

func (c *Cluster) signalAndWait(name string, sig syscall.Signal) error {
	p, err := c.find(name)
	if err != nil {
		return err
	}
	exited, err := p.signal(sig)
	if err != nil {
		return err
	}
	<-exited
	return nil
}
