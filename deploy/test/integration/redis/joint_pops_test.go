package redis

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/testkit/testsize"
)

// One push wakes more workers than fit in an offer. A fault strikes while the first or a later offer is in flight, and each
// worker must still get the job of its place in the queue.
func TestJointPops_ServeInOrderThroughFaults(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()

	for name, fault := range map[string]func(offerSimulation){
		"crash":          offerSimulation.crashPrimary,
		"deposed":        offerSimulation.deposePrimary,
		"switchover":     func(s offerSimulation) { s.Admin.Switchover() },
		"lost responses": func(s offerSimulation) { s.proxies[0].loseResponses(s.sleepBriefly) },
	} {
		for seed := range uint64(testsize.Choose(t, 1, 6)) {
			t.Run(fmt.Sprint(name, " seed ", seed), func(t *testing.T) {
				t.Parallel()
				withOfferCluster(t, func(t *testing.T, c offerCluster) {
					s := offerSimulation{offerCluster: c, rng: rand.New(rand.NewPCG(seed, 0))}
					wakeWorkers(t, c, func() {
						time.Sleep(time.Duration(seed) * offerRoundTrip / 2)
						fault(s)
					})
				})
			})
		}
	}
}

// wakeWorkers blocks workers, pushes a job for each and one more, and calls fault once the push is acknowledged.
func wakeWorkers(t *testing.T, c offerCluster, fault func()) {
	const count = 200
	pops := []string{"BLPOP jobs 0", "BLMOVE jobs active LEFT RIGHT 0", "BLMPOP 0 2 empty jobs LEFT"}

	var workers []framework.RedisClient
	var moved []string
	push := []string{"RPUSH", "jobs"}
	for i := range count {
		workers = append(workers, c.proxies[0].Redis())
		workers[i].Send(strings.Fields(pops[i%len(pops)]))
		time.Sleep(3 * offerRoundTrip)

		push = append(push, strconv.Itoa(i))
		if strings.HasPrefix(pops[i%len(pops)], "BLMOVE") {
			moved = append(moved, strconv.Itoa(i))
		}
	}
	require.GreaterOrEqual(t, c.verdicts(offer.Complete), count, "the primary must accept offers")

	producer := c.proxies[1].Redis()
	require.Equal(t, strconv.Itoa(count+1), producer.Do(append(push, "last")...))
	fault()

	for i, worker := range workers {
		require.Equal(t, strconv.Itoa(i), strings.TrimPrefix(worker.Read(), "jobs "))
	}
	require.Equal(t, "last", producer.Do("LRANGE", "jobs", "0", "-1"))
	require.Equal(t, strings.Join(moved, " "), producer.Do("LRANGE", "active", "0", "-1"))
}
