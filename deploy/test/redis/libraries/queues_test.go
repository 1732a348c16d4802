package libraries

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testsize"
)

const (
	// jobsVariable sets the minimum number of jobs that each library runs before the outage.
	jobsVariable = "UNDERSTUDY_JOBS"
	// outageVariable sets the duration of the outage.
	outageVariable = "UNDERSTUDY_OUTAGE"
	queueMap       = "jobs"
)

// queueLibraries prepare the programs in testdata/queues, like [application.prepare].
var queueLibraries = map[string]func(t *testing.T, dir string) []string{
	"bullmq":  prepareNode("bullmq"),
	"celery":  preparePython("celery"),
	"laravel": prepareLaravel,
	"rq":      prepareRQ,
	"sidekiq": prepareSidekiq,
}

// All queues share one map of an encrypted cluster. Each has a worker on both proxies, which must never exit. All
// timeouts have their defaults, except that Laravel's are disabled.
func TestQueues_LoseNoJob(t *testing.T) {
	testsize.FullOnly(t)
	jobs, err := strconv.ParseInt(cmp.Or(os.Getenv(jobsVariable), "200"), 10, 64)
	require.NoError(t, err)
	outage, err := time.ParseDuration(cmp.Or(os.Getenv(outageVariable), "15s"))
	require.NoError(t, err)

	f := startCluster(t)
	require.NoError(t, f.CreateMap(t.Context(), queueMap))

	flags := []string{"--map", queueMap}
	queues, producers := startQueues(t, f.startProxy(t, "proxy1", flags), f.startProxy(t, "proxy2", flags))

	t.Log("killing the primary")
	underLoad(t, producers, func() {
		killed := f.failOver(t, queueMap, f.Kill)
		require.NoError(t, f.Start(killed))
	})

	t.Log("freezing the primary")
	var frozen string
	underLoad(t, producers, func() { frozen = f.failOver(t, queueMap, f.Suspend) })
	underLoad(t, producers, func() {
		require.NoError(t, f.Resume(frozen))
		for slices.ContainsFunc(producers, func(w *workload) bool { return w.steps.Load() < jobs }) {
			awaitProgress(t, producers)
		}
	})

	t.Log("killing the primary during large jobs")
	duringLargeJobs(t, queues, func() {
		killed := f.failOver(t, queueMap, f.Kill)
		require.NoError(t, f.Start(killed))
	})

	for _, q := range queues {
		q.drain(t)
	}
	for _, q := range queues {
		for id, runs := range q.completions(t) {
			require.Equal(t, 1, runs, "runs of %s's job %s", q.name, id)
		}
	}

	// A job may now run twice, if the library's lock on it expires, or if a client times out and resends it.
	t.Log("freezing all nodes")
	for _, q := range queues {
		q.outage = outage
	}
	underLoad(t, producers, func() {
		for _, node := range f.Nodes() {
			require.NoError(t, f.Suspend(node))
		}
		time.Sleep(outage)
		for _, node := range f.Nodes() {
			require.NoError(t, f.Resume(node))
		}
	})
	for _, q := range queues {
		q.drain(t)
	}
}

// duringLargeJobs calls fault while BullMQ and Celery add and run a few jobs with 5 MB of arguments.
func duringLargeJobs(t *testing.T, queues []*jobQueue, fault func()) {
	var producers sync.WaitGroup
	defer producers.Wait()

	for _, q := range queues {
		if q.name != "bullmq" && q.name != "celery" {
			continue
		}

		require.NoError(t, q.enqueueKind("large"), q.name)
		producers.Go(func() {
			for range 5 {
				if err := q.enqueueKind("large"); err != nil {
					t.Errorf("%s: %v", q.name, err)
				}
			}
		})
	}
	fault()
}

func prepareLaravel(t *testing.T, _ string) []string {
	if !succeeds(t, "php", "-r", "require 'Illuminate/autoload.php'; new Redis();") {
		return nil
	}
	return []string{"php", "-d", "default_socket_timeout=-1", "app.php"}
}

func prepareRQ(t *testing.T, dir string) []string {
	command := preparePython("rq")(t, dir)
	if command == nil {
		return nil
	}
	return []string{command[0], "rq_app.py"}
}

func prepareSidekiq(t *testing.T, _ string) []string {
	if !succeeds(t, "ruby", "-e", "require 'sidekiq'") {
		return nil
	}
	return []string{"ruby", "app.rb"}
}

// jobQueue is one library's producer and workers. It is not safe for concurrent use.
type jobQueue struct {
	name, dir string
	program   []string      // takes the role as its last argument
	requests  io.Writer     // the producer's input
	replies   *bufio.Reader // the producer's output
	producer  *os.Process

	outage       time.Duration // how long the cluster may be unavailable, or 0 if only failovers are expected
	nextID       int
	acknowledged []int
}

// newQueue prepares one of the queueLibraries. If it is not installed, newQueue reports that and returns nil.
func newQueue(t *testing.T, name string) *jobQueue {
	q := &jobQueue{name: name, dir: t.TempDir()}
	require.NoError(t, os.CopyFS(q.dir, os.DirFS("testdata/queues")))
	require.NoError(t, os.WriteFile(filepath.Join(q.dir, "completed"), nil, 0o600))

	if q.program = queueLibraries[name](t, q.dir); q.program == nil {
		t.Run(name, func(t *testing.T) { requireInstalled(t, nil) })
		return nil
	}
	return q
}

// startQueues starts the installed libraries, and returns them with the workloads that enqueue their jobs.
func startQueues(t *testing.T, proxies ...cluster.Proxy) (queues []*jobQueue, producers []*workload) {
	for name := range queueLibraries {
		q := newQueue(t, name)
		if q == nil {
			continue
		}

		q.start(t, proxies)
		queues = append(queues, q)
		producers = append(producers, &workload{name: name, clients: 1, step: q.enqueue})
	}
	if len(queues) == 0 {
		t.SkipNow()
	}

	// Faults must not begin before the workers do.
	for _, q := range queues {
		require.NoError(t, q.enqueue(), q.name)
		q.drain(t)
	}
	return queues, producers
}

// start runs a worker on each proxy and the producer on the first, until the test ends.
func (q *jobQueue) start(t *testing.T, proxies []cluster.Proxy) {
	q.startWorkers(t, proxies)
	q.startProducer(t, q.newProcess(t, "produce", proxies[0]))
}

func (q *jobQueue) newProcess(t *testing.T, role string, proxy cluster.Proxy) *exec.Cmd {
	cmd := groupCommand(t, q.dir, slices.Concat(q.program, []string{role}))
	cmd.Env = append(os.Environ(), "REDIS_URL="+proxyURL(t, proxy, "redis"))
	return cmd
}

func (q *jobQueue) startWorkers(t *testing.T, proxies []cluster.Proxy) {
	for _, proxy := range proxies {
		worker := q.newProcess(t, "work", proxy)
		worker.Stdout = worker.Stderr
		q.startWorker(t, worker)
	}
}

func (q *jobQueue) startProducer(t *testing.T, producer *exec.Cmd) {
	output, err := producer.StdoutPipe()
	require.NoError(t, err)
	q.replies = bufio.NewReader(output)
	q.requests, err = producer.StdinPipe()
	require.NoError(t, err)

	startGroup(t, producer)
	q.producer = producer.Process
}

// startWorker is like [startGroup], but fails the test if the worker exits early.
func (q *jobQueue) startWorker(t *testing.T, worker *exec.Cmd) {
	worker.WaitDelay = time.Second // Its children may keep the output open.
	require.NoError(t, worker.Start())

	var waiter sync.WaitGroup
	t.Cleanup(waiter.Wait)
	waiter.Go(func() {
		_ = worker.Wait() // No exit status is acceptable.
		if t.Context().Err() == nil {
			t.Errorf("a worker of %s exited: %v", q.name, worker.ProcessState)
			_ = worker.Cancel() // kills its children, if any
		}
	})
}

// nextKind returns the kind of the next job.
func (q *jobQueue) nextKind() string {
	switch {
	case q.name == "sidekiq" && q.outage > 0:
		// Sidekiq takes a delayed or failed job with one command and stores it with the next. It drops the job if either
		// times out, on a frozen Redis too.
		return "plain"
	case q.nextID%10 == 3:
		return "delayed"
	case q.nextID%10 == 7:
		return "retried"
	}
	return "plain"
}

// enqueue adds the next job, and waits for the acknowledgement. In an outage, the library's own timeout may expire
// instead, and the job may or may not run.
func (q *jobQueue) enqueue() error { return q.enqueueKind(q.nextKind()) }

func (q *jobQueue) enqueueKind(kind string) error {
	watchdog := time.AfterFunc(q.outage+patience, func() { _ = q.producer.Kill() }) // fails the read below
	defer watchdog.Stop()

	id := q.nextID
	q.nextID++
	if _, err := fmt.Fprintln(q.requests, id, kind); err != nil {
		return fmt.Errorf("enqueue job %d: %w", id, err)
	}

	reply, err := q.replies.ReadString('\n')
	if err != nil {
		return fmt.Errorf("enqueue job %d: %w", id, err)
	}
	if reply == "timeout\n" && q.outage > 0 {
		return nil
	}
	if reply != "ok\n" {
		return fmt.Errorf("enqueue job %d: %s", id, reply)
	}

	q.acknowledged = append(q.acknowledged, id)
	return nil
}

// completions returns how often each job has completed, by ID.
func (q *jobQueue) completions(t *testing.T) map[string]int {
	completed, err := os.ReadFile(filepath.Join(q.dir, "completed"))
	require.NoError(t, err)

	runs := map[string]int{}
	for line := range strings.Lines(string(completed)) {
		if id, isWhole := strings.CutSuffix(line, "\n"); isWhole {
			runs[id]++
		}
	}
	return runs
}

// drain waits until every acknowledged job has completed. Each job has its own deadline, so a backlog cannot fail it.
func (q *jobQueue) drain(t *testing.T) {
	var runs map[string]int
	for _, i := range q.acknowledged {
		id := strconv.Itoa(i)
		if runs[id] > 0 {
			continue
		}

		await(t, q.name+" completes job "+id, func(context.Context) bool {
			runs = q.completions(t)
			return runs[id] > 0
		})
	}
	t.Logf("%s has completed all %d jobs", q.name, len(q.acknowledged))
}
