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

// Role tells a monitor from a node.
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
	log     string                            // the file that keeps its output
	tell    func(process string, line []byte) // nil: its lines are for the file alone
	hosts   Hosts                             // nil: this machine

	mu   sync.Mutex // guards the fields below
	path string
	args []string
	cmd  *exec.Cmd // the newest; nil before the first start
	gone chan struct{}
	end  string // how the newest ended: its status, and its last line if it ended by itself
}

// start starts the process, which must not be running, and returns a channel
// that is closed when it has ended and its output is written.
func (p *process) start(s *spawner) (<-chan struct{}, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.running() {
		return nil, fmt.Errorf("%s is running already", p.name)
	}
	file, err := os.OpenFile(p.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return nil, fmt.Errorf("open the log of %s: %w", p.name, err)
	}
	lines := &lineWriter{name: p.name, file: file, tell: p.tell}
	cmd := exec.CommandContext(context.Background(), p.path, p.args...) // it outlives the caller's context
	cmd.Dir = filepath.Dir(p.log)
	cmd.Stdout, cmd.Stderr = lines, lines
	cmd.WaitDelay = time.Second // a grandchild that holds the pipe
	cmd.SysProcAttr = childAttributes()
	if err := s.start(func() error { return p.begin(cmd) }); err != nil {
		_ = file.Close()
		return nil, fmt.Errorf("start %s: %w", p.name, err)
	}
	gone := make(chan struct{})
	p.cmd, p.gone, p.end = cmd, gone, ""
	go func() { // ends with the process
		defer close(gone)
		_ = cmd.Wait() // its outcome is in the process state
		last := lines.end()
		_ = file.Close()
		p.note(cmd.ProcessState, last)
	}()
	return gone, nil
}

// begin starts the command where the process belongs.
func (p *process) begin(cmd *exec.Cmd) error {
	if p.hosts != nil {
		return p.hosts.Start(p.name, cmd)
	}
	return cmd.Start()
}

// note keeps how the process ended.
func (p *process) note(state *os.ProcessState, lastLine string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.end = state.String()
	if state.Exited() && lastLine != "" { // a process that was killed did not say why
		p.end += ": " + lastLine
	}
}

// running tells whether the newest start has not ended. p.mu is held.
func (p *process) running() bool {
	if p.cmd == nil {
		return false
	}
	select {
	case <-p.gone:
		return false
	default:
		return true
	}
}

// signal sends sig and returns the channel that is closed at the end.
func (p *process) signal(sig syscall.Signal) (<-chan struct{}, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.running() {
		return nil, fmt.Errorf("%s is not running", p.name)
	}
	if err := p.cmd.Process.Signal(sig); err != nil {
		return nil, fmt.Errorf("send %s to %s: %w", sig, p.name, err)
	}
	return p.gone, nil
}

// ended tells how the newest start ended, or "" while it runs.
func (p *process) ended() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.end
}

func (p *process) pid() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.running() {
		return 0
	}
	return p.cmd.Process.Pid
}

// stop asks the process to end and insists after the patience.
func (p *process) stop(patience time.Duration) {
	// A frozen process hears nothing before it goes on.
	_, _ = p.signal(syscall.SIGCONT)
	gone, err := p.signal(syscall.SIGTERM)
	if err != nil {
		return // it is not running
	}
	select {
	case <-gone:
	case <-time.After(patience):
		_, _ = p.signal(syscall.SIGKILL)
		<-gone
	}
}

// spawner starts every child from one thread that lives as long as the cluster:
// on Linux a child is killed when the thread that started it ends.
type spawner struct {
	starts chan func()
	ended  chan struct{}
}

func newSpawner() *spawner {
	s := &spawner{starts: make(chan func()), ended: make(chan struct{})}
	go s.loop() // ends with close
	return s
}

func (s *spawner) loop() {
	defer close(s.ended)
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	for start := range s.starts {
		start()
	}
}

// start has the thread start something. It must not be called after close.
func (s *spawner) start(begin func() error) error {
	result := make(chan error, 1)
	s.starts <- func() { result <- begin() }
	return <-result
}

func (s *spawner) close() {
	close(s.starts)
	<-s.ended
}

// maxLine bounds how much of a line is kept while its end is awaited, in bytes.
const maxLine = 64 << 10

// lineWriter passes whole lines on to a log file. One goroutine uses it.
type lineWriter struct {
	name string // of the process
	file io.Writer
	// tell, if any, gets each line as it is; the file gets lines of JSON in the form
	// for people.
	tell    func(process string, line []byte)
	partial []byte
	last    []byte // the line before the partial one
}

func (l *lineWriter) Write(b []byte) (int, error) {
	n := len(b)
	for len(b) > 0 {
		end := bytes.IndexByte(b, '\n')
		if end < 0 {
			l.partial = append(l.partial, b...)
			if len(l.partial) >= maxLine {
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
	// What cannot be kept must not stop the process that says it.
	if l.tell == nil {
		_, _ = l.file.Write(l.partial)
	} else {
		l.tell(l.name, l.last)
		if _, err := daemon.Console(l.file).Write(l.partial); err != nil {
			_, _ = l.file.Write(l.partial) // it is no JSON, such as the end of a panic
		}
	}
	l.partial = l.partial[:0]
}

// end passes on what has no newline, and returns the last line.
func (l *lineWriter) end() string {
	if len(l.partial) > 0 {
		l.flush()
	}
	return string(l.last)
}
