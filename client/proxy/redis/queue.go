package redis

import (
	"context"
	"errors"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

const (
	// maxGroupKeys is the number of declared keys after which no further program joins a group.
	maxGroupKeys = 1024
	// retryDelay is the pause after a group in which no job finished.
	retryDelay = time.Millisecond
	// minLoadTimeout is how long a group's read may take at least. Jobs that have spent their time behind slow scripts
	// must not fail for that reason.
	minLoadTimeout = 2 * time.Second
)

var errContended = errors.New("other clients kept changing the keys: nothing was applied")

// job is a connection's request to execute programs in order. It finishes as soon as some of them have committed, so that
// their replies are not held back. A connection has one job at a time, which keeps its commands in order.
type job struct {
	ctx       context.Context
	programs  []*program
	submitted time.Time
	done      chan struct{} // closed once the next three fields are set

	finished int   // number of programs that have their final reply
	replicas int   // number of replicas that stored the writes, or 0 if there were none
	err      error // if set, all programs have failed

	// The queue's goroutine owns the remaining fields.
	isDone bool
	// alone is set once the cluster has rejected a group that included the job, or its conflicts have gone on for long.
	// Its first program then runs singly, to find out whether it was the cause.
	alone bool
	contention
}

func (j *job) finish(programs int, err error) {
	j.finished = programs
	j.err = err
	j.isDone = true
	close(j.done)
}

// queue holds the jobs of one map, whatever their keys. Its goroutine executes the waiting ones as a [group], and exits
// when there are none. This is group commit: while one group waits for the disk, the next one accumulates. Queues per key
// would need a commit for each key, and without any queue, programs on one key would mostly conflict with each other.
type queue struct {
	server   *Server
	mapID    kv.MapID
	arrivals []*job // guarded by server.mu
}

// submit queues a job for the programs, which the caller must not access until it is done. The caller must be a
// connection, so that the server is not stopped.
func (s *Server) submit(ctx context.Context, id kv.MapID, programs []*program) *job {
	j := &job{ctx: ctx, programs: programs, submitted: time.Now(), done: make(chan struct{})}

	s.mu.Lock()
	defer s.mu.Unlock()
	q := s.queues[id]
	if q == nil {
		q = &queue{server: s, mapID: id}
		s.queues[id] = q
		s.running.Go(q.run)
	}
	q.arrivals = append(q.arrivals, j)
	return j
}

func (q *queue) run() {
	var jobs []*job
	for {
		jobs = q.addArrivals(jobs)
		if len(jobs) == 0 {
			return
		}

		before := len(jobs)
		jobs = q.executeGroup(jobs)
		if len(jobs) == before {
			time.Sleep(retryDelay)
		}
	}
}

// addArrivals appends the new jobs to jobs. If there are none at all, it removes the queue from the server.
func (q *queue) addArrivals(jobs []*job) []*job {
	q.server.mu.Lock()
	defer q.server.mu.Unlock()

	jobs = append(jobs, q.arrivals...)
	q.arrivals = nil
	if len(jobs) == 0 {
		delete(q.server.queues, q.mapID)
	}
	return jobs
}

// executeGroup executes some of the first jobs, and returns the unfinished ones in the order for the next group.
func (q *queue) executeGroup(jobs []*job) []*job {
	// The first job's caller is charged for the group, but may get its reply and disconnect before the commit.
	ctx, cancel := context.WithCancel(context.WithoutCancel(jobs[0].ctx))
	defer cancel()
	defer context.AfterFunc(q.server.aborted, cancel)()

	members, keys := chooseMembers(jobs)
	g := newGroup(ctx, q.server, q.mapID)

	tried := len(members)
	if err := q.load(g, members, keys); err != nil {
		q.handleLoadError(members, err)
	} else {
		tried = g.execute(members)
		g.commit()
	}

	// Jobs that were not tried go first, so that a job that keeps failing cannot starve them.
	remaining := slices.Concat(jobs[tried:], jobs[:tried])
	return slices.DeleteFunc(remaining, func(j *job) bool { return j.isDone })
}

// member is a job and those of its programs that may join a group.
type member struct {
	*job
	count int
}

// chooseMembers returns a prefix of jobs, and the keys that they are expected to use.
func chooseMembers(jobs []*job) (members []member, keys []string) {
	for _, j := range jobs {
		if len(members) > 0 && (j.alone || members[0].alone || len(keys) >= maxGroupKeys) {
			break
		}

		m := member{job: j}
		for _, p := range j.programs {
			keys = p.appendKeys(keys)
			m.count++
			if j.alone || len(keys) >= maxGroupKeys {
				break
			}
		}
		keys = j.appendSeenKeys(keys)
		members = append(members, m)
	}
	return members, keys
}

// load reads the members' keys. During an outage, it gives up when the first member's time is up, so that a job's wait in
// the queue counts toward its timeout.
func (q *queue) load(g *group, members []member, keys []string) error {
	first := slices.MinFunc(members, func(a, b member) int { return a.submitted.Compare(b.submitted) })
	remaining := q.server.RequestTimeout - time.Since(first.submitted)

	ctx, cancel := context.WithTimeout(g.ctx, max(remaining, minLoadTimeout))
	defer cancel()
	return g.loadSnapshot(ctx, keys)
}

func (q *queue) handleLoadError(members []member, err error) {
	isOutage := problem.CodeOf(err) == problem.NoPrimary && q.server.aborted.Err() == nil
	for _, m := range members {
		switch {
		case isRejection(err):
			m.handleRejection(err)
		case !isOutage || time.Since(m.submitted) >= q.server.RequestTimeout:
			m.finish(0, err)
		}
	}
}

// handleRejection handles the cluster's rejection of a group that included the job.
func (j *job) handleRejection(err error) {
	if j.alone {
		fail(j.programs[:1], err)
		j.finish(1, nil)
	}
	j.isolate()
}

// isolate makes the job's first program run singly from now on.
func (j *job) isolate() {
	if j.alone {
		return
	}
	j.alone = true
	j.noteAccesses(nil) // The last execution included its other programs.
}
