package commands_test

import (
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
)

// The tests in this file compare the replies of many runs with each other. A single reply can be as Redis would give it,
// although all programs of a round get the same one. Virtual time stands still, so it cannot separate them by luck.

const (
	concurrentClients = 8
	runsPerClient     = 50
	concurrentRuns    = concurrentClients * runsPerClient
)

// runConcurrently pipelines a command on several connections, spread over the proxies, and returns the replies of each.
func runConcurrently(command string, proxies ...*redistest.Proxy) [][]string {
	replies := make([][]string, concurrentClients)
	var clients sync.WaitGroup
	for i := range replies {
		c := proxies[i%len(proxies)].Connect()
		clients.Go(func() { replies[i] = strings.Split(c.Do(slices.Repeat([]string{command}, runsPerClient)...), "; ") })
	}

	clients.Wait()
	return replies
}

// countReplies returns how often each reply occurs. None may be an error.
func countReplies(t *testing.T, replies [][]string) map[string]int {
	counts := map[string]int{}
	for _, reply := range slices.Concat(replies...) {
		require.NotRegexp(t, "^(-|nil)", reply)
		counts[reply]++
	}
	return counts
}

func TestConcurrentRuns_GetDistinctTimes(t *testing.T) {
	const script = ` "local a, b = redis.call('time'), redis.call('time'); assert(a[2] == b[2]); return a[1] * 1e6 + a[2]" 0`

	redistest.RunUnmixed(t, func(f *redistest.Fixture) {
		replies := runConcurrently("EVAL"+script, f.Proxy)
		if f.Primary == nil { // Otherwise the two commands run in different processes.
			replies = append(replies, runConcurrently("EVAL_RO"+script, f.Proxy)...)
		} else {
			replies = append(replies, runConcurrently("EVAL"+script, f.AddProxy(0))...)
		}

		require.Len(f.T, countReplies(f.T, replies), 2*concurrentRuns)
		for _, times := range replies {
			require.True(f.T, slices.IsSorted(times), times)
		}
	})
}

func TestConcurrentRuns_GetDistinctRandomNumbers(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		const script = `EVAL "return math.random(1e9) .. ' ' .. math.random()" 0`
		require.Len(f.T, countReplies(f.T, runConcurrently(script, f.Proxy, f.AddProxy(0))), concurrentRuns)

		const seeded = `EVAL "math.randomseed(1); return math.random(1e6)" 0`
		require.Equal(f.T, map[string]int{"41631": concurrentRuns}, countReplies(f.T, runConcurrently(seeded, f.Proxy)))
	})
}

func TestConcurrentRuns_GetDistinctStreamIDs(t *testing.T) {
	const script = `EVAL "return redis.call('xadd', 's', '*', 'f', 'v')" 0`

	for _, command := range []string{"XADD s * f v", "XADD s 1-* f v", script} {
		redistest.Run(t, func(f *redistest.Fixture) {
			require.Len(f.T, countReplies(f.T, runConcurrently(command, f.Proxy, f.AddProxy(0))), concurrentRuns, command)
			require.Equal(f.T, strconv.Itoa(concurrentRuns), f.Connect().Do("XLEN s"))
		})
	}
}

func TestConcurrentRuns_PopEachMemberOnce(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		add := []string{"SADD", "s"}
		for i := range 2 * concurrentRuns {
			add = append(add, strconv.Itoa(1000+i))
		}
		f.Connect().Call(add...)

		popped := countReplies(f.T, runConcurrently("SPOP s", f.Proxy, f.AddProxy(0)))
		require.Len(f.T, popped, concurrentRuns)

		// About half must be from the older half. The margin is 14 standard deviations.
		older := 0
		for _, member := range add[2:][:concurrentRuns] {
			older += popped[strconv.Quote(member)]
		}
		require.InDelta(f.T, concurrentRuns/2, older, concurrentRuns/4)
	})
}

// Each command has few possible replies, so the chance that a fair draw misses one is below 1e-18.
func TestConcurrentRuns_SampleIndependently(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Do("SADD set a b c", "HSET hash a 1 b 2 c 3", "ZADD sorted 1 a 2 b 3 c")

		for command, outcomes := range map[string]int{
			"SRANDMEMBER set": 3, "SRANDMEMBER set 2": 6, "SRANDMEMBER set -2": 9,
			"HRANDFIELD hash": 3, "HRANDFIELD hash 2 WITHVALUES": 6, "HRANDFIELD hash -2": 9,
			"ZRANDMEMBER sorted": 3, "ZRANDMEMBER sorted 2 WITHSCORES": 6, "ZRANDMEMBER sorted -2": 9,
			"RANDOMKEY": 3,
		} {
			script := `EVAL "return redis.call(unpack(ARGV))" 0 ` + command
			require.Len(f.T, countReplies(f.T, runConcurrently(command, f.Proxy)), outcomes, command)
			require.Len(f.T, countReplies(f.T, runConcurrently(script, f.Proxy)), outcomes, script)
		}
	})
}
