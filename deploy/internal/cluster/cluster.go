// Package cluster runs a whole cluster on this machine as child processes:
// for people, for end-to-end tests and for benchmarks.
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

// Info is what people need of a process.
type Info struct {
	Name string
	Role Role
	URL  string
	PID  int // 0: it is not running
}

// Processes lists all processes, the monitors first.
func (c *Cluster) Processes() []Info {
	var all []Info
	for _, p := range c.processes {
		all = append(all, Info{p.name, p.role, "http://" + p.address, p.pid()})
	}
	return all
}

// Monitor returns the first monitor's URL.
func (c *Cluster) Monitor() string { return "http://" + c.processes[0].address }

// Monitors returns the URLs of all monitors.
func (c *Cluster) Monitors() []string {
	var all []string
	for _, p := range c.processes {
		if p.role == RoleMonitor {
			all = append(all, "http://"+p.address)
		}
	}
	return all
}

// Node returns the URL of the named process, or "" where there is none.
func (c *Cluster) Node(name string) string {
	if p, err := c.find(name); err == nil {
		return "http://" + p.address
	}
	return ""
}

// Dir returns the directory with data, logs and profile.
func (c *Cluster) Dir() string { return c.opts.Dir }

// Data returns the data directory of the named process.
func (c *Cluster) Data(name string) string { return filepath.Join(c.opts.Dir, name) }

// Log returns the file that keeps the output of the named process.
func (c *Cluster) Log(name string) string { return filepath.Join(c.opts.Dir, name+".log") }

// Kill ends the named process at once, as kill -9, and waits for its end.
func (c *Cluster) Kill(name string) error { return c.finish(name, syscall.SIGKILL) }

// Terminate asks the named process to end, and waits until it has.
func (c *Cluster) Terminate(name string) error { return c.finish(name, syscall.SIGTERM) }

// Stop freezes the named process until [Cluster.Cont].
func (c *Cluster) Stop(name string) error { return c.signal(name, syscall.SIGSTOP) }

// Cont lets a frozen process go on.
func (c *Cluster) Cont(name string) error { return c.signal(name, syscall.SIGCONT) }

// Start starts the named process again after its end.
func (c *Cluster) Start(name string) error {
	p, err := c.find(name)
	if err != nil {
		return err
	}
	return c.start(p)
}

// Flags adds to the command line of the named process, from its next start on. Later flags
// replace earlier ones.
func (c *Cluster) Flags(name string, flags ...string) error {
	p, err := c.find(name)
	if err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.args = append(slices.Clip(p.args), flags...)
	return nil
}

// Install gives the named process another program, from its next start on.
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
	if i := slices.IndexFunc(c.processes, func(p *process) bool { return p.name == name }); i >= 0 {
		return c.processes[i], nil
	}
	var names []string
	for _, p := range c.processes {
		names = append(names, p.name)
	}
	return nil, fmt.Errorf("there is no process %q: %s", name, strings.Join(names, ", "))
}

func (c *Cluster) signal(name string, sig syscall.Signal) error {
	p, err := c.find(name)
	if err != nil {
		return err
	}
	_, err = p.signal(sig)
	return err
}

func (c *Cluster) finish(name string, sig syscall.Signal) error {
	p, err := c.find(name)
	if err != nil {
		return err
	}
	gone, err := p.signal(sig)
	if err != nil {
		return err
	}
	<-gone
	return nil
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
