// Queue is a worker of a job queue. Start as many as you like. Each key jobs/ID is a job: a worker
// gives its value to a command, and stores the output as done/ID. A job that fails is moved to fail/ID.
package main

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"time"

	u "understudy.example/pkg/understudy"
)

const resultTTL = 24 * time.Hour

type limitedBuffer []byte // collects the output of a job

func (l *limitedBuffer) Write(p []byte) (int, error) {
	*l = append(*l, p...)
	if len(*l) > 1<<20 {
		return 0, errors.New("output exceeds 1 MiB")
	}
	return len(p), nil
}

func main() {
	monitors := flag.String("monitors", "127.0.0.1:8080,127.0.0.1:8081,127.0.0.1:8082", "all monitors and nodes")
	limit := flag.Duration("limit", 30*time.Second, "job timeout, in whole seconds")
	flag.Parse()
	c, err := u.Open(u.Options{Monitors: strings.Split(*monitors, ",")})
	if err != nil || flag.NArg() == 0 || *limit < time.Second || *limit%time.Second != 0 {
		fmt.Fprintln(os.Stderr, "usage: queue [-monitors HOST:PORT,...] [-limit 30s] COMMAND [ARGUMENT...]")
		os.Exit(2)
	}
	if _, err := exec.LookPath(flag.Arg(0)); err != nil { // all jobs would fail
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
	for w := (worker{c, *limit, flag.Args()}); ; time.Sleep(250 * time.Millisecond) {
		if err := w.tryAll(context.Background()); err != nil {
			fmt.Fprintln(os.Stderr, err) // No job is lost: its claim expires, and it runs again.
		}
	}
}

type worker struct {
	store   *u.Client
	limit   time.Duration
	command []string
}

// tryAll tries each job once, in the order of the keys.
func (w worker) tryAll(ctx context.Context) error {
	for after := ""; ; {
		jobs, next, err := w.store.List(ctx, "jobs/", after, 20)
		for i := 0; i < len(jobs) && err == nil; i++ {
			err = w.try(ctx, jobs[i])
		}
		if err != nil || next == "" {
			return err
		}
		after = next
	}
}

// try runs a job, unless another worker has claimed it. The job stays in the queue until its result
// is stored. So if this worker dies, the claim expires, and another worker runs the job.
func (w worker) try(ctx context.Context, job u.Entry) error {
	id := strings.TrimPrefix(job.Key, "jobs/")
	claim, waiting := "busy/"+id, u.Unchanged(job.Key, job.Revision)
	running, cancel := context.WithTimeout(ctx, w.limit) // starts before the claim, so it expires first
	defer cancel()
	claimed, err := w.store.Txn(ctx, u.If(waiting, u.Absent(claim)).Then(u.PutFor(claim, nil, w.limit)))
	if err != nil || !claimed.Succeeded {
		return err
	}
	if deadline, _ := running.Deadline(); time.Until(deadline) < w.limit*9/10 { // a slow claim must not fail the job
		return w.store.Delete(ctx, claim, u.IfRevision(claimed.Revision))
	}
	cmd := exec.CommandContext(running, w.command[0], w.command[1:]...)
	result, output := "done/"+id, limitedBuffer{}
	cmd.Stdin, cmd.Stdout, cmd.Stderr, cmd.WaitDelay = bytes.NewReader(job.Value), &output, os.Stderr, time.Second
	if err := cmd.Run(); err != nil {
		fmt.Fprintln(os.Stderr, job.Key, err)
		result, output = "fail/"+id, job.Value
	}
	// A worker that has lost its claim stores nothing. So each job has one result.
	stored, err := w.store.Txn(ctx, u.If(waiting, u.Unchanged(claim, claimed.Revision)).
		Then(u.Delete(job.Key), u.Delete(claim), u.PutFor(result, output, resultTTL)))
	if err == nil && stored.Succeeded {
		fmt.Println(result)
	}
	return err
}
