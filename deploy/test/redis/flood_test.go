package redis

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/transport/wire"
)

const (
	floodConnections = 32
	floodTime        = 4 * time.Second
	maxFloodDelay    = 50 * time.Millisecond
)

// floodScripts do work in proportion to their argument.
var floodScripts = []struct{ name, text string }{
	{"arithmetic", "local n = 0 for i = 1, tonumber(ARGV[1]) do n = n + i end return redis.call('INCR', KEYS[1])"},
	{"tables", "for i = 1, tonumber(ARGV[1]) do local t = {i, tostring(i)} end return redis.call('INCR', KEYS[1])"},
	{"writes", "for i = 1, tonumber(ARGV[1]) do redis.call('INCR', KEYS[1] .. ':' .. i) end return 0"},
}

// One login floods the primary with the largest programs that it accepts. That must cause no failover, and delay 99% of
// another login's writes by at most maxFloodDelay. The nodes have one thread and the memory of the smallest machine.
//
// It needs an idle host, and is run by .ci/long flood.
func BenchmarkFlood(b *testing.B) {
	for _, script := range floodScripts {
		b.Run(script.name, func(b *testing.B) {
			addresses, err := cluster.FreeAddresses(b.Context(), 3)
			require.NoError(b, err)
			c := startWith(b, func(o *cluster.Options) {
				o.Secure = true
				o.NodeFlags = []string{"--memory", "256MiB"}
				o.Hosts = singleThreaded{"m1": addresses[0], "app1": addresses[1], "app2": addresses[2]}
			})
			flooder, victim := startNamedProxy(b, c, "flooder", "--no-password"), startNamedProxy(b, c, "victim", "--no-password")
			awaitOffer(b, flooder, ranOffers)
			awaitOffer(b, victim, ranOffers)
			before := awaitMap(b, c, func(m wire.MapStatus) bool { return m.Serving })
			size := largestAccepted(b, flooder, script.text)
			idle := timeWrites(b, victim, floodTime/4)

			ranBefore := metric(b, flooder, ranOffers)
			stop := startFlood(b, flooder, script.text, size)
			flooded := timeWrites(b, victim, floodTime)
			require.NoError(b, stop())

			ran := metric(b, flooder, ranOffers) - ranBefore
			delay := func(percentile int) time.Duration {
				return flooded[(len(flooded)-1)*percentile/100] - idle[len(idle)/2]
			}
			b.Logf("%.0f programs of size %d delayed %d writes by: median %v, 99%% %v, at most %v", ran, size, len(flooded), delay(50), delay(99), delay(100))
			require.Greater(b, ran, float64(floodConnections), "the flood did not run in the primary")
			require.Equal(b, before.Epoch, awaitMap(b, c, func(m wire.MapStatus) bool { return m.Serving }).Epoch)
			require.LessOrEqual(b, delay(99), maxFloodDelay)
		})
	}
}

// singleThreaded holds the addresses of processes that run Go code on one thread. It implements [cluster.Hosts].
type singleThreaded map[string]string

func (s singleThreaded) Address(process string) string { return s[process] }

func (singleThreaded) Start(_ string, cmd *exec.Cmd) error {
	cmd.Env = append(cmd.Environ(), "GOMAXPROCS=1")
	return cmd.Start()
}

// largestAccepted returns an argument slightly below the largest with which the primary runs a script.
func largestAccepted(b *testing.B, proxy, script string) int {
	c := dial(b, proxy)
	for size := 100; ; size += size / 20 {
		// Each size has new keys, which cost the most. It also has its own text, because the proxy stops offering a costly script.
		before := metric(b, proxy, ranOffers)
		_, err := c.call("EVAL", fmt.Sprint(script, " -- ", size), "1", fmt.Sprint("probe", size), strconv.Itoa(size))
		require.NoError(b, err)
		if metric(b, proxy, ranOffers) == before {
			return size * 9 / 10
		}
	}
}

// startFlood calls a script on many connections, until stop is called.
func startFlood(b *testing.B, proxy, script string, size int) (stop func() error) {
	ctx, cancel := context.WithCancel(b.Context())
	var callers sync.WaitGroup
	errs := make([]error, floodConnections)
	for i := range floodConnections {
		c := dial(b, proxy)
		callers.Go(func() {
			for errs[i] == nil && ctx.Err() == nil {
				_, errs[i] = c.call("EVAL", script, "1", fmt.Sprint("flood", i), strconv.Itoa(size))
			}
		})
	}

	return func() error {
		cancel()
		callers.Wait()
		return errors.Join(errs...)
	}
}

// timeWrites writes for a while, and returns the latencies in ascending order.
func timeWrites(b *testing.B, proxy string, duration time.Duration) (latencies []time.Duration) {
	c := dial(b, proxy)
	for end := time.Now().Add(duration); time.Now().Before(end); time.Sleep(time.Millisecond) {
		start := time.Now()
		r, err := c.call("HINCRBY", "victim", "writes", "1")
		latencies = append(latencies, time.Since(start))
		require.NoError(b, err)
		require.EqualValues(b, ':', r.kind, "%v", r)
	}

	slices.Sort(latencies)
	return latencies
}
