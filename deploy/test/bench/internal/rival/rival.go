// Package rival runs Redis and etcd locally, so that they can be subjected to the same faults and load for comparison.
// It uses their binaries if they are installed; nothing else in the project depends on them.
package rival

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/pkg/transport/wire"
)

// ErrNotFound indicates that a binary is not installed.
var ErrNotFound = errors.New("is not installed")

const (
	// stopTimeout is how long a process may take to exit before it is killed.
	stopTimeout  = 5 * time.Second
	pollInterval = 20 * time.Millisecond
	// requestTimeout bounds each client attempt. A longer timeout would not help: etcd drops requests that a follower
	// forwarded to a failed leader, and reports that only after 5s.
	requestTimeout = time.Second
)

// Rival is a running store. It is safe for concurrent use.
type Rival interface {
	// Open returns a new client for use by one goroutine.
	Open() call.Caller
	Primary(ctx context.Context) (name, address string, err error)
	WaitReady(ctx context.Context) error
	Items(ctx context.Context, prefix string) ([]wire.Item, error)
	// Remove deletes the keys, and may also delete keys that sort between them.
	Remove(ctx context.Context, keys []string) error
	Kill(name string) error
	Terminate(name string) error
	Start(name string) error
	Suspend(name string) error
	Resume(name string) error
	// Close kills all processes.
	Close()
}

var starts = map[string]func(ctx context.Context, dir string) (Rival, error){
	"redis":     startRedis,
	"etcd":      func(ctx context.Context, dir string) (Rival, error) { return startEtcd(ctx, dir) },
	"etcd-fast": func(ctx context.Context, dir string) (Rival, error) { return startEtcd(ctx, dir, fastEtcdFlags...) },
}

// Names returns the names of the supported stores.
func Names() []string { return []string{"redis", "etcd", "etcd-fast"} }

// Start starts the named store in dir. The name must be one of [Names].
func Start(ctx context.Context, name, dir string) (Rival, error) { return starts[name](ctx, dir) }

// findBinary looks up an installed binary.
func findBinary(name, pkg string) (path string, err error) {
	if path, err = exec.LookPath(name); err != nil {
		return "", fmt.Errorf("%s %w: on Debian it is in the package %s", name, ErrNotFound, pkg)
	}
	return path, nil
}

// processes holds one store's processes by name.
type processes struct {
	all map[string]*process
}

// process is a server, which may or may not be running.
type process struct {
	path string
	args []string
	log  string

	mu     sync.Mutex // guards the fields below
	cmd    *exec.Cmd
	exited chan struct{} // closed when cmd exits
}

func newProcesses() processes { return processes{all: map[string]*process{}} }

// add registers a process without starting it.
func (p processes) add(name, dir, path string, args ...string) {
	p.all[name] = &process{path: path, args: args, log: filepath.Join(dir, name+".log")}
}

// startAll starts all processes.
func (p processes) startAll() error {
	for name := range p.all {
		if err := p.Start(name); err != nil {
			p.Close()
			return err
		}
	}
	return nil
}

// Start starts a process, which must not be running.
func (p processes) Start(name string) error {
	proc, ok := p.all[name]
	if !ok {
		return fmt.Errorf("unknown process %q", name)
	}
	proc.mu.Lock()
	defer proc.mu.Unlock()
	file, err := os.OpenFile(proc.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer file.Close()                                                        // the child has its own descriptor
	cmd := exec.CommandContext(context.Background(), proc.path, proc.args...) // outlives the caller's context
	cmd.Dir = filepath.Dir(proc.log)
	cmd.Stdout, cmd.Stderr = file, file
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("start %s: %w", name, err)
	}
	exited := make(chan struct{})
	proc.cmd, proc.exited = cmd, exited
	go func() { // exits with the process
		defer close(exited)
		_ = cmd.Wait() // the cause is in its log
	}()
	return nil
}

// signal sends sig and returns a channel that is closed when the process exits.
func (p processes) signal(name string, sig os.Signal) (<-chan struct{}, error) {
	proc, ok := p.all[name]
	if !ok {
		return nil, fmt.Errorf("unknown process %q", name)
	}
	proc.mu.Lock()
	defer proc.mu.Unlock()
	if proc.cmd == nil {
		return nil, fmt.Errorf("%s is not running", name)
	}
	if err := proc.cmd.Process.Signal(sig); err != nil {
		return nil, fmt.Errorf("send %s to %s: %w", sig, name, err)
	}
	return proc.exited, nil
}

// signalAndWait sends sig and waits for the process to exit.
func (p processes) signalAndWait(name string, sig os.Signal) error {
	exited, err := p.signal(name, sig)
	if err != nil {
		return err
	}
	select {
	case <-exited:
	case <-time.After(stopTimeout):
		if exited, err = p.signal(name, os.Kill); err == nil {
			<-exited
		}
	}
	return nil
}

// Kill sends SIGKILL and waits for the process to exit.
func (p processes) Kill(name string) error { return p.signalAndWait(name, os.Kill) }

// Terminate sends SIGTERM and waits for the process to exit.
func (p processes) Terminate(name string) error { return p.signalAndWait(name, syscall.SIGTERM) }

// Suspend suspends a process until Resume is called.
func (p processes) Suspend(name string) error {
	_, err := p.signal(name, syscall.SIGSTOP)
	return err
}

// Resume resumes a suspended process.
func (p processes) Resume(name string) error {
	_, err := p.signal(name, syscall.SIGCONT)
	return err
}

// Close kills all processes without a clean shutdown.
func (p processes) Close() {
	for name := range p.all {
		_ = p.Kill(name) // it may not be running
	}
}

// pids returns the PIDs of all processes, which must have been started.
func (p processes) pids() []int {
	var all []int
	for _, proc := range p.all {
		proc.mu.Lock()
		all = append(all, proc.cmd.Process.Pid)
		proc.mu.Unlock()
	}
	return all
}

// await polls check until it returns nil. If ctx is done first, it returns the last error.
func await(ctx context.Context, check func(ctx context.Context) error) error {
	for {
		err := check(ctx)
		if err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(pollInterval):
		}
	}
}

// items converts a map to a list sorted by key.
func items(values map[string]string) []wire.Item {
	all := make([]wire.Item, 0, len(values))
	for k, v := range values {
		all = append(all, wire.Item{Key: k, Value: &v})
	}
	slices.SortFunc(all, func(a, b wire.Item) int { return strings.Compare(a.Key, b.Key) })
	return all
}
