package libraries

import (
	"context"
	"crypto/rand"
	"fmt"
	"strings"
	"testing"

	"github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/testsize"
)

// The workers start only once three maps have filled the nodes, and visitors of the other two take whatever they free.
func TestQueues_DrainFullNodes(t *testing.T) {
	testsize.FullOnly(t)
	requireMessenger(t)
	const jobs = 60
	t.Setenv("IGNORE_RESULTS", "1") // Celery's results get no more of the reserve than sessions do.

	f := startCluster(t, "--all-maps-bytes", "4MiB")
	f.proxy = f.startProxy(t, "first", nil)
	proxies := []cluster.Proxy{f.proxy, f.startProxy(t, "second", nil)}

	var queues []*jobQueue
	for _, name := range []string{"bullmq", "celery", "laravel", "rq", "sidekiq"} {
		if q := newQueue(t, name); q != nil {
			q.startProducer(t, q.newProcess(t, "produce", f.proxy))
			queues = append(queues, q)
		}
	}
	m := newMessenger(t, f)
	for _, q := range append(queues, m.jobQueue) {
		for range jobs {
			require.NoError(t, q.enqueueKind("plain"), q.name)
		}
	}

	sites := []site{newSite(t, f.proxy)}
	var visitors []*workload
	for _, name := range []string{"shop", "blog"} {
		require.NoError(t, f.CreateMap(t.Context(), name))
		s := newSite(t, f.startProxy(t, name, []string{"--map", name}))
		sites = append(sites, s)
		visitors = append(visitors, &workload{name: name, clients: 1, step: s.visit})
	}
	for _, bytes := range []int{100 << 10, 10 << 10, 1 << 10, 1} {
		fillTogether(t, sites, bytes)
	}

	underLoad(t, visitors, func() {
		for _, q := range queues {
			q.startWorkers(t, proxies)
		}
		for i, proxy := range proxies {
			m.work(t, "work", fmt.Sprint("worker", i), proxy)
		}

		await(t, "a worker completes a job", func(context.Context) bool { return len(m.completions(t)) > 0 })
		f.failOver(t, "default", f.Kill)

		for _, q := range append(queues, m.jobQueue) {
			q.drain(t)
		}
	})
}

// site is an application that only stores sessions.
type site struct{ conn redis.Conn }

func newSite(t *testing.T, proxy cluster.Proxy) site {
	conn, err := redis.DialURLContext(t.Context(), proxyURL(t, proxy, "redis"), redis.DialReadTimeout(patience))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return site{conn}
}

// trySession stores a session of that size, and reports whether it fit.
func (s site) trySession(bytes int) (bool, error) {
	_, err := s.conn.Do("SET", "session:"+rand.Text(), strings.Repeat("x", bytes), "EX", 3600)
	if err != nil && strings.HasPrefix(err.Error(), "OOM ") {
		return false, nil
	}
	return err == nil, err
}

// visit stores small sessions until one is rejected.
func (s site) visit() error {
	for {
		if fits, err := s.trySession(1); !fits {
			return err
		}
	}
}

// fillTogether has the sites take turns to store sessions of that size, until one is rejected.
func fillTogether(t *testing.T, sites []site, bytes int) {
	for i := 0; ; i++ {
		fits, err := sites[i%len(sites)].trySession(bytes)
		require.NoError(t, err)
		if !fits {
			return
		}
	}
}
