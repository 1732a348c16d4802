package chaos

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
)

// TestRandomFaults_FailNoRequest injects random faults under load, one at a time, letting the cluster recover in
// between. Clients of the monitor must see nothing worse than a pause.
func TestRandomFaults_FailNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.ForSeeds(t, 0, func(t *testing.T, seed uint64, o framework.Options) {
		framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
			runRandomFaults(c, rand.New(rand.NewPCG(seed, 2)))
		})
	})
}

// runRandomFaults injects eight faults and checks what the clients observed.
func runRandomFaults(c *framework.Cluster, rng *rand.Rand) {
	c.Network.SetLANLatency()
	l := c.Clients.StartStrictLoad()
	for round := range 8 {
		time.Sleep(time.Duration(rng.Int64N(int64(200 * time.Millisecond))))
		c.InjectRandomFault(rng)
		time.Sleep(time.Duration(rng.Int64N(int64(time.Second))))
		c.Network.Heal()

		// The status may still list a standby whose removal is imminent, and the next fault would overlap with this
		// one. A write returns only after every standby has acknowledged it or has been removed.
		c.Clients.MustPut(fmt.Sprint("healed-", round), "yes")
		c.WaitReplicas()
	}
	c.T.Logf("slowest request took %s", l.StopAndVerify())
}
