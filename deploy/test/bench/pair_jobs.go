package main

import (
	"context"
	"embed"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"time"

	"understudy.example/pkg/sys/wake"
)

// This file implements bench pair -jobs, in which real workers on both machines drain a backlog of empty jobs.

const (
	jobRounds       = 5
	jobTimeout      = time.Minute // for the workers' start, and for one round
	jobPollInterval = 5 * time.Millisecond
)

// jobPrograms holds one program for each library. With the argument "work" it runs five jobs at a time, and appends a
// byte to the file "count" once it is ready and for each job. With a number, it enqueues that many jobs and exits.
//
//go:embed jobs
var jobPrograms embed.FS

type jobLibrary struct {
	name    string
	program []string
	backlog int // enough for a few seconds
}

// jobsResult holds the results of bench pair -jobs.
type jobsResult struct {
	RoundTripMS float64   `json:"round_trip_ms"` // as measured
	Rows        []jobsRow `json:"rows"`
}

// jobsRow holds the median rate of one library on one store.
type jobsRow struct {
	Library   string  `json:"library"`
	Store     string  `json:"store"`
	PerSecond float64 `json:"per_second"`
	Ratio     float64 `json:"ratio"` // PerSecond, divided by that of Redis
}

// measureJobs runs all libraries, and compares each store with the first. That is Redis, which is made durable.
func measureJobs(ctx context.Context, stores []pairStore) (rows []jobsRow, _ error) {
	if err := stores[0].clients[0].makeDurable(); err != nil {
		return nil, err
	}

	for _, library := range []jobLibrary{
		{"BullMQ", []string{"node", "job.cjs"}, 2500},
		{"Sidekiq", []string{"ruby", "job.rb"}, 4000},
		{"Celery", []string{"python3", "job.py"}, 500},
	} {
		rates, err := library.measure(ctx, stores)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", library.name, err)
		}
		for i, rate := range rates {
			rows = append(rows, jobsRow{Library: library.name, Store: stores[i].name, PerSecond: rate, Ratio: rate / rates[0]})
		}
	}
	return rows, nil
}

// measure returns the median rate on each store. The stores take turns.
func (l jobLibrary) measure(ctx context.Context, stores []pairStore) (medians []float64, _ error) {
	queues := make([]*jobQueue, len(stores))
	for i, store := range stores {
		dir, remove, err := tempDir()
		if err != nil {
			return nil, err
		}
		defer remove()

		queues[i] = &jobQueue{library: l, store: store, dir: filepath.Join(dir, "jobs")}
		defer queues[i].close()
		if err := os.CopyFS(dir, jobPrograms); err != nil {
			return nil, err
		}
		if err := queues[i].start(ctx); err != nil {
			return nil, fmt.Errorf("start workers on %s: %w", store.name, err)
		}
	}

	rates := make([][]float64, len(stores))
	for range jobRounds {
		for i, queue := range queues {
			rate, err := queue.drainBacklog(ctx)
			if err != nil {
				return nil, fmt.Errorf("run jobs on %s: %w", stores[i].name, err)
			}
			rates[i] = append(rates[i], rate)
		}
	}

	for _, rounds := range rates {
		slices.Sort(rounds)
		medians = append(medians, rounds[len(rounds)/2])
	}
	return medians, nil
}

// jobQueue is one library's workers on one store, with a process group on each machine.
type jobQueue struct {
	library jobLibrary
	store   pairStore
	dir     string
	workers []*exec.Cmd
}

// start returns once the workers are ready. The caller must call close, even after an error.
func (q *jobQueue) start(ctx context.Context) error {
	if err := os.WriteFile(filepath.Join(q.dir, "count"), nil, 0o600); err != nil {
		return err
	}
	for machine := range q.store.hosts {
		worker, err := q.startProgram(ctx, machine, "work")
		if err != nil {
			return err
		}
		q.workers = append(q.workers, worker)
	}

	ctx, cancel := context.WithTimeout(ctx, jobTimeout)
	defer cancel()
	return q.awaitCount(ctx, len(q.workers))
}

func (q *jobQueue) close() {
	q.signal(syscall.SIGKILL)
	for _, worker := range q.workers {
		_ = worker.Wait() // It was killed.
	}
}

func (q *jobQueue) startProgram(ctx context.Context, machine int, argument string) (*exec.Cmd, error) {
	command := append(slices.Clone(q.library.program), argument)
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.Dir = q.dir
	cmd.Env = append(os.Environ(), "REDIS_URL=redis://"+q.store.addresses[machine])
	cmd.Stderr = os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	return cmd, q.store.hosts[machine].Start(cmd)
}

func (q *jobQueue) signal(signal syscall.Signal) {
	for _, worker := range q.workers {
		_ = syscall.Kill(-worker.Process.Pid, signal) // If the workers have exited, awaitCount times out.
	}
}

// drainBacklog enqueues jobs while the workers are suspended, and returns how many they then run per second.
func (q *jobQueue) drainBacklog(ctx context.Context) (float64, error) {
	ctx, cancel := context.WithTimeout(ctx, jobTimeout)
	defer cancel()

	q.signal(syscall.SIGSTOP)
	if err := os.Truncate(filepath.Join(q.dir, "count"), 0); err != nil {
		return 0, err
	}
	producer, err := q.startProgram(ctx, 0, strconv.Itoa(q.library.backlog))
	if err != nil {
		return 0, err
	}
	if err := producer.Wait(); err != nil {
		return 0, fmt.Errorf("enqueue jobs: %w", err)
	}
	q.signal(syscall.SIGCONT)

	// The first tenth warms up, and in the last one some workers are already idle.
	tenth := q.library.backlog / 10
	if err := q.awaitCount(ctx, tenth); err != nil {
		return 0, err
	}
	start := time.Now()
	if err := q.awaitCount(ctx, 9*tenth); err != nil {
		return 0, err
	}
	rate := float64(8*tenth) / time.Since(start).Seconds()
	return rate, q.awaitCount(ctx, q.library.backlog)
}

func (q *jobQueue) awaitCount(ctx context.Context, count int) error {
	for {
		file, err := os.Stat(filepath.Join(q.dir, "count"))
		if err != nil || file.Size() >= int64(count) {
			return err
		}
		if err := wake.Sleep(ctx, jobPollInterval); err != nil {
			return fmt.Errorf("the workers have counted to %d of %d: %w", file.Size(), count, err)
		}
	}
}

func (r jobsResult) print(w io.Writer, format string) error {
	if format == "json" {
		return json.NewEncoder(w).Encode(r)
	}

	text := fmt.Appendf(nil, "Empty jobs at a measured round trip of %.2f ms. Redis fsyncs every write.\n\n", r.RoundTripMS)
	text = fmt.Appendf(text, "%-8s %-12s %10s %10s\n", "library", "store", "per second", "vs. Redis")
	for _, row := range r.Rows {
		text = fmt.Appendf(text, "%-8s %-12s %10.0f %10.2f\n", row.Library, row.Store, row.PerSecond, row.Ratio)
	}
	_, err := w.Write(text)
	return err
}
