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
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testsize"
)

const (
	// jobsVariable sets the minimum number of jobs that each library runs before the outage.
	jobsVariable = "UNDERSTUDY_JOBS"
	queueMap     = "jobs"
	outageTime   = 15 * time.Second
)

// queueLibraries prepare the programs in testdata/queues, like [application.prepare].
var queueLibraries = map[string]func(t *testing.T, dir string) []string{
	"bullmq":  prepareNode("bullmq"),
	"celery":  preparePython("celery"),
	"laravel": prepareLaravel,
	"sidekiq": prepareSidekiq,
}

// All queues share one map of an encrypted cluster. Each has a worker on both proxies.
func TestQueues_LoseNoJob(t *testing.T) {
	testsize.FullOnly(t)
	jobs, err := strconv.ParseInt(cmp.Or(os.Getenv(jobsVariable), "200"), 10, 64)
	require.NoError(t, err)

	f := startCluster(t)
	require.NoError(t, f.CreateMap(t.Context(), queueMap))

	// The timeout must outlast the outage. Sidekiq and Celery take a job with one command and store it elsewhere with
	// the next, so they drop it if that one fails.
	flags := []string{"--map", queueMap, "--timeout", patience.String()}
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

	for _, q := range queues {
		q.drain(t)
	}
	for _, q := range queues {
		for id, runs := range q.completions(t) {
			require.Equal(t, 1, runs, "runs of %s's job %s", q.name, id)
		}
	}

	// A job may now run twice, if the library's lock on it expires.
	t.Log("freezing all nodes")
	underLoad(t, producers, func() {
		for _, node := range f.Nodes() {
			require.NoError(t, f.Suspend(node))
		}
		time.Sleep(outageTime)
		for _, node := range f.Nodes() {
			require.NoError(t, f.Resume(node))
		}
	})
	for _, q := range queues {
		q.drain(t)
	}
}

func prepareLaravel(t *testing.T, _ string) []string {
	if !succeeds(t, "php", "-r", "require 'Illuminate/autoload.php'; new Redis();") {
		return nil
	}
	return []string{"php", "app.php"}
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
	requests  io.Writer     // the producer's input
	replies   *bufio.Reader // the producer's output
	producer  *os.Process
	enqueued  int // jobs with lower IDs have been acknowledged
}

// startQueues starts the installed libraries, and returns them with the workloads that enqueue their jobs.
func startQueues(t *testing.T, proxies ...cluster.Proxy) (queues []*jobQueue, producers []*workload) {
	for name, prepare := range queueLibraries {
		q := &jobQueue{name: name, dir: t.TempDir()}
		require.NoError(t, os.CopyFS(q.dir, os.DirFS("testdata/queues")))
		command := prepare(t, q.dir)
		if command == nil {
			t.Run(name, func(t *testing.T) { requireInstalled(t, command) })
			continue
		}

		q.start(t, command, proxies)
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
func (q *jobQueue) start(t *testing.T, command []string, proxies []cluster.Proxy) {
	require.NoError(t, os.WriteFile(filepath.Join(q.dir, "completed"), nil, 0o600))
	newProcess := func(role string, proxy cluster.Proxy) *exec.Cmd {
		cmd := groupCommand(t, q.dir, slices.Concat(command, []string{role}))
		cmd.Env = append(os.Environ(), "REDIS_URL="+proxyURL(t, proxy, "redis"))
		return cmd
	}

	for _, proxy := range proxies {
		worker := newProcess("work", proxy)
		worker.Stdout = worker.Stderr
		startGroup(t, worker)
	}

	producer := newProcess("produce", proxies[0])
	output, err := producer.StdoutPipe()
	require.NoError(t, err)
	q.replies = bufio.NewReader(output)
	q.requests, err = producer.StdinPipe()
	require.NoError(t, err)

	startGroup(t, producer)
	q.producer = producer.Process
}

// enqueue adds the next job, and waits for the acknowledgement.
func (q *jobQueue) enqueue() error {
	watchdog := time.AfterFunc(patience, func() { _ = q.producer.Kill() }) // fails the read below
	defer watchdog.Stop()

	kind := "plain"
	switch q.enqueued % 10 {
	case 3:
		kind = "delayed"
	case 7:
		kind = "retried"
	}
	if _, err := fmt.Fprintln(q.requests, q.enqueued, kind); err != nil {
		return fmt.Errorf("enqueue job %d: %w", q.enqueued, err)
	}

	reply, err := q.replies.ReadString('\n')
	if err != nil {
		return fmt.Errorf("enqueue job %d: %w", q.enqueued, err)
	}
	if reply != "ok\n" {
		return fmt.Errorf("enqueue job %d: %s", q.enqueued, reply)
	}

	q.enqueued++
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
	for i := range q.enqueued {
		id := strconv.Itoa(i)
		if runs[id] > 0 {
			continue
		}

		await(t, q.name+" completes job "+id, func(context.Context) bool {
			runs = q.completions(t)
			return runs[id] > 0
		})
	}
	t.Logf("%s has completed all %d jobs", q.name, q.enqueued)
}
