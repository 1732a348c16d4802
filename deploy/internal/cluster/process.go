package cluster

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"understudy.example/pkg/daemon"
)

// Role is the kind of a process.
type Role string

// Process roles.
const (
	RoleMonitor Role = "monitor"
	RoleNode    Role = "node"
	RoleProxy   Role = "proxy"
)

// process is a monitor, node or local proxy, which may or may not be running.
type process struct {
	name    string
	role    Role
	address string // host:port
	logFile string
	onLine  func(process string, line []byte) // called for each output line; may be nil
	hosts   Hosts                             // nil for the local host

	mu         sync.Mutex // guards the fields below
	path       string
	args       []string
	cmd        *exec.Cmd     // most recent run; nil before the first start
	exited     chan struct{} // closed when cmd has exited and its output is written
	exitStatus string        // how cmd exited, with its last line unless killed by a signal; "" while running
}

// start starts the process, which must not be running. The returned channel is closed once the process has exited and
// its output has been written.
func (p *process) start(s *spawner) (<-chan struct{}, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.running() {
		return nil, fmt.Errorf("%s is already running", p.name)
	}
	file, err := os.OpenFile(p.logFile, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return nil, fmt.Errorf("open the log of %s: %w", p.name, err)
	}
	lines := &lineWriter{name: p.name, file: file, onLine: p.onLine}
	cmd := exec.CommandContext(context.Background(), p.path, p.args...) // outlives the caller's context
	cmd.Dir = filepath.Dir(p.logFile)
	cmd.Env = environment()
	cmd.Stdout, cmd.Stderr = lines, lines
	cmd.WaitDelay = time.Second // Wait must return even if a grandchild keeps the output open
	cmd.SysProcAttr = childAttributes()
	if err := s.start(func() error { return p.startCommand(cmd) }); err != nil {
		_ = file.Close()
		return nil, fmt.Errorf("start %s: %w", p.name, err)
	}
	exited := make(chan struct{})
	p.cmd, p.exited, p.exitStatus = cmd, exited, ""
	go func() { // exits with the process
		defer close(exited)
		_ = cmd.Wait() // the result is in ProcessState
		last := lines.finish()
		_ = file.Close()
		p.recordExit(cmd.ProcessState, last)
	}()
	return exited, nil
}

// environment returns the caller's environment without its UNDERSTUDY_ variables, which describe another cluster, such as
// an installed one.
func environment() []string {
	return slices.DeleteFunc(os.Environ(), func(entry string) bool { return strings.HasPrefix(entry, "UNDERSTUDY_") })
}

// startCommand starts cmd on the process's host.
func (p *process) startCommand(cmd *exec.Cmd) error {
	if p.hosts != nil {
		return p.hosts.Start(p.name, cmd)
	}
	return cmd.Start()
}

// recordExit records the exit status.
func (p *process) recordExit(state *os.ProcessState, lastLine string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.exitStatus = state.String()
	if state.Exited() && lastLine != "" { // a killed process's last line is irrelevant
		p.exitStatus += ": " + lastLine
	}
}

// running reports whether the process has started and not yet exited. The caller must hold p.mu.
func (p *process) running() bool {
	if p.cmd == nil {
		return false
	}
	select {
	case <-p.exited:
		return false
	default:
		return true
	}
}

// signal sends sig and returns a channel that is closed when the process exits.
func (p *process) signal(sig syscall.Signal) (<-chan struct{}, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.running() {
		return nil, fmt.Errorf("%s is not running", p.name)
	}
	if err := p.cmd.Process.Signal(sig); err != nil {
		return nil, fmt.Errorf("send %s to %s: %w", sig, p.name, err)
	}
	return p.exited, nil
}

// lastExit describes how the process exited. It returns "" if the process is running or was never started.
func (p *process) lastExit() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.exitStatus
}

func (p *process) info() ProcessInfo {
	return ProcessInfo{Name: p.name, Role: p.role, URL: "http://" + p.address, PID: p.pid()}
}

func (p *process) pid() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.running() {
		return 0
	}
	return p.cmd.Process.Pid
}

// stop sends SIGTERM, then SIGKILL after the timeout, and waits until the process has exited.
func (p *process) stop(timeout time.Duration) {
	// A suspended process cannot handle SIGTERM.
	_, _ = p.signal(syscall.SIGCONT)
	exited, err := p.signal(syscall.SIGTERM)
	if err != nil {
		return // not running
	}
	select {
	case <-exited:
	case <-time.After(timeout):
		_, _ = p.signal(syscall.SIGKILL)
		<-exited
	}
}

// spawner starts all children from a single OS thread that lives as long as the cluster.
//
// On Linux, children have a parent-death signal (see childAttributes) so that they do not outlive a killed test. The
// kernel sends it when the parent thread exits, not the parent process, and Go terminates a thread when a goroutine
// exits while locked to it. A child started from an arbitrary goroutine could therefore be killed at any time.
type spawner struct {
	starts chan func()
	done   chan struct{}
}

func newSpawner() *spawner {
	s := &spawner{starts: make(chan func()), done: make(chan struct{})}
	go s.loop() // stopped by close
	return s
}

func (s *spawner) loop() {
	defer close(s.done)
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	for start := range s.starts {
		start()
	}
}

// start runs fn on the spawner's thread and returns its error. It must not be called after close.
func (s *spawner) start(fn func() error) error {
	result := make(chan error, 1)
	s.starts <- func() { result <- fn() }
	return <-result
}

func (s *spawner) close() {
	close(s.starts)
	<-s.done
}

// maxLineBytes limits the buffer for a partial line. Longer lines are split.
const maxLineBytes = 64 << 10

// lineWriter splits a process's output into lines and writes them to its log file. It is not safe for concurrent use.
type lineWriter struct {
	name string // process name
	file io.Writer
	// onLine, if set, is called with each raw line. JSON lines are then converted to console format for the file.
	onLine  func(process string, line []byte)
	partial []byte
	last    []byte // last complete line
}

func (l *lineWriter) Write(b []byte) (int, error) {
	n := len(b)
	for len(b) > 0 {
		end := bytes.IndexByte(b, '\n')
		if end < 0 {
			l.partial = append(l.partial, b...)
			if len(l.partial) >= maxLineBytes {
				l.flush()
			}
			break
		}
		l.partial = append(l.partial, b[:end]...)
		l.flush()
		b = b[end+1:]
	}
	return n, nil
}

// flush emits the partial line as if it were complete.
func (l *lineWriter) flush() {
	l.last = append(l.last[:0], l.partial...)
	l.partial = append(l.partial, '\n')
	// Write errors are ignored, because a full disk must not break the process's output pipe.
	if l.onLine == nil {
		_, _ = l.file.Write(l.partial)
	} else {
		l.onLine(l.name, l.last)
		if _, err := daemon.Console(l.file).Write(l.partial); err != nil {
			_, _ = l.file.Write(l.partial) // not JSON, for example a panic trace
		}
	}
	l.partial = l.partial[:0]
}

// finish flushes any partial line and returns the last line.
func (l *lineWriter) finish() string {
	if len(l.partial) > 0 {
		l.flush()
	}
	return string(l.last)
}
