package engine_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// startWaiters blocks count clients, one after another.
func startWaiters(p *redistest.Proxy, count int, command string) (waiters []*redistest.Client) {
	for range count {
		waiters = append(waiters, p.StartBlocked(command))
	}
	return waiters
}

// pushNumbers pushes the numbers below count to q, through another proxy.
func pushNumbers(f *redistest.Fixture, count int) *redistest.Client {
	args := []string{"RPUSH", "q"}
	for i := range count {
		args = append(args, fmt.Sprint(i))
	}

	c := f.AddProxy(0).Connect()
	c.Call(args...)
	return c
}

func requireServedInOrder(t *testing.T, waiters []*redistest.Client) {
	t.Helper()
	for i, c := range waiters {
		require.Equal(t, fmt.Sprintf(`["q" "%d"]`, i), c.Read())
	}
}

func TestJointPops_ShareCommits(t *testing.T) {
	redistest.RunOn(t, redistest.InPrimary, func(f *redistest.Fixture) {
		waiters := startWaiters(f.Proxy, 200, "BLPOP other q 0")

		before := f.Commits.Load()
		c := pushNumbers(f, 150)
		requireServedInOrder(f.T, waiters[:150])
		require.LessOrEqual(f.T, f.Commits.Load()-before, int64(4))

		c.Do("RPUSH q 0 1")
		requireServedInOrder(f.T, waiters[150:152])
	})
}

func TestJointPops_KeepOrderIfDeclined(t *testing.T) {
	redistest.RunOn(t, redistest.Mixed, func(f *redistest.Fixture) {
		waiters := startWaiters(f.Proxy, 200, "BLPOP q 0")
		pushNumbers(f, 200)
		requireServedInOrder(f.T, waiters)
	})
}

// The first waiter takes the elements that were meant for the next two.
func TestJointPops_KeepPlacesOfUnservedWaiters(t *testing.T) {
	redistest.RunOn(t, redistest.InPrimary, func(f *redistest.Fixture) {
		greedy := f.Proxy.StartBlocked("BLMPOP 0 1 q LEFT COUNT 3")
		waiters := startWaiters(f.Proxy, 3, "BLPOP q 0")

		pushNumbers(f, 3)
		require.Equal(f.T, `["q" ["0" "1" "2"]]`, greedy.Read())
		pushNumbers(f, 3)
		requireServedInOrder(f.T, waiters)
	})
}

// The last waiter prefers a key whose older waiter is slow to pop.
func TestJointPops_OvertakeNoWaiterOfAnotherKey(t *testing.T) {
	redistest.RunOn(t, redistest.InPrimary, func(f *redistest.Fixture) {
		older := f.Proxy.StartBlocked("BLPOP urgent 1.5")
		waiters := []*redistest.Client{f.Proxy.StartBlocked("BLPOP q 0"), f.Proxy.StartBlocked("BLPOP urgent q 0")}

		f.Intercept(func(_ context.Context, t *kv.Txn) error {
			time.Sleep(time.Millisecond)
			if t.IsCall() && strings.Contains(t.Then[0].Value, "1.5") {
				time.Sleep(time.Millisecond / 2)
			}
			return nil
		})
		f.Engine.SetYield(func(bool) {})
		f.AddProxy(0).Connect().Do("MULTI", "RPUSH urgent job", "RPUSH q 0 1", "EXEC")

		require.Equal(f.T, `["urgent" "job"]`, older.Read())
		requireServedInOrder(f.T, waiters)
	})
}

// While the offer is in flight, one client leaves, the timeout of another expires, and the watch fails.
func TestJointPops_LoseNoElement(t *testing.T) {
	redistest.RunOn(t, redistest.InPrimary, func(f *redistest.Fixture) {
		first := f.Proxy.StartBlocked("BLPOP q 0")
		impatient := f.Proxy.StartBlocked("BLPOP q 1")
		patient := f.Proxy.StartBlocked("BLPOP q 0")
		leaving := f.Proxy.StartBlocked("BLPOP q 0")

		f.BeforeNextCommit(func() {
			_ = leaving.Conn.Close()
			f.Intercept(func(_ context.Context, t *kv.Txn) error {
				if !t.Writes() {
					return problem.Errorf(problem.BadRequest, "rejected")
				}
				return nil
			})
			f.Map.FailWatches(problem.Errorf(problem.Compacted, "compacted"))
			time.Sleep(2 * time.Second)
			f.Intercept(nil)
		})
		c := pushNumbers(f, 4)

		requireServedInOrder(f.T, []*redistest.Client{first, impatient, patient})
		time.Sleep(time.Second)
		require.Equal(f.T, `["3"]`, c.Do("LRANGE q 0 -1"))
	})
}

// A move cannot be put back, so it must not run for a client that has left during the outage.
func TestJointPops_AreWithdrawnInOutage(t *testing.T) {
	redistest.RunOn(t, redistest.InPrimary, func(f *redistest.Fixture) {
		p := f.AddProxy(0)
		waiters := startWaiters(p, 3, "BLMOVE q active LEFT RIGHT 0")

		p.StartOutage(5 * time.Second)
		c := pushNumbers(f, 3)
		time.Sleep(time.Second)
		require.NoError(f.T, waiters[1].Conn.Close())

		require.Equal(f.T, `"0"`, waiters[0].Read())
		require.Equal(f.T, `"1"`, waiters[2].Read())
		require.Equal(f.T, `["2"]`, c.Do("LRANGE q 0 -1"))
	})
}
