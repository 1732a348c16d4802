package api

import (
	"strings"
	"sync"
	"time"

	"understudy.example/client/operations/program"
)

// fakeCommands simulates the commands run by "understudy lock" and "understudy node on-role", and records their runs.
type fakeCommands struct {
	// behavior returns a run's duration and exit code. Runs ignore SIGTERM.
	behavior func(env map[string]string) (time.Duration, int)

	mu   sync.Mutex // guards runs and their records
	runs []*commandRun
}

// runRecord describes one run. Each time is zero until its event occurs.
type runRecord struct {
	env                               map[string]string
	startedAt, terminatedAt, exitedAt time.Time
}

type commandRun struct {
	runRecord
	parent               *fakeCommands
	exitTimer, killTimer *time.Timer
	done                 chan int
}

// fixedCommands returns commands that always run for d and exit with code.
func fixedCommands(d time.Duration, code int) *fakeCommands {
	return &fakeCommands{behavior: func(map[string]string) (time.Duration, int) { return d, code }}
}

func (c *fakeCommands) start(deadline time.Time, env ...string) (program.Run, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	r := &commandRun{env: map[string]string{}, startedAt: time.Now(), parent: c, done: make(chan int, 1)}
	for _, pair := range env {
		name, value, _ := strings.Cut(pair, "=")
		r.env[strings.TrimPrefix(name, "UNDERSTUDY_")] = value
	}
	duration, code := c.behavior(r.env)
	r.exitTimer = time.AfterFunc(duration, func() { r.exit(code) })
	r.killTimer = time.AfterFunc(time.Until(deadline), func() { r.exit(137) })
	c.runs = append(c.runs, r)
	return r, nil
}

func (c *fakeCommands) records() (all []runRecord) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, r := range c.runs {
		all = append(all, r.runRecord)
	}
	return all
}

// hasOverlap reports whether any run started before the previous one exited.
func (c *fakeCommands) hasOverlap() bool {
	all := c.records()
	for i := 1; i < len(all); i++ {
		if before := all[i-1].exitedAt; before.IsZero() || all[i].startedAt.Before(before) {
			return true
		}
	}
	return false
}

func (r *commandRun) exit(code int) {
	r.parent.mu.Lock()
	defer r.parent.mu.Unlock()
	if r.exitedAt.IsZero() {
		r.exitedAt = time.Now()
		r.exitTimer.Stop()
		r.killTimer.Stop()
		r.done <- code
	}
}

func (r *commandRun) Terminate() {
	r.parent.mu.Lock()
	defer r.parent.mu.Unlock()
	r.terminatedAt = time.Now()
}

func (r *commandRun) KillAt(deadline time.Time) { r.killTimer.Reset(time.Until(deadline)) }

func (r *commandRun) Done() <-chan int { return r.done }
