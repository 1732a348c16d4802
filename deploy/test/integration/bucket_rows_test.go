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

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/witness"
	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// This file has what happens to two machines and a bucket after each kind of fault. bucket_operation_test.go has what
// operators do.

const (
	// bucketPause is the promised limit of a pause after a power cut, if each request to the bucket takes bucketDelay.
	bucketPause = 2 * time.Second
	// acquireTimeout is the time after which a monitor that could take has done so.
	acquireTimeout = 3 * witness.Timeout
)

// onTwoMachines runs a scenario of the full size on a local network, with loads that cost little.
func onTwoMachines(t *testing.T, o clusterOptions, scenario func(t *testing.T, c *cluster)) {
	t.Helper()
	testsize.FullOnly(t)
	withCluster(t, o, func(t *testing.T, c *cluster) {
		c.lanLinks()
		c.pace = 100 * time.Millisecond
		scenario(t, c)
	})
}

// victim says which roles the machine has that a fault hits.
type victim struct{ isPrimary, isLeader bool }

func allVictims() []victim {
	return []victim{{true, true}, {false, true}, {true, false}, {false, false}}
}

func (v victim) String() string { return fmt.Sprintf("primary=%t,leader=%t", v.isPrimary, v.isLeader) }

// placeVictim returns a machine that has these roles.
func (c *cluster) placeVictim(v victim) sharedMachine {
	m := c.placePrimary(v.isPrimary == v.isLeader)
	if !v.isPrimary {
		return m.other()
	}
	return m
}

// timeUntil returns how long a condition takes to hold. It looks often, so the condition must make no request.
func (c *cluster) timeUntil(what string, ok func() bool) time.Duration {
	c.t.Helper()
	began := time.Now()
	for ; !ok(); time.Sleep(pollInterval) {
		require.Less(c.t, time.Since(began), waitTimeout, what)
	}
	return time.Since(began)
}

// timeUntilServed returns how long it takes until a request of a load succeeds.
func (c *cluster) timeUntilServed(l *machineLoad) time.Duration {
	c.t.Helper()
	began := time.Now()
	return c.timeUntil("a request succeeds", func() bool { return l.servedSince(began) })
}

// requireWaits requires that no request of a load succeeds for a while, besides those whose answers are under way.
func (c *cluster) requireWaits(l *machineLoad, d time.Duration) {
	c.t.Helper()
	since := time.Now().Add(pollInterval)
	time.Sleep(d)
	require.False(c.t, l.servedSince(since), "a request has succeeded")
}

func (c *cluster) bucketReads() int {
	reads, _ := c.bucket.Requests()
	return reads
}

func (c *cluster) awaitIncrease(count func() int) {
	before := count()
	c.timeUntil("a count increases", func() bool { return count() > before })
}

// awaitMoment waits for one of four kinds of moments: any, a read of the object, a stamp, or the write of a share. It
// returns a time after which what has begun is still under way, or has just ended.
func (c *cluster) awaitMoment(kind int) time.Duration {
	writes := func() int { _, n := c.bucket.Requests(); return n }
	leader := c.logDisks[c.leader()]
	generations := func() int { return int(leader.writes.Load()) }
	count := []func() int{nil, c.bucketReads, generations, writes}[kind%4]
	if count == nil {
		return time.Second
	}
	time.Sleep(lastWriteDelay) // The tests of the store and the writes of the start are over.
	c.awaitIncrease(count)
	return []time.Duration{0, 120, 500, 120}[kind%4] * time.Millisecond
}

// measurePauses runs trials for each victim, at different moments and with or without encryption. fault hits a machine
// while both have clients, and returns the pause at the other. runsVariable sets the number of trials for each victim,
// and -v prints the results. Without it, only the promise of bucketPause is tried with all victims.
func measurePauses(
	t *testing.T, delay, limit time.Duration, fault func(c *cluster, hit sharedMachine, other *machineLoad) time.Duration,
) {
	testsize.FullOnly(t)
	victims := allVictims()
	trials, err := strconv.Atoi(os.Getenv(runsVariable))
	if err != nil {
		trials = 1
	}
	if err != nil && limit != bucketPause {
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
					hit := c.placeVictim(v)
					within := c.awaitMoment(i+trial) * (delay / bucketDelay)
					c.via, c.pace = monitorAt(hit.other().monitor), 20*time.Millisecond
					own, other := c.startLoadAt(hit), c.startLoadAt(hit.other())
					time.Sleep(time.Duration(rand.New(rand.NewPCG(c.seed, 0)).Int64N(int64(within))))
					own.cancel() // Its last requests may be under way.
					pause := fault(c, hit, other)
					pauses = append(pauses, pause)
					require.Less(t, pause, limit)
					c.startMachine(hit) // That ends the requests which still wait for it. The ledger needs their results.
					own.stop()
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

// loseMachine cuts the power of a machine, and returns the pause of the other's clients, none of whose requests may fail.
func (c *cluster) loseMachine(lost sharedMachine, other *machineLoad) time.Duration {
	c.t.Helper()
	c.powerOffMachine(lost)
	c.waitInSync(lost.other().node)
	c.timeUntilServed(other)
	require.Equal(c.t, []string{lost.other().monitor}, c.namesInObject())
	return other.requireNoFailure(c.t)
}

// requireSurvives requires that the promise holds for a power cut of a machine, which stays off.
func (c *cluster) requireSurvives(lost sharedMachine) {
	c.t.Helper()
	c.via = monitorAt(lost.other().monitor)
	require.Less(c.t, c.loseMachine(lost, c.startLoadAt(lost.other())), bucketPause)
}

// startAllAndVerify starts all that does not run, waits until all is well, and checks the copies.
func (c *cluster) startAllAndVerify() {
	c.t.Helper()
	for _, m := range bothMachines() {
		c.startMachine(m)
	}
	c.waitWitnessHealthy()
	c.verify()
}

// changeRegistryAt has a monitor create a map, and returns the code of its answer.
func (c *cluster) changeRegistryAt(m sharedMachine) problem.Code {
	order := fmt.Sprintf(`{"name":"at-%d"}`, time.Now().UnixMilli())
	return c.http.send(http.MethodPost, monitorAt(m.monitor)+wire.PathMaps, order).code()
}

func TestWitness_PowerLossPausesUnderTwoSeconds(t *testing.T) {
	t.Parallel()
	measurePauses(t, bucketDelay, bucketPause, (*cluster).loseMachine)
}

func TestWitness_SlowBucketFailsNoRequest(t *testing.T) {
	t.Parallel()
	measurePauses(t, 800*time.Millisecond, 5*time.Second, (*cluster).loseMachine)
}

func TestWitness_ExcludesMachineWithHungDisk(t *testing.T) {
	t.Parallel()
	measurePauses(t, bucketDelay, 6*time.Second, func(c *cluster, hit sharedMachine, other *machineLoad) time.Duration {
		c.stallDisk(hit.node)
		c.hangLog(hit.monitor)
		time.Sleep(time.Second)
		c.timeUntilServed(other)
		pause := other.requireNoFailure(c.t)
		require.Equal(c.t, []string{hit.other().node}, c.http.clusterAt(c.via).Maps[0].InSync)
		require.Equal(c.t, []string{hit.other().monitor}, c.namesInObject())
		return pause
	})
}

// The pause is measured from the bucket's return. That comes at the worst moment: the store has just dropped a read.
// That read must time out, and then a read and a take follow.
func TestWitness_MachineLossDuringBucketOutage(t *testing.T) {
	t.Parallel()
	measurePauses(t, bucketDelay, 4*time.Second, func(c *cluster, hit sharedMachine, other *machineLoad) time.Duration {
		c.bucket.SetFaults(fakebucket.Faults{Away: true})
		time.Sleep(bucketDelay) // What the store had accepted is done.
		c.powerOffMachine(hit)
		c.requireWaits(other, time.Second+time.Duration(rand.New(rand.NewPCG(c.seed, 1)).Int64N(int64(8*time.Second))))
		c.awaitIncrease(c.bucketReads)
		c.logs.note("the bucket is back")
		c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay})
		defer other.stop()
		return c.timeUntilServed(other)
	})
}

func TestWitness_OneMachineServesAfterPartition(t *testing.T) {
	t.Parallel()
	for _, withLeader := range []bool{true, false} {
		onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
			m := c.placePrimary(withLeader)
			loads := map[sharedMachine]*machineLoad{m: c.startLoadAt(m), m.other(): c.startLoadAt(m.other())}
			time.Sleep(300 * time.Millisecond)
			c.cutMachines()
			c.timeUntil("a monitor takes", func() bool { return len(c.namesInObject()) == 1 })
			first := machineOf(c.namesInObject()[0])
			c.requireWaits(loads[first.other()], acquireTimeout)
			require.Equal(t, []string{first.monitor}, c.namesInObject())
			c.healMachines()
			c.waitWitnessHealthy()
			require.Less(t, loads[first].requireNoFailure(t), bucketPause)
			c.timeUntilServed(loads[first.other()])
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
		c.cutBucket(bothMachines()...)
		time.Sleep(witness.ReadInterval + witness.Timeout)
		require.Empty(t, c.changeRegistryAt(m))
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
		stays := c.placePrimary(true).other()
		c.requireSurvives(stays.other())
		c.cutBucket(stays)
		time.Sleep(witness.ReadInterval + acquireTimeout)
		require.Empty(t, c.changeRegistryAt(stays))
		c.crash(stays.node)
		c.start(stays.node)
		c.mustPut("meanwhile", "v")

		c.crashMonitorOf(stays.monitor)
		c.startMonitorOf(stays.monitor)
		time.Sleep(acquireTimeout)
		require.Equal(t, problem.NoLeader, c.changeRegistryAt(stays))
		c.healBucket()
		c.waitReady(stays.monitor)
		require.Empty(t, c.changeRegistryAt(stays))
		c.startAllAndVerify()
	})
}

// requireWaitsAlone cuts the power of the machine that runs, and starts the outdated one. That must not serve.
func (c *cluster) requireWaitsAlone(outdated sharedMachine) {
	c.t.Helper()
	c.mustPut("newer", "v")
	c.powerOffMachine(outdated.other())
	c.startMachine(outdated)
	l := c.startLoadAt(outdated)
	c.requireWaits(l, acquireTimeout)
	require.Equal(c.t, []string{outdated.other().monitor}, c.namesInObject())
	require.False(c.t, c.ready(outdated.monitor))
	c.startMachine(outdated.other())
	c.timeUntilServed(l)
	l.stop()
}

func TestWitness_StaleMachineWaitsForPeer(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, twoMachines(), func(_ *testing.T, c *cluster) {
		outdated := c.placePrimary(true)
		c.requireSurvives(outdated)
		c.requireWaitsAlone(outdated)
		c.startAllAndVerify()
	})
}

func TestWitness_MachineWithEmptyDiskRejoins(t *testing.T) {
	t.Parallel()
	for _, down := range []time.Duration{0, 2 * time.Second} { // The other monitor has taken, or not yet.
		o := twoMachines()
		o.monitor = shortNameDelay
		onTwoMachines(t, o, func(t *testing.T, c *cluster) {
			emptied := c.placePrimary(true)
			l := c.startLoadAt(emptied.other())
			time.Sleep(300 * time.Millisecond)
			c.powerOffMachine(emptied)
			c.wipe(emptied.node)
			c.wipeMonitor(emptied.monitor)
			time.Sleep(down)
			c.startMachine(emptied)
			c.waitReady(emptied.monitor)
			c.waitWitnessHealthy()
			require.Less(t, l.requireNoFailure(t), bucketPause)
			c.requireSurvives(emptied.other())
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
		c.requireWaits(l, acquireTimeout)
		require.Empty(t, c.namesInObject())
		c.startMachine(lost)
		c.waitWitnessHealthy()
		l.stop()

		c.requireSurvives(lost)
		c.bucket.SetObjects(nil)
		time.Sleep(witness.ReadInterval + time.Second)
		require.Empty(t, c.changeRegistryAt(lost.other()), "a monitor that holds goes on")
		c.startAllAndVerify()

		c.bucket.SetObjects(nil)
		took := c.timeUntil("the object is back", func() bool { return len(c.namesInObject()) == 2 })
		require.Less(t, took, witness.ReadInterval+time.Second)
	})
}

// This is the limit of the design: the store must keep each write that it has confirmed.
func TestWitness_RolledBackObjectCausesSplitBrain(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
		older := c.bucket.Objects()
		c.cutMachines()
		c.timeUntil("a monitor takes", func() bool { return len(c.namesInObject()) == 1 })
		first := machineOf(c.namesInObject()[0])
		second := first.other()
		require.Empty(t, c.http.put(address(first.node), "first", "v").code())
		c.cutBucket(first) // Otherwise it may repair the object in time.
		c.bucket.SetObjects(older)
		require.Empty(t, c.http.put(address(second.node), "second", "v").code())
		require.Equal(t, http.StatusNotFound, c.http.get(address(second.node), "first").status)
		require.Equal(t, http.StatusNotFound, c.http.get(address(first.node), "second").status)
		c.powerOffMachine(first) // Raft is not made for two leaders that have committed different entries.
	})
}

func TestWitness_HolderRepairsRolledBackObject(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
		older, off := c.bucket.Objects(), c.placePrimary(true)
		c.requireSurvives(off)
		c.awaitMoment(1)
		time.Sleep(bucketDelay) // The next read is as far away as it can be.
		c.bucket.SetObjects(older)
		took := c.timeUntil("the object is repaired", func() bool { return len(c.namesInObject()) == 1 })
		require.Less(t, took, witness.ReadInterval+3*bucketDelay, "the next read, and a take")
		c.requireWaitsAlone(off)
		c.startAllAndVerify()
	})
}

// Only a write shows that the disk is full. The monitor must find that out before it takes.
func TestWitness_FullDiskDoesNotLockOutPeer(t *testing.T) {
	t.Parallel()
	for _, v := range allVictims() {
		t.Run(v.String(), func(t *testing.T) {
			onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
				full := c.placeVictim(v)
				healthy := full.other()
				time.Sleep(lastWriteDelay)
				l := c.startLoadAt(healthy)
				c.logDisks[full.monitor].full.Store(true)
				if v.isPrimary {
					c.crash(full.node)
				} else {
					c.cutMachines()
				}
				time.Sleep(acquireTimeout)
				require.Equal(t, []string{healthy.monitor}, c.namesInObject())
				require.Less(t, l.requireNoFailure(t), 4*time.Second)
				c.healMachines()
				time.Sleep(time.Second)
				require.Empty(t, c.changeRegistryAt(healthy))
				c.logDisks[full.monitor].full.Store(false)
				c.startAllAndVerify()
			})
		})
	}
}
