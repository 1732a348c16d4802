package integration

import (
	"strings"
	"sync"
	"time"

	"understudy.example/client/program"
)

// fakeCommands simulates the commands run by "understudy lock" and "understudy node on-role", and records their runs.
type fakeCommands struct {
	// behave returns a run's duration and exit code. Runs ignore SIGTERM.
	behave func(env map[string]string) (time.Duration, int)

	mu   sync.Mutex // guards runs and their records
	runs []*commandRun
}

// runRecord describes one run. Each time is zero until its event occurs.
type runRecord struct {
	env                      map[string]string
	began, terminated, ended time.Time
}

type commandRun struct {
	runRecord
	of           *fakeCommands
	finish, kill *time.Timer
	done         chan int
}

// commandsTaking returns commands that always run for d and exit with code.
func commandsTaking(d time.Duration, code int) *fakeCommands {
	return &fakeCommands{behave: func(map[string]string) (time.Duration, int) { return d, code }}
}

func (c *fakeCommands) start(deadline time.Time, env ...string) (program.Run, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	r := &commandRun{runRecord: runRecord{env: map[string]string{}, began: time.Now()}, of: c, done: make(chan int, 1)}
	for _, pair := range env {
		name, value, _ := strings.Cut(pair, "=")
		r.env[strings.TrimPrefix(name, "UNDERSTUDY_")] = value
	}
	takes, code := c.behave(r.env)
	r.finish = time.AfterFunc(takes, func() { r.end(code) })
	r.kill = time.AfterFunc(time.Until(deadline), func() { r.end(137) })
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

// overlap reports whether any run started before the previous one exited.
func (c *fakeCommands) overlap() bool {
	all := c.records()
	for i := 1; i < len(all); i++ {
		if before := all[i-1].ended; before.IsZero() || all[i].began.Before(before) {
			return true
		}
	}
	return false
}

func (r *commandRun) end(code int) {
	r.of.mu.Lock()
	defer r.of.mu.Unlock()
	if r.ended.IsZero() {
		r.ended = time.Now()
		r.finish.Stop()
		r.kill.Stop()
		r.done <- code
	}
}

func (r *commandRun) Terminate() {
	r.of.mu.Lock()
	defer r.of.mu.Unlock()
	r.terminated = time.Now()
}

func (r *commandRun) KillAt(deadline time.Time) { r.kill.Reset(time.Until(deadline)) }
func (r *commandRun) Done() <-chan int          { return r.done }
