package integration

import (
	"math/rand/v2"
	"testing"
	"time"

	"understudy.example/pkg/testkit/testsize"
)

// TestRandomFaults_FailNoRequest injects random faults under load, one at a time, letting the cluster recover in
// between. Clients of the monitor must see nothing worse than a pause.
func TestRandomFaults_FailNoRequest(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	forSeeds(t, 0, func(t *testing.T, seed uint64, o clusterOptions) {
		withCluster(t, o, func(t *testing.T, c *cluster) {
			runRandomFaults(c, rand.New(rand.NewPCG(seed, 2)))
		})
	})
}

// runRandomFaults injects eight faults and checks what the clients observed.
func runRandomFaults(c *cluster, rng *rand.Rand) {
	c.setLANLatency()
	l := c.startStrictLoad()
	for range 8 {
		time.Sleep(time.Duration(rng.Int64N(int64(200 * time.Millisecond))))
		injectRandomFault(c, rng)
		time.Sleep(time.Duration(rng.Int64N(int64(time.Second))))
		c.heal()
		c.waitReplicas()
	}
	c.t.Logf("slowest request took %s", l.stopAndVerify())
}

// injectRandomFault injects one fault, or sends one admin request, from which a healthy cluster recovers automatically.
func injectRandomFault(c *cluster, rng *rand.Rand) {
	names := c.nodeNames()
	i := rng.IntN(len(names))
	name, other := names[i], names[(i+1)%len(names)]
	faults := []func(){
		func() { c.crash(name) },
		func() { c.powerOff(name) },
		func() { c.powerLoss(name, rng) },
		func() { c.crash(name); c.start(name) },
		func() { c.crash(name); c.wipe(name); c.start(name) },
		func() { c.freeze(name) },
		func() { c.net.CutBoth(name, monitorName) },
		func() { c.net.Cut(name, monitorName) },
		func() { c.net.Cut(monitorName, name) },
		func() { c.net.CutBoth(name, other) },
		func() { c.net.Cut(name, other) },
		func() { c.isolate(name) },
		func() { c.net.Reset(name, monitorName) },
		c.switchover,
		func() { c.mustAdmin("POST", "/v1/failover", "") },
		func() { c.terminate(name) },
		func() { c.setMaintenance(name, true) },
	}
	faults[rng.IntN(len(faults))]()
}
