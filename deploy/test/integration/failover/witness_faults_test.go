package failover

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/monitor/witness"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// This file tests how two machines and a witness bucket respond to each kind of fault. Operator procedures are in
// witness_operations_test.go.

const (
	// maxPowerLossPause is the guaranteed maximum pause after a power loss, given a bucket latency of BucketDelay.
	maxPowerLossPause = 2 * time.Second
	// acquireTimeout is long enough for any eligible monitor to acquire the witness.
	acquireTimeout = 3 * witness.Timeout
)

// onTwoMachines runs a full-size scenario with LAN latencies and a light load.
func onTwoMachines(t *testing.T, o framework.Options, scenario func(t *testing.T, c *framework.Cluster)) {
	t.Helper()
	testsize.FullOnly(t)
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		c.LoadInterval = 100 * time.Millisecond
		scenario(t, c)
	})
}

// victim describes the roles of the machine that a fault targets.
type victim struct{ isPrimary, isLeader bool }

func allVictims() []victim {
	return []victim{{true, true}, {false, true}, {true, false}, {false, false}}
}

func (v victim) String() string { return fmt.Sprintf("primary=%t,leader=%t", v.isPrimary, v.isLeader) }

// placeVictim assigns the roles in v to a machine and returns it.
func placeVictim(c *framework.Cluster, v victim) framework.Machine {
	m := c.Machines.PlacePrimary(v.isPrimary == v.isLeader)
	if !v.isPrimary {
		return m.Other()
	}
	return m
}

// timeUntil returns how long it takes for ok to become true. It polls frequently, so ok must not send requests.
func timeUntil(c *framework.Cluster, what string, ok func() bool) time.Duration {
	c.T.Helper()
	start := time.Now()
	for ; !ok(); time.Sleep(framework.PollInterval) {
		require.Less(c.T, time.Since(start), framework.WaitTimeout, what)
	}
	return time.Since(start)
}

// timeUntilServed returns how long it takes for a request of l to succeed.
func timeUntilServed(c *framework.Cluster, l *framework.MachineLoad) time.Duration {
	c.T.Helper()
	start := time.Now()
	return timeUntil(c, "a request succeeds", func() bool { return l.SucceededSince(start) })
}

// requireBlocked asserts that no request of l succeeds for d, except those whose responses are already in flight.
func requireBlocked(c *framework.Cluster, l *framework.MachineLoad, d time.Duration) {
	c.T.Helper()
	since := time.Now().Add(framework.PollInterval)
	time.Sleep(d)
	require.False(c.T, l.SucceededSince(since), "unexpected successful request")
}

func bucketReads(c *framework.Cluster) int {
	reads, _ := c.Bucket.Requests()
	return reads
}

func awaitIncrease(c *framework.Cluster, count func() int) {
	before := count()
	timeUntil(c, "a count increases", func() bool { return count() > before })
}

// awaitWitnessOperation waits for the event selected by kind: none, a read of the witness object, a generation
// increment, or a release write. It returns the window during which that operation is in flight or has just completed.
func awaitWitnessOperation(c *framework.Cluster, kind int) time.Duration {
	writes := func() int { _, n := c.Bucket.Requests(); return n }
	leader := c.LogDisks[c.Monitors.Leader()]
	generations := func() int { return int(leader.Writes.Load()) }
	count := []func() int{nil, func() int { return bucketReads(c) }, generations, writes}[kind%4]
	if count == nil {
		return time.Second
	}
	time.Sleep(framework.LastWriteDelay) // Let the object store self-tests and startup writes finish.
	awaitIncrease(c, count)
	return []time.Duration{0, 120, 500, 120}[kind%4] * time.Millisecond
}

// measurePauses runs trials for each victim, varying the timing and the use of TLS. fault injects a fault into one
// machine while both are under load, and returns the pause observed on the other. RunsVariable sets the number of
// trials per victim, and -v prints the results. If RunsVariable is unset, only the maxPowerLossPause guarantee is
// tested with every victim.
func measurePauses(
	t *testing.T, delay, limit time.Duration, fault func(c *framework.Cluster, faulty framework.Machine, other *framework.MachineLoad) time.Duration,
) {
	testsize.FullOnly(t)
	victims := allVictims()
	trials, err := strconv.Atoi(os.Getenv(framework.RunsVariable))
	if err != nil {
		trials = 1
	}
	if err != nil && limit != maxPowerLossPause {
		victims = []victim{{true, true}, {false, false}}
	}
	for i, v := range victims {
		var pauses []time.Duration
		for trial := range trials {
			o := framework.TwoMachines()
			o.Monitor, o.Secret = framework.FrequentGenerations, (i+trial)%5 == 0
			t.Run(fmt.Sprint(v, "/", trial), func(t *testing.T) {
				onTwoMachines(t, o, func(t *testing.T, c *framework.Cluster) {
					c.Seed = uint64(i*trials + trial)
					c.Bucket.SetFaults(fakebucket.Faults{Delay: delay})
					faulty := placeVictim(c, v)
					window := awaitWitnessOperation(c, i+trial) * (delay / framework.BucketDelay)
					c.LoadTarget, c.LoadInterval = framework.MonitorAt(faulty.Other().Monitor), 20*time.Millisecond
					faultyLoad, other := c.Clients.StartLoadAt(faulty), c.Clients.StartLoadAt(faulty.Other())
					time.Sleep(time.Duration(rand.New(rand.NewPCG(c.Seed, 0)).Int64N(int64(window))))
					faultyLoad.Cancel() // Its last requests may still be in flight.
					pause := fault(c, faulty, other)
					pauses = append(pauses, pause)
					require.Less(t, pause, limit)
					c.Machines.Start(faulty) // Completes the pending requests, whose results the ledger needs.
					faultyLoad.Stop()
					c.CheckServed()
				})
			})
		}
		slices.Sort(pauses)
		if n := len(pauses); n > 0 {
			t.Logf("%s: %d pauses from %s to %s, median %s", v, n, pauses[0], pauses[n-1], pauses[n/2])
		}
	}
}

// loseMachine powers off lost and returns the pause observed by the other machine's clients. None of their requests may
// fail.
func loseMachine(c *framework.Cluster, lost framework.Machine, other *framework.MachineLoad) time.Duration {
	c.T.Helper()
	c.Machines.PowerOff(lost)
	c.WaitInSync(lost.Other().Node)
	timeUntilServed(c, other)
	require.Equal(c.T, []string{lost.Other().Monitor}, c.Machines.WitnessInSyncNames())
	return other.RequireNoFailure(c.T)
}

// requireSurvives powers off lost and asserts that the pause stays below maxPowerLossPause. The machine is left off.
func requireSurvives(c *framework.Cluster, lost framework.Machine) {
	c.T.Helper()
	c.LoadTarget = framework.MonitorAt(lost.Other().Monitor)
	require.Less(c.T, loseMachine(c, lost, c.Clients.StartLoadAt(lost.Other())), maxPowerLossPause)
}

// startAllAndVerify starts all stopped processes, waits for the cluster to become healthy and verifies the replicas.
func startAllAndVerify(c *framework.Cluster) {
	c.T.Helper()
	for _, m := range framework.BothMachines() {
		c.Machines.Start(m)
	}
	c.Machines.WaitWitnessHealthy()
	c.Verify()
}

// changeRegistryAt creates a map through m's monitor and returns the response code.
func changeRegistryAt(c *framework.Cluster, m framework.Machine) problem.Code {
	request := fmt.Sprintf(`{"name":"at-%d"}`, time.Now().UnixMilli())
	return c.HTTP.Send(http.MethodPost, framework.MonitorAt(m.Monitor)+wire.PathMaps, request).Code()
}

func TestWitness_PowerLossPausesUnderTwoSeconds(t *testing.T) {
	t.Parallel()
	measurePauses(t, framework.BucketDelay, maxPowerLossPause, loseMachine)
}

func TestWitness_SlowBucketFailsNoRequest(t *testing.T) {
	t.Parallel()
	measurePauses(t, 800*time.Millisecond, 5*time.Second, loseMachine)
}

func TestWitness_ExcludesMachineWithHungDisk(t *testing.T) {
	t.Parallel()
	measurePauses(t, framework.BucketDelay, 6*time.Second, func(c *framework.Cluster, faulty framework.Machine, other *framework.MachineLoad) time.Duration {
		c.Disks.Stall(faulty.Node)
		c.Disks.HangLog(faulty.Monitor)
		time.Sleep(time.Second)
		timeUntilServed(c, other)
		pause := other.RequireNoFailure(c.T)
		require.Equal(c.T, []string{faulty.Other().Node}, c.HTTP.ClusterAt(c.LoadTarget).Maps[0].InSync)
		require.Equal(c.T, []string{faulty.Other().Monitor}, c.Machines.WitnessInSyncNames())
		return pause
	})
}

// The pause is measured from the bucket's recovery, which happens at the worst moment: just after the object store has
// dropped a read. That read must time out before the monitor can read again and acquire the witness.
func TestWitness_MachineLossDuringBucketOutage(t *testing.T) {
	t.Parallel()
	measurePauses(t, framework.BucketDelay, 4*time.Second, func(c *framework.Cluster, faulty framework.Machine, other *framework.MachineLoad) time.Duration {
		c.Bucket.SetFaults(fakebucket.Faults{Unavailable: true})
		time.Sleep(framework.BucketDelay) // Let accepted requests complete.
		c.Machines.PowerOff(faulty)
		requireBlocked(c, other, time.Second+time.Duration(rand.New(rand.NewPCG(c.Seed, 1)).Int64N(int64(8*time.Second))))
		awaitIncrease(c, func() int { return bucketReads(c) })
		c.Logs.LogAction("the bucket is back")
		c.Bucket.SetFaults(fakebucket.Faults{Delay: framework.BucketDelay})
		defer other.Stop()
		return timeUntilServed(c, other)
	})
}

func TestWitness_OneMachineServesAfterPartition(t *testing.T) {
	t.Parallel()
	for _, withLeader := range []bool{true, false} {
		onTwoMachines(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
			m := c.Machines.PlacePrimary(withLeader)
			loads := map[framework.Machine]*framework.MachineLoad{m: c.Clients.StartLoadAt(m), m.Other(): c.Clients.StartLoadAt(m.Other())}
			time.Sleep(300 * time.Millisecond)
			c.Machines.Partition()
			timeUntil(c, "a monitor acquires the witness", func() bool { return len(c.Machines.WitnessInSyncNames()) == 1 })
			first := framework.MachineHosting(c.Machines.WitnessInSyncNames()[0])
			requireBlocked(c, loads[first.Other()], acquireTimeout)
			require.Equal(t, []string{first.Monitor}, c.Machines.WitnessInSyncNames())
			c.Machines.Heal()
			c.Machines.WaitWitnessHealthy()
			require.Less(t, loads[first].RequireNoFailure(t), maxPowerLossPause)
			timeUntilServed(c, loads[first.Other()])
			loads[first.Other()].Stop()
			c.Verify()
		})
	}
}

func TestWitness_NotNeededWhileBothMachinesRun(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
		m := c.Machines.PlacePrimary(true)
		before, l := c.MapStatus(), c.Clients.StartLoadAt(m.Other())
		c.Machines.PartitionFromBucket(framework.BothMachines()...)
		time.Sleep(witness.ReadInterval + witness.Timeout)
		require.Empty(t, changeRegistryAt(c, m))
		require.Equal(t, m.Monitor, c.Monitors.Leader())
		require.Equal(t, before.Version, c.MapStatus().Version)
		c.Nodes.Crash(m.Node)
		c.WaitInSync(m.Other().Node)
		c.Nodes.Start(m.Node)
		c.WaitReplicas()
		require.Less(t, l.RequireNoFailure(t), 250*time.Millisecond)

		c.Machines.PowerOff(m)
		c.Machines.PowerOff(m.Other())
		c.Machines.Start(m)
		time.Sleep(time.Second)
		c.Machines.Start(m.Other())
		c.Clients.MustPut("after", "v")
		c.Monitors.WaitReady(c.Monitors.Names()...)
		c.Verify()
	})
}

func TestWitness_HolderNeedsNoBucketUntilRestart(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
		survivor := c.Machines.PlacePrimary(true).Other()
		requireSurvives(c, survivor.Other())
		c.Machines.PartitionFromBucket(survivor)
		time.Sleep(witness.ReadInterval + acquireTimeout)
		require.Empty(t, changeRegistryAt(c, survivor))
		c.Nodes.Crash(survivor.Node)
		c.Nodes.Start(survivor.Node)
		c.Clients.MustPut("meanwhile", "v")

		c.Monitors.Crash(survivor.Monitor)
		c.Monitors.Start(survivor.Monitor)
		time.Sleep(acquireTimeout)
		require.Equal(t, problem.NoLeader, changeRegistryAt(c, survivor))
		c.Machines.HealBucket()
		c.Monitors.WaitReady(survivor.Monitor)
		require.Empty(t, changeRegistryAt(c, survivor))
		startAllAndVerify(c)
	})
}

// requireBlockedWithoutPeer powers off the running machine, starts the outdated one, and asserts that it does not serve.
func requireBlockedWithoutPeer(c *framework.Cluster, outdated framework.Machine) {
	c.T.Helper()
	c.Clients.MustPut("newer", "v")
	c.Machines.PowerOff(outdated.Other())
	c.Machines.Start(outdated)
	l := c.Clients.StartLoadAt(outdated)
	requireBlocked(c, l, acquireTimeout)
	require.Equal(c.T, []string{outdated.Other().Monitor}, c.Machines.WitnessInSyncNames())
	require.False(c.T, c.Monitors.Ready(outdated.Monitor))
	c.Machines.Start(outdated.Other())
	timeUntilServed(c, l)
	l.Stop()
}

func TestWitness_StaleMachineWaitsForPeer(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, framework.TwoMachines(), func(_ *testing.T, c *framework.Cluster) {
		outdated := c.Machines.PlacePrimary(true)
		requireSurvives(c, outdated)
		requireBlockedWithoutPeer(c, outdated)
		startAllAndVerify(c)
	})
}

func TestWitness_MachineWithEmptyDiskRejoins(t *testing.T) {
	t.Parallel()
	for _, down := range []time.Duration{0, 2 * time.Second} { // Before and after the peer acquires the witness.
		o := framework.TwoMachines()
		o.Monitor = framework.ShortReplaceDelay
		onTwoMachines(t, o, func(t *testing.T, c *framework.Cluster) {
			wipeFault := c.Machines.PlacePrimary(true)
			l := c.Clients.StartLoadAt(wipeFault.Other())
			time.Sleep(300 * time.Millisecond)
			c.Machines.PowerOff(wipeFault)
			c.Nodes.Wipe(wipeFault.Node)
			c.Monitors.Wipe(wipeFault.Monitor)
			time.Sleep(down)
			c.Machines.Start(wipeFault)
			c.Monitors.WaitReady(wipeFault.Monitor)
			c.Machines.WaitWitnessHealthy()
			require.Less(t, l.RequireNoFailure(t), maxPowerLossPause)
			requireSurvives(c, wipeFault.Other())
			c.CheckServed()
		})
	}
}

func TestWitness_DeletedObjectBlocksAcquisition(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
		lost := c.Machines.PlacePrimary(true)
		l := c.Clients.StartLoadAt(lost.Other())
		c.Machines.PowerOff(lost)
		c.Bucket.SetObjects(nil)
		requireBlocked(c, l, acquireTimeout)
		require.Empty(t, c.Machines.WitnessInSyncNames())
		c.Machines.Start(lost)
		c.Machines.WaitWitnessHealthy()
		l.Stop()

		requireSurvives(c, lost)
		c.Bucket.SetObjects(nil)
		time.Sleep(witness.ReadInterval + time.Second)
		require.Empty(t, changeRegistryAt(c, lost.Other()), "the witness holder should keep serving")
		startAllAndVerify(c)

		c.Bucket.SetObjects(nil)
		elapsed := timeUntil(c, "the witness object is recreated", func() bool { return len(c.Machines.WitnessInSyncNames()) == 2 })
		require.Less(t, elapsed, witness.ReadInterval+time.Second)
	})
}

// This test documents a design limitation: the object store must never lose an acknowledged write.
func TestWitness_RolledBackObjectCausesSplitBrain(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
		older := c.Bucket.Objects()
		c.Machines.Partition()
		timeUntil(c, "a monitor acquires the witness", func() bool { return len(c.Machines.WitnessInSyncNames()) == 1 })
		first := framework.MachineHosting(c.Machines.WitnessInSyncNames()[0])
		second := first.Other()
		require.Empty(t, c.HTTP.Put(framework.NodeAt(first.Node), "first", "v").Code())
		c.Machines.PartitionFromBucket(first) // Otherwise it might repair the object in time.
		c.Bucket.SetObjects(older)
		require.Empty(t, c.HTTP.Put(framework.NodeAt(second.Node), "second", "v").Code())
		require.Equal(t, http.StatusNotFound, c.HTTP.Get(framework.NodeAt(second.Node), "first").Status)
		require.Equal(t, http.StatusNotFound, c.HTTP.Get(framework.NodeAt(first.Node), "second").Status)
		c.Machines.PowerOff(first) // Raft cannot reconcile two leaders that committed different entries.
	})
}

func TestWitness_HolderRepairsRolledBackObject(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
		older, off := c.Bucket.Objects(), c.Machines.PlacePrimary(true)
		requireSurvives(c, off)
		awaitWitnessOperation(c, 1)
		time.Sleep(framework.BucketDelay) // Maximize the time until the next read.
		c.Bucket.SetObjects(older)
		elapsed := timeUntil(c, "the object is repaired", func() bool { return len(c.Machines.WitnessInSyncNames()) == 1 })
		require.Less(t, elapsed, witness.ReadInterval+3*framework.BucketDelay, "one read interval plus an acquire")
		requireBlockedWithoutPeer(c, off)
		startAllAndVerify(c)
	})
}

// Only a write reveals that the disk is full. The monitor must detect this before it acquires the witness.
func TestWitness_FullDiskDoesNotLockOutPeer(t *testing.T) {
	t.Parallel()
	for _, v := range allVictims() {
		t.Run(v.String(), func(t *testing.T) {
			onTwoMachines(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
				full := placeVictim(c, v)
				healthy := full.Other()
				time.Sleep(framework.LastWriteDelay)
				l := c.Clients.StartLoadAt(healthy)
				c.LogDisks[full.Monitor].Full.Store(true)
				if v.isPrimary {
					c.Nodes.Crash(full.Node)
				} else {
					c.Machines.Partition()
				}
				time.Sleep(acquireTimeout)
				require.Equal(t, []string{healthy.Monitor}, c.Machines.WitnessInSyncNames())
				require.Less(t, l.RequireNoFailure(t), 4*time.Second)
				c.Machines.Heal()
				time.Sleep(time.Second)
				require.Empty(t, changeRegistryAt(c, healthy))
				c.LogDisks[full.Monitor].Full.Store(false)
				startAllAndVerify(c)
			})
		})
	}
}

// A machine shuts down, and its tunnel stops first. Its monitor then reaches only the bucket, because even the local node
// uses the tunnel's address.
func TestWitness_StaysWithMachineThatCanServe(t *testing.T) {
	t.Parallel()
	for _, v := range allVictims() {
		t.Run(v.String(), func(t *testing.T) {
			onTwoMachines(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
				departing := placeVictim(c, v)
				survivor := departing.Other()
				l := c.Clients.StartLoadAt(survivor)

				c.Machines.Partition()
				c.Net.CutBoth(departing.Node, departing.Monitor)
				time.Sleep(2 * witness.NodeTimeout)

				require.Equal(t, []string{survivor.Monitor}, c.Machines.WitnessInSyncNames())
				require.Less(t, l.RequireNoFailure(t), maxPowerLossPause)
			})
		})
	}
}

// Recovery commands need a leader, even if no node is left.
func TestWitness_IsAcquiredWithoutNodes(t *testing.T) {
	t.Parallel()
	for _, v := range []victim{{isLeader: true}, {isLeader: false}} {
		t.Run(v.String(), func(t *testing.T) {
			onTwoMachines(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
				lost := placeVictim(c, v)
				c.Nodes.Crash(lost.Other().Node)
				c.Machines.PowerOff(lost)

				took := timeUntil(c, "the witness is acquired", func() bool { return len(c.Machines.WitnessInSyncNames()) == 1 })
				require.Greater(t, took, witness.NodeTimeout)
				require.Less(t, took, witness.NodeTimeout+witness.Timeout)
			})
		})
	}
}

func TestWitness_ToleratesMachineLoss(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
		c.LoadInterval = 50 * time.Millisecond
		lost := c.Machines.PlacePrimary(true)
		survivor := lost.Other()
		require.Equal(t, framework.NodeAt(lost.Name), c.NodeStatus(lost.Node).Address)
		require.Empty(t, c.Problems())
		l := c.Clients.StartLoadAt(survivor)
		time.Sleep(300 * time.Millisecond)
		c.Machines.PowerOff(lost)
		c.WaitInSync(survivor.Node)
		require.Equal(t, []string{survivor.Monitor}, c.Machines.WitnessInSyncNames())
		c.Machines.Start(lost)
		c.Machines.WaitWitnessHealthy()
		c.Machines.Reboot(lost, time.Second)
		c.Machines.WaitWitnessHealthy()
		require.Less(t, l.RequireNoFailure(t), 2*time.Second)

		c.Machines.PartitionFromBucket(lost)
		c.Machines.Partition()
		c.WaitInSync(survivor.Node)
		c.Machines.Heal()
		c.Machines.HealBucket()
		c.Machines.WaitWitnessHealthy()
		c.Verify()
	})
}
