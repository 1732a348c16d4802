package redis

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// queueLibrary lists the writes of a job queue, with transactions in place of its scripts. Each line is a pipeline, in
// which # stands for the job's number and @ for its payload.
type queueLibrary struct {
	name    string
	setUp   string
	enqueue string
	work    []string
	backlog string // counts the waiting jobs
}

var queueLibraries = []queueLibrary{
	{
		name:    "Laravel",
		enqueue: "RPUSH queues:default #@",
		work: []string{
			"MULTI; LPOP queues:default; ZADD queues:default:reserved 90 #@,attempts:1; EXEC",
			"ZREM queues:default:reserved #@,attempts:1",
		},
		backlog: "LLEN queues:default",
	},
	{
		name:    "Sidekiq",
		enqueue: "MULTI; SADD queues default; LPUSH queue:default #@; EXEC",
		work:    []string{"BRPOP queue:default 2"},
		backlog: "LLEN queue:default",
	},
	{
		name:    "BullMQ",
		enqueue: "MULTI; HSET bull:q:# data @; LPUSH bull:q:wait #; XADD bull:q:events * event waiting; EXEC",
		work: []string{
			"MULTI; RPOPLPUSH bull:q:wait bull:q:active; SET bull:q:#:lock token PX 30000; " +
				"HSET bull:q:# processedOn 1; XADD bull:q:events * event active; EXEC",
			"SET bull:q:#:lock token PX 30000",
			"MULTI; LREM bull:q:active -1 #; DEL bull:q:#:lock; ZADD bull:q:completed 2 #; " +
				"HSET bull:q:# finishedOn 2; XADD bull:q:events * event completed; EXEC",
		},
		backlog: "LLEN bull:q:wait",
	},
	{
		name:    "RQ",
		enqueue: "MULTI; HSET rq:job:# data @ status queued; RPUSH rq:queue:default #; EXEC",
		work: []string{
			"MULTI; HSET rq:worker:w# birth 1; SADD rq:workers w#; EXPIRE rq:worker:w# 480; EXEC",
			"SET rq:clean_registries:default 1 NX EX 899",
			"BLPOP rq:queue:default 405",
			"MULTI; HSET rq:worker:w# current_job #; ZADD rq:wip:default 1 #; HSET rq:job:# started_at 1; EXEC",
			"MULTI; ZREM rq:wip:default #; ZADD rq:finished:default 2 #; XADD rq:results:# * type 1; EXPIRE rq:job:# 500; EXEC",
		},
		backlog: "LLEN rq:queue:default",
	},
	{
		name:    "Symfony Messenger",
		setUp:   "XGROUP CREATE messages symfony 0 MKSTREAM",
		enqueue: "XADD messages 1-# message @",
		work: []string{
			"XREADGROUP GROUP symfony w# COUNT 1 STREAMS messages >",
			"XACK messages symfony 1-#",
			"XDEL messages 1-#",
		},
		backlog: "XLEN messages",
	},
}

// application is a map's connections, one to a proxy on each machine.
type application struct {
	t     *testing.T
	name  string
	conns []framework.RedisClient
	keys  int
}

func startApplication(t *testing.T, c *framework.Cluster, name string) *application {
	c.Admin.CreateMap(name)
	login := c.Admin.LoginFile(name, name)

	a := &application{t: t, name: name}
	for _, host := range []string{name + "1", name + "2"} {
		a.conns = append(a.conns, c.Clients.StartProxyOn(host, login, name).Redis())
	}
	return a
}

// run sends a line of a [queueLibrary].
func (a *application) run(line string, job int) {
	a.t.Helper()
	expanded := strings.NewReplacer("#", fmt.Sprint(job), "@", strings.Repeat("x", 300)).Replace(line)
	require.NotContains(a.t, a.conns[job%2].DoLine(expanded), "OOM", line)
}

// trySession stores a session of that size, and reports whether it fit.
func (a *application) trySession(bytes int) bool {
	a.keys++
	reply := a.conns[a.keys%2].Do("SET", fmt.Sprint("session:", a.keys), strings.Repeat("x", bytes), "EX", "3600")
	require.Regexp(a.t, "^(OK$|-OOM )", reply)
	return reply == "OK"
}

// fillTogether has the applications take turns to store sessions of each size, until none fits.
func fillTogether(apps []*application, sizes ...int) {
	for _, bytes := range sizes {
		for fits := true; fits; {
			fits = false
			for _, a := range apps {
				fits = a.trySession(bytes) || fits
			}
		}
	}
}

func usedBytes(c *framework.Cluster) (bytes int64) {
	for _, m := range c.HTTP.Cluster().Maps {
		bytes += m.Size.Bytes
	}
	return bytes
}

// Visitors of two other applications take every byte that the workers free.
func TestFullNodes_WorkersDrainQueues(t *testing.T) {
	t.Parallel()
	const jobs = 8

	for name, limits := range map[string]struct{ each, all int64 }{"shared limit": {0, 1 << 20}, "own limits": {300 << 10, 0}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			limited := func(_ string, o *appnode.Options) { o.MaxBytes, o.AllMapsBytes = limits.each, limits.all }
			framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true, Node: limited}, func(t *testing.T, c *framework.Cluster) {
				queue := startApplication(t, c, "queue")
				visited := []*application{startApplication(t, c, "shop"), startApplication(t, c, "blog")}

				for _, library := range queueLibraries {
					if library.setUp != "" {
						queue.run(library.setUp, 0)
					}
					for job := 1; job <= jobs; job++ {
						queue.run(library.enqueue, job)
					}
				}

				fillTogether(append(visited, queue), 100<<10, 10<<10, 1<<10, 100, 1)
				require.Regexp(t, "^-OOM", queue.conns[0].Do("RPUSH", "queues:default", "another"))

				for job := 1; job <= jobs; job++ {
					if job == jobs/2 {
						primary, _ := c.Roles()
						c.Nodes.PowerOff(primary)
					}

					for _, library := range queueLibraries {
						for _, line := range library.work {
							queue.run(line, job)
						}
						fillTogether(visited, 1)
					}
				}

				for _, library := range queueLibraries {
					require.Equal(t, "0", queue.conns[0].DoLine(library.backlog), library.name)
				}
			})
		})
	}
}

// Every map tries to take the whole reserve, with a transaction that pops.
func TestFullNodes_MapsShareOneReserve(t *testing.T) {
	t.Parallel()
	const (
		each = 100 << 10
		step = 50 << 10
	)

	for name, limits := range map[string]struct{ each, all int64 }{"shared limit": {0, 3 * each}, "own limits": {each, 0}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			limited := func(_ string, o *appnode.Options) { o.MaxBytes, o.AllMapsBytes = limits.each, limits.all }
			framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true, Node: limited}, func(t *testing.T, c *framework.Cluster) {
				var workers []framework.RedisClient
				for _, name := range []string{"a", "b", "c"} {
					worker := startApplication(t, c, name).conns[0]
					require.Equal(t, "50", worker.DoLine("RPUSH jobs"+strings.Repeat(" job", 50)))
					workers = append(workers, worker)
				}

				const work = "redis.call('lpop', 'jobs') return redis.call('set', KEYS[1], ARGV[1])"
				for _, worker := range workers {
					for i := 0; worker.Do("EVAL", work, "1", fmt.Sprint(i), strings.Repeat("x", step)) == "OK"; {
						i++
					}
				}

				time.Sleep(time.Second)
				require.LessOrEqual(t, usedBytes(c), int64(3*each+protocol.MemoryReserve))
				require.Greater(t, usedBytes(c), int64(protocol.MemoryReserve))
			})
		})
	}
}

// Another map has ample memory, and must neither notice nor show up in INFO.
func TestLimit_LetsQueueDrain(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Admin.MustSend(http.MethodPost, wire.PathMaps, `{"name":"jobs","limit":1048576}`)
		jobs := c.Clients.StartProxy(c.Admin.LoginFile("jobs", "jobs"), "jobs").Redis()
		other := c.Clients.StartProxyOn("other", c.Admin.LoginFile("other", ""), protocol.DefaultMapName).Redis()

		pushed := 0
		job := func(i int) string { return fmt.Sprintf("%010000d", i) }
		for !framework.IsRedisError(jobs.Do("LPUSH", "queue", job(pushed))) {
			pushed++
		}
		require.Regexp(t, "^-OOM .*the map's limit", jobs.Do("LPUSH", "queue", job(pushed)))
		require.Equal(t, "OK", other.Do("SET", "k", job(0)))

		time.Sleep(10 * time.Second)
		require.Contains(t, jobs.Do("INFO", "memory"), "maxmemory:1048576\r")
		require.Regexp(t, `used_memory:10\d{3}\r`, other.Do("INFO", "memory"))

		for i := range pushed {
			require.Equal(t, job(i), jobs.Do("LMOVE", "queue", "active", "RIGHT", "LEFT"))
			require.Equal(t, "1", jobs.Do("LREM", "active", "1", job(i)))
		}
		require.Equal(t, "0", jobs.Do("DBSIZE"))
	})
}
