// Queue is a job queue worker. Any number of workers can run concurrently. Each jobs/ID key is a job: a worker pipes
// its value to a command and stores the output in done/ID. Failed jobs are moved to fail/ID.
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

type limitedBuffer []byte // collects a job's output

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
	if _, err := exec.LookPath(flag.Arg(0)); err != nil { // every job would fail
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
	for w := (worker{c, *limit, flag.Args()}); ; time.Sleep(250 * time.Millisecond) {
		if err := w.tryAll(context.Background()); err != nil {
			fmt.Fprintln(os.Stderr, err) // The job is not lost: it runs again once its claim expires.
		}
	}
}

type worker struct {
	store   *u.Client
	limit   time.Duration
	command []string
}

// tryAll attempts each job once, in key order.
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

// try runs job unless another worker has claimed it. The job remains queued until its result is stored, so if this
// worker crashes, another worker runs the job once the claim expires.
func (w worker) try(ctx context.Context, job u.Entry) error {
	id := strings.TrimPrefix(job.Key, "jobs/")
	claim, stillQueued := "busy/"+id, u.Unchanged(job.Key, job.Revision)
	jobCtx, cancel := context.WithTimeout(ctx, w.limit) // starts before the claim, so it expires first
	defer cancel()
	claimed, err := w.store.Txn(ctx, u.If(stillQueued, u.Absent(claim)).Then(u.PutFor(claim, nil, w.limit)))
	if err != nil || !claimed.Succeeded {
		return err
	}
	if deadline, _ := jobCtx.Deadline(); time.Until(deadline) < w.limit*9/10 { // a slow claim must not fail the job
		return w.store.Delete(ctx, claim, u.IfRevision(claimed.Revision))
	}
	cmd := exec.CommandContext(jobCtx, w.command[0], w.command[1:]...)
	result, output := "done/"+id, limitedBuffer{}
	cmd.Stdin, cmd.Stdout, cmd.Stderr, cmd.WaitDelay = bytes.NewReader(job.Value), &output, os.Stderr, time.Second
	if err := cmd.Run(); err != nil {
		fmt.Fprintln(os.Stderr, job.Key, err)
		result, output = "fail/"+id, job.Value
	}
	// Store the result only if the claim is still held, so that each job has exactly one result.
	stored, err := w.store.Txn(ctx, u.If(stillQueued, u.Unchanged(claim, claimed.Revision)).
		Then(u.Delete(job.Key), u.Delete(claim), u.PutFor(result, output, resultTTL)))
	if err == nil && stored.Succeeded {
		fmt.Println(result)
	}
	return err
}
