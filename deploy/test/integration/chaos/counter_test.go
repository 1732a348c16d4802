package chaos

import (
	"context"
	"net/http"
	"strconv"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
)

// counterLoad increments and touches one key from two clients. Every sum must be new, and every response must reflect
// the increments that were observed before its request.
type counterLoad struct {
	framework.Load
	cluster *framework.Cluster
	url     string

	mu       sync.Mutex   // guards the fields below
	sums     map[int]bool // the acknowledged sums
	highest  int          // the highest value in any response
	possible int          // the number of increments that were sent and not rejected
}

func startCounterLoad(c *framework.Cluster) *counterLoad {
	l := &counterLoad{cluster: c, url: c.LoadTarget + "/v1/kv/" + framework.CounterPrefix + "chaos", sums: map[int]bool{}}
	ctx, cancel := context.WithCancel(c.T.Context())
	l.Cancel = cancel
	c.T.Cleanup(l.Stop)

	for range 2 {
		l.Wg.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				l.send(i%3 != 2)
				time.Sleep(framework.ScaledInterval(c.T, 60*time.Millisecond))
			}
		})
	}
	return l
}

// send sends an increment or a touch, checks the response, and reports whether the request succeeded.
func (l *counterLoad) send(isIncrement bool) bool {
	query, delta := "?touch=1h", 0
	if isIncrement {
		query, delta = "?increment=1", 1
	}

	l.mu.Lock()
	lowest := l.highest + delta
	l.possible += delta
	l.mu.Unlock()

	resp := l.cluster.HTTP.SendWithin(framework.SharedKeyTimeout, http.MethodPost, l.url+query, "")

	l.mu.Lock()
	defer l.mu.Unlock()
	if code := resp.Code(); code != "" && code != problem.NotFound {
		if code != problem.OutcomeUnknown && code != framework.NoResponse {
			l.possible -= delta
		}
		return false
	}

	value, _ := strconv.Atoi(string(resp.Body)) // 0 for a missing key
	if value < lowest || value > l.possible || (isIncrement && l.sums[value]) {
		l.cluster.T.Errorf("%s returned %s: want %d to %d, and no sum twice", query, resp.Body, lowest, l.possible)
	}

	l.highest = max(l.highest, value)
	if isIncrement {
		l.sums[value] = true
	}
	return true
}

// check verifies the final value, once the load has stopped and the cluster is healthy.
func (l *counterLoad) check() {
	require.True(l.cluster.T, l.send(false))
	require.NotEmpty(l.cluster.T, l.sums)
}
