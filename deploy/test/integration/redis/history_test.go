package redis

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/require"

	"understudy.example/client/proxy"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

// historyBurstInterval is the time between two bursts of operations.
const historyBurstInterval = 250 * time.Millisecond

// redisState is the model of a database.
type redisState struct {
	numbers [3]int // of the keys "0", "1" and "2"; 0 if the key is missing

	queue, active, hash, set, zset modelCollection

	latestCall int64 // in Unix nanoseconds; see [redisHistory.executeBounded]
}

func (s *redisState) get(key int) string {
	if s.numbers[key] == 0 {
		return "nil"
	}
	return strconv.Itoa(s.numbers[key])
}

func (s *redisState) increment(key int) string {
	s.numbers[key]++
	return s.get(key)
}

// redisOperation is an atomic operation and its specification.
type redisOperation struct {
	commands [][]string               // the last one's reply is the result
	apply    func(*redisState) string // returns the expected result
}

// randomRedisOperation returns a simple command, a transaction or a script. value is unique.
func randomRedisOperation(random *rand.Rand, value int) redisOperation {
	order := random.Perm(len(redisState{}.numbers))
	a, b := order[0], order[1]
	keyA, keyB, text := strconv.Itoa(a), strconv.Itoa(b), strconv.Itoa(value)

	// The script finds its second key only when it runs.
	const copyScript = `local n = (redis.call('GET', ARGV[1]) or 0) + 1; redis.call('SET', KEYS[1], n); return n`
	const readScript = `return {redis.call('GET', KEYS[1]), redis.call('GET', ARGV[1])}`
	// After so many reads, the script continues as a trial.
	const startTrial = `for i = 1, 16 do redis.call('GET', 'missing' .. i) end `

	operations := []redisOperation{
		{[][]string{{"GET", keyA}}, func(s *redisState) string { return s.get(a) }},
		{[][]string{{"MGET", keyA, keyB}}, func(s *redisState) string { return s.get(a) + " " + s.get(b) }},
		{[][]string{{"INCR", keyA}}, func(s *redisState) string { return s.increment(a) }},
		{[][]string{{"SET", keyA, text, "EX", "3600"}}, func(s *redisState) string {
			s.numbers[a] = value
			return "OK"
		}},
		{[][]string{{"GETDEL", keyA}}, func(s *redisState) string {
			old := s.get(a)
			s.numbers[a] = 0
			return old
		}},
		{[][]string{{"MULTI"}, {"INCR", keyA}, {"INCR", keyB}, {"EXEC"}}, func(s *redisState) string {
			return s.increment(a) + " " + s.increment(b)
		}},
		{[][]string{{"EVAL", copyScript, "1", keyA, keyB}}, func(s *redisState) string {
			s.numbers[a] = s.numbers[b] + 1
			return s.get(a)
		}},
		{[][]string{{"EVAL", readScript, "1", keyA, keyB}}, func(s *redisState) string { return s.get(a) + " " + s.get(b) }},
		{inMulti("SET "+keyA+" "+text, "INCR "+keyB), func(s *redisState) string { // The SET is a blind write.
			s.numbers[a] = value
			return "OK " + s.increment(b)
		}},
	}
	if random.IntN(20) == 0 {
		return redisOperation{[][]string{{"EVAL", startTrial + copyScript, "1", keyA, keyB}}, func(s *redisState) string {
			s.numbers[a] = s.numbers[b] + 1
			return s.get(a)
		}}
	}
	if random.IntN(80) == 0 { // It takes far longer than the others.
		return wideMove(a, b)
	}
	return operations[random.IntN(len(operations))]
}

// wideMove returns a script that uses enough keys to run under the write lock, and then moves one number to another key.
func wideMove(from, to int) redisOperation {
	const script = `
		local missing = {}
		for i = 1, 4100 do missing[i] = 'missing' .. i end
		redis.call('DEL', unpack(missing))
		return redis.call('INCRBY', ARGV[2], 1 + (redis.call('GETDEL', ARGV[1]) or 0))`

	return redisOperation{[][]string{{"EVAL", script, "0", strconv.Itoa(from), strconv.Itoa(to)}}, func(s *redisState) string {
		s.numbers[to] += 1 + s.numbers[from]
		s.numbers[from] = 0
		return s.get(to)
	}}
}

// compareAndSwap watches and reads a key, and returns the transaction that replaces the value that it has read.
func compareAndSwap(c framework.RedisClient, key, value int) redisOperation {
	name := strconv.Itoa(key)
	read := c.Pipeline([]string{"WATCH", name}, []string{"GET", name})
	if framework.IsRedisError(read[0]) || framework.IsRedisError(read[1]) {
		return redisOperation{[][]string{{"UNWATCH"}}, func(*redisState) string { return "OK" }}
	}

	return redisOperation{[][]string{{"MULTI"}, {"SET", name, strconv.Itoa(value)}, {"EXEC"}}, func(s *redisState) string {
		if s.get(key) != read[1] {
			return "aborted"
		}
		s.numbers[key] = value
		return "OK"
	}}
}

// redisModel accepts any result for an operation with an unknown outcome. Such an operation never returns, so it can also
// be ordered after all others, where it has no visible effect.
var redisModel = porcupine.Model{
	Init: func() any { return redisState{} },
	Step: func(state, input, output any) (bool, any) {
		s := state.(redisState)
		result := input.(redisOperation).apply(&s)
		return result == output || framework.IsRedisError(output.(string)), s
	},
}

// redisHistory records the operations of concurrent clients.
type redisHistory struct {
	clock atomic.Int64 // orders events that have the same virtual time

	mu         sync.Mutex // guards the fields below
	operations []porcupine.Operation
	failures   []string
}

func (h *redisHistory) execute(c framework.RedisClient, op redisOperation) {
	recorded := porcupine.Operation{Input: op, Call: h.clock.Add(1)}
	replies := c.Pipeline(op.commands...)
	result := replies[len(replies)-1]
	recorded.Output = result
	recorded.Return = h.clock.Add(1)

	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case op.commands[0][0] == "MULTI" && result == "nil": // An abort is always allowed, and has no effect.
		return
	case framework.IsRedisError(result):
		recorded.Return = math.MaxInt64
		h.failures = append(h.failures, result)
	}
	h.operations = append(h.operations, recorded)
}

// runClient executes random operations in bursts, during which the clients contend.
func (h *redisHistory) runClient(ctx context.Context, c framework.RedisClient, random *rand.Rand) {
	for ctx.Err() == nil {
		for range 3 {
			value := int(h.clock.Add(1)) * 10_000
			if random.IntN(8) == 0 {
				h.execute(c, compareAndSwap(c, random.IntN(len(redisState{}.numbers)), value))
			} else {
				h.execute(c, randomRedisOperation(random, value))
			}
		}
		time.Sleep(time.Until(time.Now().Truncate(historyBurstInterval).Add(historyBurstInterval)))
	}
}

// readNumbers reads two of the keys.
var readNumbers = redisOperation{[][]string{{"MGET", "0", "1"}}, func(s *redisState) string { return s.get(0) + " " + s.get(1) }}

// runReader repeats a read from just before each burst, so that the burst's writes meet a cached result.
func (h *redisHistory) runReader(ctx context.Context, c framework.RedisClient, read redisOperation) {
	const gap = 3 * time.Millisecond
	for ctx.Err() == nil {
		time.Sleep(time.Until(time.Now().Truncate(historyBurstInterval).Add(historyBurstInterval - 3*gap)))
		for range 8 {
			h.execute(c, read)
			time.Sleep(gap)
		}
	}
}

// startCachingProxies starts a proxy on each node's machine.
func startCachingProxies(c *framework.Cluster, change ...func(*proxy.Options)) (proxies []framework.LocalProxy) {
	login := c.Admin.LoginFile("local", "")
	for _, node := range c.Nodes.Names() {
		host := framework.ProxyHostOf(node)
		c.Network.SetProxyDistance(host, nearProxy)
		options := append(slices.Clone(change), c.Clients.Near(node))
		proxies = append(proxies, c.Clients.StartProxyOn(host, login, protocol.DefaultMapName, options...))
	}
	return proxies
}

// injectRedisFault injects one random fault during a burst, and waits until the cluster has recovered.
func injectRedisFault(c *framework.Cluster, proxies []framework.LocalProxy, random *rand.Rand) {
	primary, standby := c.Roles()
	victim := []string{primary, primary, standby}[random.IntN(3)]
	time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(time.Second + time.Duration(random.IntN(10_000))*time.Microsecond)))

	faults := []func(){
		func() { c.Nodes.Reboot(victim) }, // After a mere crash, it would decline offers for the rest of the run.
		func() { c.Nodes.PowerOff(victim) },
		func() { c.Freeze(victim) },
		func() { c.Net.CutBoth(primary, standby) },
		func() { c.Net.Reset(proxies[random.IntN(len(proxies))].Host, primary) },
		func() { c.Net.Cut(primary, proxies[random.IntN(len(proxies))].Host) }, // Only the responses are lost.
	}
	faults[random.IntN(len(faults))]()

	time.Sleep(1500 * time.Millisecond)
	c.Net.HealAll()
	c.Revive(victim)
	c.WaitMaps("both replicas are in sync", framework.FullyReplicated)
	c.Eventually("the primary accepts offers", func() bool {
		reason := c.NodeStatus(c.MapStatus().Primary).Maps[0].OffersDeclined.Reason
		return reason == "" || reason == protocol.DeclineDisabled
	})
}

// redisSeeds returns the number of seeds for a test with random faults. RunsVariable raises it.
func redisSeeds(t *testing.T) uint64 {
	if os.Getenv(framework.RunsVariable) != "" {
		return 50
	}
	return testsize.Choose[uint64](t, 1, 4)
}

// Clients of four proxies share three keys. Neither a single fault nor a long outage fails a command.
func TestRedis_IsLinearizableUnderFaults(t *testing.T) {
	t.Parallel()
	for seed := range redisSeeds(t) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			h := new(redisHistory)
			framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				proxies := c.Clients.StartProxies(nearProxy, farProxy)
				caching := startCachingProxies(c)
				proxies = append(proxies, caching...)

				ctx, cancel := context.WithCancel(t.Context())
				var clients sync.WaitGroup
				for i := range uint64(6) {
					client := proxies[i%4].Redis()
					clients.Go(func() { h.runClient(ctx, client, rand.New(rand.NewPCG(seed, i+1))) })
				}
				for _, p := range caching {
					client := p.Redis()
					clients.Go(func() { h.runReader(ctx, client, readNumbers) })
				}
				defer clients.Wait()
				defer cancel()

				random := rand.New(rand.NewPCG(seed, 0))
				for range testsize.Choose(t, 3, 8) {
					injectRedisFault(c, proxies, random)
				}

				time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(time.Second + time.Millisecond)))
				c.Nodes.PowerOff("app1")
				c.Nodes.PowerOff("app2")
				time.Sleep(13 * time.Second)
				c.Nodes.Start("app1")
				c.Nodes.Start("app2")
				c.WaitMaps("both replicas are in sync", framework.FullyReplicated)
				time.Sleep(time.Second)
				for _, p := range caching {
					require.Positive(t, p.CacheHits(), p.Host)
				}
			})

			require.Empty(t, h.failures)
			require.Greater(t, len(h.operations), 300)
			h.requireLinearizable(t)
		})
	}
}

// requireLinearizable reports the end of the longest valid order, and the earliest operations that do not fit after it.
func (h *redisHistory) requireLinearizable(t *testing.T) {
	result, info := porcupine.CheckOperationsVerbose(redisModel, h.operations, 0)
	if result == porcupine.Ok {
		return
	}

	longest := slices.MaxFunc(info.PartialLinearizations()[0], func(a, b []int) int { return len(a) - len(b) })
	var state redisState
	var ordered, remaining []string
	describe := func(op porcupine.Operation) string {
		return fmt.Sprintf("%d to %d: %v = %v", op.Call, op.Return, op.Input.(redisOperation).commands, op.Output)
	}
	for _, i := range longest {
		h.operations[i].Input.(redisOperation).apply(&state)
		ordered = append(ordered, fmt.Sprint(describe(h.operations[i]), ", leaving ", state))
	}
	for i, op := range h.operations {
		if !slices.Contains(longest, i) {
			remaining = append(remaining, describe(op))
		}
	}

	const shown = 30
	t.Fatalf("the history is not linearizable:\n%s\ncannot be followed by:\n%s",
		strings.Join(ordered[max(0, len(ordered)-shown):], "\n"), strings.Join(remaining[:min(shown, len(remaining))], "\n"))
}
