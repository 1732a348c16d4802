package integration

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

	"understudy.example/monitor/witness"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// This file tests how two machines and a witness bucket respond to each kind of fault. Operator procedures are in
// witness_operations_test.go.

const (
	// maxPowerLossPause is the guaranteed maximum pause after a power loss, given a bucket latency of bucketDelay.
	maxPowerLossPause = 2 * time.Second
	// acquireTimeout is long enough for any eligible monitor to acquire the witness.
	acquireTimeout = 3 * witness.Timeout
)

// onTwoMachines runs a full-size scenario with LAN latencies and a light load.
func onTwoMachines(t *testing.T, o clusterOptions, scenario func(t *testing.T, c *cluster)) {
	t.Helper()
	testsize.FullOnly(t)
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.setLANLatency()
		c.loadInterval = 100 * time.Millisecond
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
func placeVictim(c *cluster, v victim) sharedMachine {
	m := c.placePrimary(v.isPrimary == v.isLeader)
	if !v.isPrimary {
		return m.other()
	}
	return m
}

// timeUntil returns how long it takes for ok to become true. It polls frequently, so ok must not send requests.
func timeUntil(c *cluster, what string, ok func() bool) time.Duration {
	c.t.Helper()
	start := time.Now()
	for ; !ok(); time.Sleep(pollInterval) {
		require.Less(c.t, time.Since(start), waitTimeout, what)
	}
	return time.Since(start)
}

// timeUntilServed returns how long it takes for a request of l to succeed.
func timeUntilServed(c *cluster, l *machineLoad) time.Duration {
	c.t.Helper()
	start := time.Now()
	return timeUntil(c, "a request succeeds", func() bool { return l.succeededSince(start) })
}

// requireBlocked asserts that no request of l succeeds for d, except those whose responses are already in flight.
func requireBlocked(c *cluster, l *machineLoad, d time.Duration) {
	c.t.Helper()
	since := time.Now().Add(pollInterval)
	time.Sleep(d)
	require.False(c.t, l.succeededSince(since), "unexpected successful request")
}

func bucketReads(c *cluster) int {
	reads, _ := c.bucket.Requests()
	return reads
}

func awaitIncrease(c *cluster, count func() int) {
	before := count()
	timeUntil(c, "a count increases", func() bool { return count() > before })
}

// awaitWitnessOperation waits for the event selected by kind: none, a read of the witness object, a generation
// increment, or a release write. It returns the window during which that operation is in flight or has just completed.
func awaitWitnessOperation(c *cluster, kind int) time.Duration {
	writes := func() int { _, n := c.bucket.Requests(); return n }
	leader := c.logDisks[c.leader()]
	generations := func() int { return int(leader.writes.Load()) }
	count := []func() int{nil, func() int { return bucketReads(c) }, generations, writes}[kind%4]
	if count == nil {
		return time.Second
	}
	time.Sleep(lastWriteDelay) // Let the object store self-tests and startup writes finish.
	awaitIncrease(c, count)
	return []time.Duration{0, 120, 500, 120}[kind%4] * time.Millisecond
}

// measurePauses runs trials for each victim, varying the timing and the use of TLS. fault injects a fault into one
// machine while both are under load, and returns the pause observed on the other. runsVariable sets the number of
// trials per victim, and -v prints the results. If runsVariable is unset, only the maxPowerLossPause guarantee is
// tested with every victim.
func measurePauses(
	t *testing.T, delay, limit time.Duration, fault func(c *cluster, faulty sharedMachine, other *machineLoad) time.Duration,
) {
	testsize.FullOnly(t)
	victims := allVictims()
	trials, err := strconv.Atoi(os.Getenv(runsVariable))
	if err != nil {
		trials = 1
	}
	if err != nil && limit != maxPowerLossPause {
		victims = []victim{{true, true}, {false, false}}
	}
	for i, v := range victims {
		var pauses []time.Duration
		for trial := range trials {
			o := twoMachines()
			o.monitor, o.secret = frequentGenerations, (i+trial)%5 == 0
			t.Run(fmt.Sprint(v, "/", trial), func(t *testing.T) {
				onTwoMachines(t, o, func(t *testing.T, c *cluster) {
					c.seed = uint64(i*trials + trial)
					c.bucket.SetFaults(fakebucket.Faults{Delay: delay})
					faulty := placeVictim(c, v)
					window := awaitWitnessOperation(c, i+trial) * (delay / bucketDelay)
					c.loadTarget, c.loadInterval = monitorAt(faulty.other().monitor), 20*time.Millisecond
					faultyLoad, other := c.startLoadAt(faulty), c.startLoadAt(faulty.other())
					time.Sleep(time.Duration(rand.New(rand.NewPCG(c.seed, 0)).Int64N(int64(window))))
					faultyLoad.cancel() // Its last requests may still be in flight.
					pause := fault(c, faulty, other)
					pauses = append(pauses, pause)
					require.Less(t, pause, limit)
					c.startMachine(faulty) // Completes the pending requests, whose results the ledger needs.
					faultyLoad.stop()
					c.checkServed()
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
func loseMachine(c *cluster, lost sharedMachine, other *machineLoad) time.Duration {
	c.t.Helper()
	c.powerOffMachine(lost)
	c.waitInSync(lost.other().node)
	timeUntilServed(c, other)
	require.Equal(c.t, []string{lost.other().monitor}, c.witnessInSyncNames())
	return other.requireNoFailure(c.t)
}

// requireSurvives powers off lost and asserts that the pause stays below maxPowerLossPause. The machine is left off.
func requireSurvives(c *cluster, lost sharedMachine) {
	c.t.Helper()
	c.loadTarget = monitorAt(lost.other().monitor)
	require.Less(c.t, loseMachine(c, lost, c.startLoadAt(lost.other())), maxPowerLossPause)
}

// startAllAndVerify starts all stopped processes, waits for the cluster to become healthy and verifies the replicas.
func startAllAndVerify(c *cluster) {
	c.t.Helper()
	for _, m := range bothMachines() {
		c.startMachine(m)
	}
	c.waitWitnessHealthy()
	c.verify()
}

// changeRegistryAt creates a map through m's monitor and returns the response code.
func changeRegistryAt(c *cluster, m sharedMachine) problem.Code {
	request := fmt.Sprintf(`{"name":"at-%d"}`, time.Now().UnixMilli())
	return c.http.send(http.MethodPost, monitorAt(m.monitor)+wire.PathMaps, request).code()
}

func TestWitness_PowerLossPausesUnderTwoSeconds(t *testing.T) {
	t.Parallel()
	measurePauses(t, bucketDelay, maxPowerLossPause, loseMachine)
}

func TestWitness_SlowBucketFailsNoRequest(t *testing.T) {
	t.Parallel()
	measurePauses(t, 800*time.Millisecond, 5*time.Second, loseMachine)
}

func TestWitness_ExcludesMachineWithHungDisk(t *testing.T) {
	t.Parallel()
	measurePauses(t, bucketDelay, 6*time.Second, func(c *cluster, faulty sharedMachine, other *machineLoad) time.Duration {
		c.stallDisk(faulty.node)
		c.hangLog(faulty.monitor)
		time.Sleep(time.Second)
		timeUntilServed(c, other)
		pause := other.requireNoFailure(c.t)
		require.Equal(c.t, []string{faulty.other().node}, c.http.clusterAt(c.loadTarget).Maps[0].InSync)
		require.Equal(c.t, []string{faulty.other().monitor}, c.witnessInSyncNames())
		return pause
	})
}

// The pause is measured from the bucket's recovery, which happens at the worst moment: just after the object store has
// dropped a read. That read must time out before the monitor can read again and acquire the witness.
func TestWitness_MachineLossDuringBucketOutage(t *testing.T) {
	t.Parallel()
	measurePauses(t, bucketDelay, 4*time.Second, func(c *cluster, faulty sharedMachine, other *machineLoad) time.Duration {
		c.bucket.SetFaults(fakebucket.Faults{Unavailable: true})
		time.Sleep(bucketDelay) // Let accepted requests complete.
		c.powerOffMachine(faulty)
		requireBlocked(c, other, time.Second+time.Duration(rand.New(rand.NewPCG(c.seed, 1)).Int64N(int64(8*time.Second))))
		awaitIncrease(c, func() int { return bucketReads(c) })
		c.logs.logAction("the bucket is back")
		c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay})
		defer other.stop()
		return timeUntilServed(c, other)
	})
}

func TestWitness_OneMachineServesAfterPartition(t *testing.T) {
	t.Parallel()
	for _, withLeader := range []bool{true, false} {
		onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
			m := c.placePrimary(withLeader)
			loads := map[sharedMachine]*machineLoad{m: c.startLoadAt(m), m.other(): c.startLoadAt(m.other())}
			time.Sleep(300 * time.Millisecond)
			c.partitionMachines()
			timeUntil(c, "a monitor acquires the witness", func() bool { return len(c.witnessInSyncNames()) == 1 })
			first := machineHosting(c.witnessInSyncNames()[0])
			requireBlocked(c, loads[first.other()], acquireTimeout)
			require.Equal(t, []string{first.monitor}, c.witnessInSyncNames())
			c.healMachines()
			c.waitWitnessHealthy()
			require.Less(t, loads[first].requireNoFailure(t), maxPowerLossPause)
			timeUntilServed(c, loads[first.other()])
			loads[first.other()].stop()
			c.verify()
		})
	}
}

func TestWitness_NotNeededWhileBothMachinesRun(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
		m := c.placePrimary(true)
		before, l := c.mapStatus(), c.startLoadAt(m.other())
		c.partitionFromBucket(bothMachines()...)
		time.Sleep(witness.ReadInterval + witness.Timeout)
		require.Empty(t, changeRegistryAt(c, m))
		require.Equal(t, m.monitor, c.leader())
		require.Equal(t, before.Version, c.mapStatus().Version)
		c.crash(m.node)
		c.waitInSync(m.other().node)
		c.start(m.node)
		c.waitReplicas()
		require.Less(t, l.requireNoFailure(t), 250*time.Millisecond)

		c.powerOffMachine(m)
		c.powerOffMachine(m.other())
		c.startMachine(m)
		time.Sleep(time.Second)
		c.startMachine(m.other())
		c.mustPut("after", "v")
		c.waitReady(c.monitorNames()...)
		c.verify()
	})
}

func TestWitness_HolderNeedsNoBucketUntilRestart(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
		survivor := c.placePrimary(true).other()
		requireSurvives(c, survivor.other())
		c.partitionFromBucket(survivor)
		time.Sleep(witness.ReadInterval + acquireTimeout)
		require.Empty(t, changeRegistryAt(c, survivor))
		c.crash(survivor.node)
		c.start(survivor.node)
		c.mustPut("meanwhile", "v")

		c.crashMonitor(survivor.monitor)
		c.startMonitor(survivor.monitor)
		time.Sleep(acquireTimeout)
		require.Equal(t, problem.NoLeader, changeRegistryAt(c, survivor))
		c.healBucket()
		c.waitReady(survivor.monitor)
		require.Empty(t, changeRegistryAt(c, survivor))
		startAllAndVerify(c)
	})
}

// requireBlockedWithoutPeer powers off the running machine, starts the outdated one, and asserts that it does not serve.
func requireBlockedWithoutPeer(c *cluster, outdated sharedMachine) {
	c.t.Helper()
	c.mustPut("newer", "v")
	c.powerOffMachine(outdated.other())
	c.startMachine(outdated)
	l := c.startLoadAt(outdated)
	requireBlocked(c, l, acquireTimeout)
	require.Equal(c.t, []string{outdated.other().monitor}, c.witnessInSyncNames())
	require.False(c.t, c.ready(outdated.monitor))
	c.startMachine(outdated.other())
	timeUntilServed(c, l)
	l.stop()
}

func TestWitness_StaleMachineWaitsForPeer(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, twoMachines(), func(_ *testing.T, c *cluster) {
		outdated := c.placePrimary(true)
		requireSurvives(c, outdated)
		requireBlockedWithoutPeer(c, outdated)
		startAllAndVerify(c)
	})
}

func TestWitness_MachineWithEmptyDiskRejoins(t *testing.T) {
	t.Parallel()
	for _, down := range []time.Duration{0, 2 * time.Second} { // Before and after the peer acquires the witness.
		o := twoMachines()
		o.monitor = shortReplaceDelay
		onTwoMachines(t, o, func(t *testing.T, c *cluster) {
			wipeFault := c.placePrimary(true)
			l := c.startLoadAt(wipeFault.other())
			time.Sleep(300 * time.Millisecond)
			c.powerOffMachine(wipeFault)
			c.wipe(wipeFault.node)
			c.wipeMonitor(wipeFault.monitor)
			time.Sleep(down)
			c.startMachine(wipeFault)
			c.waitReady(wipeFault.monitor)
			c.waitWitnessHealthy()
			require.Less(t, l.requireNoFailure(t), maxPowerLossPause)
			requireSurvives(c, wipeFault.other())
			c.checkServed()
		})
	}
}

func TestWitness_DeletedObjectBlocksAcquisition(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
		lost := c.placePrimary(true)
		l := c.startLoadAt(lost.other())
		c.powerOffMachine(lost)
		c.bucket.SetObjects(nil)
		requireBlocked(c, l, acquireTimeout)
		require.Empty(t, c.witnessInSyncNames())
		c.startMachine(lost)
		c.waitWitnessHealthy()
		l.stop()

		requireSurvives(c, lost)
		c.bucket.SetObjects(nil)
		time.Sleep(witness.ReadInterval + time.Second)
		require.Empty(t, changeRegistryAt(c, lost.other()), "the witness holder should keep serving")
		startAllAndVerify(c)

		c.bucket.SetObjects(nil)
		elapsed := timeUntil(c, "the witness object is recreated", func() bool { return len(c.witnessInSyncNames()) == 2 })
		require.Less(t, elapsed, witness.ReadInterval+time.Second)
	})
}

// This test documents a design limitation: the object store must never lose an acknowledged write.
func TestWitness_RolledBackObjectCausesSplitBrain(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
		older := c.bucket.Objects()
		c.partitionMachines()
		timeUntil(c, "a monitor acquires the witness", func() bool { return len(c.witnessInSyncNames()) == 1 })
		first := machineHosting(c.witnessInSyncNames()[0])
		second := first.other()
		require.Empty(t, c.http.put(address(first.node), "first", "v").code())
		c.partitionFromBucket(first) // Otherwise it might repair the object in time.
		c.bucket.SetObjects(older)
		require.Empty(t, c.http.put(address(second.node), "second", "v").code())
		require.Equal(t, http.StatusNotFound, c.http.get(address(second.node), "first").status)
		require.Equal(t, http.StatusNotFound, c.http.get(address(first.node), "second").status)
		c.powerOffMachine(first) // Raft cannot reconcile two leaders that committed different entries.
	})
}

func TestWitness_HolderRepairsRolledBackObject(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
		older, off := c.bucket.Objects(), c.placePrimary(true)
		requireSurvives(c, off)
		awaitWitnessOperation(c, 1)
		time.Sleep(bucketDelay) // Maximize the time until the next read.
		c.bucket.SetObjects(older)
		elapsed := timeUntil(c, "the object is repaired", func() bool { return len(c.witnessInSyncNames()) == 1 })
		require.Less(t, elapsed, witness.ReadInterval+3*bucketDelay, "one read interval plus an acquire")
		requireBlockedWithoutPeer(c, off)
		startAllAndVerify(c)
	})
}

// Only a write reveals that the disk is full. The monitor must detect this before it acquires the witness.
func TestWitness_FullDiskDoesNotLockOutPeer(t *testing.T) {
	t.Parallel()
	for _, v := range allVictims() {
		t.Run(v.String(), func(t *testing.T) {
			onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
				full := placeVictim(c, v)
				healthy := full.other()
				time.Sleep(lastWriteDelay)
				l := c.startLoadAt(healthy)
				c.logDisks[full.monitor].full.Store(true)
				if v.isPrimary {
					c.crash(full.node)
				} else {
					c.partitionMachines()
				}
				time.Sleep(acquireTimeout)
				require.Equal(t, []string{healthy.monitor}, c.witnessInSyncNames())
				require.Less(t, l.requireNoFailure(t), 4*time.Second)
				c.healMachines()
				time.Sleep(time.Second)
				require.Empty(t, changeRegistryAt(c, healthy))
				c.logDisks[full.monitor].full.Store(false)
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
			onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
				departing := placeVictim(c, v)
				survivor := departing.other()
				l := c.startLoadAt(survivor)

				c.partitionMachines()
				c.net.CutBoth(departing.node, departing.monitor)
				time.Sleep(2 * witness.NodeTimeout)

				require.Equal(t, []string{survivor.monitor}, c.witnessInSyncNames())
				require.Less(t, l.requireNoFailure(t), maxPowerLossPause)
			})
		})
	}
}

// Recovery commands need a leader, even if no node is left.
func TestWitness_IsAcquiredWithoutNodes(t *testing.T) {
	t.Parallel()
	for _, v := range []victim{{isLeader: true}, {isLeader: false}} {
		t.Run(v.String(), func(t *testing.T) {
			onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
				lost := placeVictim(c, v)
				c.crash(lost.other().node)
				c.powerOffMachine(lost)

				took := timeUntil(c, "the witness is acquired", func() bool { return len(c.witnessInSyncNames()) == 1 })
				require.Greater(t, took, witness.NodeTimeout)
				require.Less(t, took, witness.NodeTimeout+witness.Timeout)
			})
		})
	}
}
