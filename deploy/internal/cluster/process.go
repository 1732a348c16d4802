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
	"sync"
	"syscall"
	"time"

	"understudy.example/pkg/daemon"
)

// Role distinguishes monitors from nodes.
type Role string

// The roles of a process.
const (
	RoleMonitor Role = "monitor"
	RoleNode    Role = "node"
)

// process is one monitor or node, running or not.
type process struct {
	name    string
	role    Role
	address string                            // host:port
	logFile string                            // the file that keeps its output
	onLine  func(process string, line []byte) // receives each line of output; may be nil
	hosts   Hosts                             // nil: this machine

	mu         sync.Mutex // guards the fields below
	path       string
	args       []string
	cmd        *exec.Cmd     // of the latest start; nil before the first
	exited     chan struct{} // closed when cmd has exited and its output is written
	exitStatus string        // how cmd ended, with its last line unless a signal killed it; "" until then
}

// start starts the process, which must not be running, and returns a channel
// that is closed when it has ended and its output is written.
func (p *process) start(s *spawner) (<-chan struct{}, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.running() {
		return nil, fmt.Errorf("%s is running already", p.name)
	}
	file, err := os.OpenFile(p.logFile, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return nil, fmt.Errorf("open the log of %s: %w", p.name, err)
	}
	lines := &lineWriter{name: p.name, file: file, onLine: p.onLine}
	cmd := exec.CommandContext(context.Background(), p.path, p.args...) // it outlives the caller's context
	cmd.Dir = filepath.Dir(p.logFile)
	cmd.Stdout, cmd.Stderr = lines, lines
	cmd.WaitDelay = time.Second // Wait must return even if a grandchild keeps the output open
	cmd.SysProcAttr = childAttributes()
	if err := s.start(func() error { return p.startCommand(cmd) }); err != nil {
		_ = file.Close()
		return nil, fmt.Errorf("start %s: %w", p.name, err)
	}
	exited := make(chan struct{})
	p.cmd, p.exited, p.exitStatus = cmd, exited, ""
	go func() { // ends with the process
		defer close(exited)
		_ = cmd.Wait() // its outcome is in the process state
		last := lines.finish()
		_ = file.Close()
		p.recordExit(cmd.ProcessState, last)
	}()
	return exited, nil
}

// startCommand starts cmd on the process's machine.
func (p *process) startCommand(cmd *exec.Cmd) error {
	if p.hosts != nil {
		return p.hosts.Start(p.name, cmd)
	}
	return cmd.Start()
}

// recordExit stores how the process ended.
func (p *process) recordExit(state *os.ProcessState, lastLine string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.exitStatus = state.String()
	if state.Exited() && lastLine != "" { // the last line of a killed process explains nothing
		p.exitStatus += ": " + lastLine
	}
}

// running reports whether the process has been started and has not exited. The caller holds p.mu.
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

// signal sends sig, and returns the channel that is closed when the process has exited.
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

// lastExit describes how the process ended. It returns "" while the process runs, and before its first start.
func (p *process) lastExit() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.exitStatus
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
	// A frozen process would not handle SIGTERM.
	_, _ = p.signal(syscall.SIGCONT)
	exited, err := p.signal(syscall.SIGTERM)
	if err != nil {
		return // it is not running
	}
	select {
	case <-exited:
	case <-time.After(timeout):
		_, _ = p.signal(syscall.SIGKILL)
		<-exited
	}
}

// spawner starts all children from one operating-system thread, which lives as long as the cluster.
//
// On Linux the children have a parent-death signal (see childAttributes), so that they do not outlive a test that
// is killed. The kernel sends that signal when the thread that started the child ends, not the process. Go ends a
// thread when a goroutine exits while locked to it. A child that was started from an arbitrary goroutine could
// therefore be killed at any time.
type spawner struct {
	starts chan func()
	done   chan struct{}
}

func newSpawner() *spawner {
	s := &spawner{starts: make(chan func()), done: make(chan struct{})}
	go s.loop() // ends with close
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

// start calls begin on the spawner's thread, and returns its error. It must not be called after close.
func (s *spawner) start(begin func() error) error {
	result := make(chan error, 1)
	s.starts <- func() { result <- begin() }
	return <-result
}

func (s *spawner) close() {
	close(s.starts)
	<-s.done
}

// maxLineBytes bounds the buffer for an unfinished line. A line that reaches it is split.
const maxLineBytes = 64 << 10

// lineWriter splits the output of a process into lines, and writes them to its log file. It is not safe for
// concurrent use.
type lineWriter struct {
	name string // of the process
	file io.Writer
	// onLine, if set, receives each line unchanged. The file then gets JSON lines in the console format.
	onLine  func(process string, line []byte)
	partial []byte
	last    []byte // the line before the partial one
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

// flush passes the partial line on as if it had ended.
func (l *lineWriter) flush() {
	l.last = append(l.last[:0], l.partial...)
	l.partial = append(l.partial, '\n')
	// Write errors are ignored: a full disk must not break the output pipe of the process.
	if l.onLine == nil {
		_, _ = l.file.Write(l.partial)
	} else {
		l.onLine(l.name, l.last)
		if _, err := daemon.Console(l.file).Write(l.partial); err != nil {
			_, _ = l.file.Write(l.partial) // it is no JSON, such as the end of a panic
		}
	}
	l.partial = l.partial[:0]
}

// finish flushes an unfinished line, and returns the last line.
func (l *lineWriter) finish() string {
	if len(l.partial) > 0 {
		l.flush()
	}
	return string(l.last)
}
