package framework

import (
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

// InjectRandomFault injects one fault, or sends one admin request, from which a healthy cluster recovers automatically.
func (c *Cluster) InjectRandomFault(rng *rand.Rand) {
	names := c.Nodes.Names()
	i := rng.IntN(len(names))
	name, other := names[i], names[(i+1)%len(names)]
	faults := []func(){
		func() { c.Nodes.Crash(name) },
		func() { c.Nodes.PowerOff(name) },
		func() { c.Disks.PowerLoss(name, rng) },
		func() { c.Nodes.Crash(name); c.Nodes.Start(name) },
		func() { c.Nodes.Crash(name); c.Nodes.Wipe(name); c.Nodes.Start(name) },
		func() { c.Freeze(name) },
		func() { c.Net.CutBoth(name, MonitorName) },
		func() { c.Net.Cut(name, MonitorName) },
		func() { c.Net.Cut(MonitorName, name) },
		func() { c.Net.CutBoth(name, other) },
		func() { c.Net.Cut(name, other) },
		func() { c.Network.Isolate(name) },
		func() { c.Net.Reset(name, MonitorName) },
		c.Admin.Switchover,
		func() { c.Admin.MustSend("POST", "/v1/failover", "") },
		func() { c.Terminate(name) },
		func() { c.Admin.SetMaintenance(name, true) },
	}
	faults[rng.IntN(len(faults))]()
}

const (
	// RunsVariable sets the number of seeds per randomized test; the default is two in the full suite. Setting it also
	// selects the full suite, runs each fault case in every topology, and runs each prediction in every variant.
	RunsVariable = "UNDERSTUDY_CHAOS_RUNS"
	// fromVariable sets the first seed.
	fromVariable = "UNDERSTUDY_CHAOS_FROM"
)

// clusterLayouts returns the cluster layouts that the seeds cycle through: 2, 3, 5 and 9 nodes, with and without
// spares, and one or three monitors.
func clusterLayouts() []Options {
	return []Options{
		TwoNodes(),
		ThreeNodes(),
		FiveNodes(),
		{Nodes: 9},
		{Nodes: 3, Replicas: 2, Monitors: 3},
		{Nodes: 5, Monitors: 3},
		{Nodes: 9, Replicas: 5, Monitors: 3},
		{Nodes: 5, Replicas: 2},
	}
}

// ForSeeds calls run for several seeds in parallel. By default it starts at seed first, so that different tests cover
// different layouts.
func ForSeeds(t *testing.T, first int, run func(t *testing.T, seed uint64, o Options)) {
	all := clusterLayouts()
	from, runs := first, testsize.Choose(t, 1, 2)
	if n, err := strconv.Atoi(os.Getenv(RunsVariable)); err == nil {
		from, runs = 0, n
	}
	if n, err := strconv.Atoi(os.Getenv(fromVariable)); err == nil {
		from = n
	}
	for seed := uint64(from); seed < uint64(from+runs); seed++ {
		t.Run(fmt.Sprintf("seed-%d", seed), func(t *testing.T) {
			t.Parallel()
			o := all[seed%uint64(len(all))]
			o.CopyOnWrite = seed%3 == 0
			o.Settings = func(s *protocol.Settings) { s.ReplaceAfter = ChaosReplaceAfter }
			o.Monitor = ShortReplaceDelay
			run(t, seed, o)
		})
	}
}
