package integration

import (
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/wire"
)

// addWitnessBody is the body of the admin request that adds the witness.
const addWitnessBody = `{"name":"` + witnessName + `","address":"` + bucketURL + `"}`

// machineFault injects a fault, usually into one machine, and returns a function that heals it. Faults overlap, so each
// must be valid in any state, and healing one may heal others early.
type machineFault func(c *witnessChaos, m sharedMachine) (heal func())

// repair is the scheduled end of a fault.
type repair struct {
	at   time.Time
	heal func()
}

// suddenFaults returns the faults that take effect instantly and can therefore interrupt an acquire or release.
// Duplicates increase a fault's probability.
func suddenFaults() []machineFault {
	return []machineFault{
		(*witnessChaos).injectPowerLoss, (*witnessChaos).injectPowerLoss, (*witnessChaos).killMonitor, (*witnessChaos).killNode,
		(*witnessChaos).freezeRandom, (*witnessChaos).partitionLink, (*witnessChaos).partitionLink, (*witnessChaos).partitionOneWay,
		(*witnessChaos).partitionMonitors, (*witnessChaos).loseSegments, (*witnessChaos).partitionFromStore, (*witnessChaos).injectStoreFault,
		(*witnessChaos).injectStoreFault, (*witnessChaos).deleteObject, (*witnessChaos).injectLogFault, (*witnessChaos).removeAndAddWitness,
	}
}

// injectFaults injects faults for one round and then heals them all.
func (c *witnessChaos) injectFaults() {
	c.preserveObject = c.rng.IntN(6) == 0
	if c.preserveObject {
		c.injectTemporarily((*witnessChaos).wipeLog, c.randomMachine())
	}
	for deadline := time.Now().Add(witnessRoundDuration); time.Now().Before(deadline); c.advance(c.randomDuration(4 * time.Second)) {
		switch m := c.randomMachine(); c.rng.IntN(12) {
		case 0:
			c.rollingReboot(m)
		case 1:
			c.swapMachines(m)
		case 2:
			c.injectTemporarily((*witnessChaos).shutDownMonitor, m)
		case 3, 4:
			c.interruptAcquire(m)
		case 5, 6:
			c.interruptRelease(m)
		default:
			c.injectTemporarily(pick(c, suddenFaults()...), m)
		}
	}
	for _, r := range c.repairs {
		r.heal()
	}
	c.repairs = nil
}

func pick[T any](c *witnessChaos, choices ...T) T { return choices[c.rng.IntN(len(choices))] }

func (c *witnessChaos) randomMachine() sharedMachine { return pick(c, bothMachines()...) }

func (c *witnessChaos) randomDuration(d time.Duration) time.Duration {
	return time.Duration(c.rng.Int64N(int64(d)))
}

// injectTemporarily injects a fault and schedules its end after a random delay. Half of the delays are comparable to
// the monitors' timeouts.
func (c *witnessChaos) injectTemporarily(fault machineFault, m sharedMachine) {
	c.scheduleRepair(c.inject(fault, m))
}

// inject injects a fault, which the caller must heal.
func (c *witnessChaos) inject(fault machineFault, m sharedMachine) (heal func()) {
	for _, name := range c.monitorNames() {
		if p := c.monitors[name]; !p.running() && !c.isDown[name] {
			require.FailNow(c.t, "monitor exited unexpectedly", "%s: %v", name, p.err)
		}
	}
	c.faults++
	return fault(c, m)
}

func (c *witnessChaos) scheduleRepair(heal func()) {
	c.repairs = append(c.repairs, repair{time.Now().Add(c.randomDuration(pick(c, 1500*time.Millisecond, maxFaultDuration))), heal})
	slices.SortStableFunc(c.repairs, func(x, y repair) int { return x.at.Compare(y.at) })
}

// advance sleeps for d, healing faults as they become due.
func (c *witnessChaos) advance(d time.Duration) {
	until := time.Now().Add(d)
	for len(c.repairs) > 0 && c.repairs[0].at.Before(until) {
		time.Sleep(time.Until(c.repairs[0].at))
		c.repairs[0].heal()
		c.repairs = c.repairs[1:]
	}
	time.Sleep(time.Until(until))
}

// rollingReboot reboots both machines, waiting at most a few seconds for the first to become ready.
func (c *witnessChaos) rollingReboot(first sharedMachine) {
	for _, m := range []sharedMachine{first, first.other()} {
		start := c.inject((*witnessChaos).shutDown, m)
		c.advance(c.randomDuration(2 * time.Second))
		start()
		for deadline := time.Now().Add(c.randomDuration(5 * time.Second)); time.Now().Before(deadline) && !c.ready(m.monitor); {
			c.advance(200 * time.Millisecond)
		}
	}
}

// swapMachines lets one machine continue alone and then runs only the other, which may be missing changes.
func (c *witnessChaos) swapMachines(m sharedMachine) {
	start := c.inject((*witnessChaos).injectPowerLoss, m)
	c.advance(c.randomDuration(4 * time.Second))
	c.injectTemporarily((*witnessChaos).injectPowerLoss, m.other())
	start()
}

// interruptAcquire separates the monitors and disrupts the resulting acquire. They may reconnect while it is in
// progress.
func (c *witnessChaos) interruptAcquire(m sharedMachine) {
	heal := c.inject(c.randomPartition(), m)
	c.interrupt(pick(c, objectRead, acquireWrite, acquireWrite))
	if c.rng.IntN(2) == 0 {
		heal()
	} else {
		c.scheduleRepair(heal)
	}
}

// interruptRelease separates the monitors long enough for an acquire, and disrupts the release after they reconnect.
func (c *witnessChaos) interruptRelease(m sharedMachine) {
	heal := c.inject(c.randomPartition(), m)
	c.advance(time.Second + c.randomDuration(2*time.Second))
	heal()
	c.interrupt(pick(c, objectRead, releaseWrite, releaseWrite))
}

func (c *witnessChaos) randomPartition() machineFault {
	return pick(c, (*witnessChaos).injectPowerLoss, (*witnessChaos).killMonitor, (*witnessChaos).partitionLink, (*witnessChaos).partitionMonitors)
}

// interrupt waits a few seconds for a request of the given kind. The object store may apply it late or lose the
// response, and another fault is injected while it is in flight or just afterwards.
func (c *witnessChaos) interrupt(kind requestKind) {
	for timeout := time.After(3 * time.Second); ; {
		select {
		case <-timeout:
			return
		case r := <-c.requests:
			if r.kind != kind {
				continue
			}
			c.logs.logAction(fmt.Sprintf("%s sends a request: %s", r.from.monitor, kind))
			if f := pick(c, c.delayedWriteFaults(), c.delayedWriteFaults(), fakebucket.Faults{DropWriteResponses: true}, c.store); f != c.store {
				before := c.store
				c.faults++
				c.setStore(f)
				time.Sleep(time.Millisecond) // Let the request arrive.
				c.setStore(before)
			}
			time.Sleep(c.randomDuration(c.delay * 3 / 2))
			c.injectTemporarily(pick(c, c.randomPartition(), pick(c, suddenFaults()...)), pick(c, r.from, r.from.other()))
			return
		}
	}
}

// markDown marks m's monitor as deliberately down and returns a function that restarts m's processes.
func (c *witnessChaos) markDown(m sharedMachine) func() {
	c.isDown[m.monitor] = true
	return func() {
		c.isDown[m.monitor] = false
		c.startMachine(m)
	}
}

func (c *witnessChaos) injectPowerLoss(m sharedMachine) func() {
	c.powerOffMachine(m)
	return c.markDown(m)
}

func (c *witnessChaos) shutDown(m sharedMachine) func() {
	c.shutDownMachine(m)
	return c.markDown(m)
}

func (c *witnessChaos) killMonitor(m sharedMachine) func() {
	if c.monitors[m.monitor].running() {
		c.crashMonitor(m.monitor)
	}
	return c.markDown(m)
}

func (c *witnessChaos) shutDownMonitor(m sharedMachine) func() {
	c.logs.logAction(m.monitor + " is shutting down")
	c.stopMonitor(m.monitor)
	return c.markDown(m)
}

func (c *witnessChaos) killNode(m sharedMachine) func() {
	if c.nodes[m.node].running() {
		c.crash(m.node)
	}
	return func() { c.revive(m.node) }
}

// wipeLog wipes a monitor's disk. From then on its peer must remain in the witness object, or no monitor could ever be
// elected again. The peer must therefore be listed now, no delayed write may be in flight, and the object must not be
// deleted.
func (c *witnessChaos) wipeLog(m sharedMachine) func() {
	time.Sleep(maxFaultDuration)
	c.awaitHealthy()
	start := c.injectPowerLoss(m)
	c.logs.logAction(m.monitor + " loses its disk")
	c.wipeMonitor(m.monitor)
	return start
}

func (c *witnessChaos) freezeRandom(m sharedMachine) func() {
	names := pick(c, m.processes(), []string{m.monitor}, []string{m.node})
	for _, name := range names {
		c.freeze(name)
	}
	return func() {
		for _, name := range names {
			c.unfreeze(name)
		}
	}
}

// injectLogFault makes a monitor's disk hang, slow down or reject writes.
func (c *witnessChaos) injectLogFault(m sharedMachine) func() {
	disk := c.logDisks[m.monitor]
	if c.rng.IntN(3) == 0 {
		c.logs.logAction("the log of " + m.monitor + " turns read-only")
		disk.readOnly.Store(true)
	} else {
		c.slowLogs(pick(c, hungLatency, c.randomDuration(time.Second)), m.monitor)
	}
	return func() {
		c.logs.logAction("the log of " + m.monitor + " works again")
		disk.readOnly.Store(false)
		disk.latency.Store(0)
	}
}

func (c *witnessChaos) partitionLink(sharedMachine) func() {
	c.partitionMachines()
	return c.healMachines
}

func (c *witnessChaos) partitionOneWay(m sharedMachine) func() {
	c.logs.logAction("nothing from machine " + m.name + " arrives at the other")
	for _, from := range m.processes() {
		for _, to := range m.other().processes() {
			c.net.Cut(from, to)
		}
	}
	return c.healMachines
}

// partitionMonitors partitions only the monitors from each other. Each can still reach both nodes.
func (c *witnessChaos) partitionMonitors(m sharedMachine) func() {
	c.logs.logAction("the monitors are partitioned")
	c.net.CutBoth(m.monitor, m.other().monitor)
	return c.healMachines
}

func (c *witnessChaos) loseSegments(sharedMachine) func() {
	c.logs.logAction("the link between the machines is lossy")
	betweenMachines(func(x, y string) {
		c.setLink(x, y, memnet.Link{Delay: time.Millisecond, Jitter: 50 * time.Millisecond, Loss: 0.3})
	})
	return func() {
		c.logs.logAction("the link between the machines is no longer lossy")
		c.setLANLatency()
	}
}

// partitionFromStore partitions m from the object store, or drops only the responses.
func (c *witnessChaos) partitionFromStore(m sharedMachine) func() {
	if c.rng.IntN(2) == 0 {
		c.partitionFromBucket(m)
	} else {
		c.logs.logAction("object store responses are dropped for machine " + m.name)
		c.net.Cut(bucketHost, m.monitor)
	}
	return c.healBucket
}

func (c *witnessChaos) injectStoreFault(sharedMachine) func() {
	c.setStore(pick(c, c.delayedWriteFaults(),
		fakebucket.Faults{Delay: c.randomDuration(3 * time.Second)}, fakebucket.Faults{Unavailable: true}, fakebucket.Faults{DropWriteResponses: true}))
	return func() { c.setStore(fakebucket.Faults{}) }
}

func (c *witnessChaos) delayedWriteFaults() fakebucket.Faults {
	return fakebucket.Faults{WriteDelay: c.randomDuration(maxFaultDuration - time.Second)}
}

// setStore sets the object store's faults, with a latency of at least c.delay.
func (c *witnessChaos) setStore(f fakebucket.Faults) {
	c.store = f
	f.Delay = max(f.Delay, c.delay)
	c.logs.logAction(fmt.Sprintf("object store faults: %+v", f))
	c.bucket.SetFaults(f)
}

func (c *witnessChaos) deleteObject(sharedMachine) func() {
	if !c.preserveObject {
		c.logs.logAction("all objects are deleted")
		c.bucket.SetObjects(nil)
	}
	return func() {}
}

// removeAndAddWitness requests the removal of the witness and later adds it back. Either request may be rejected or
// interrupted.
func (c *witnessChaos) removeAndAddWitness(m sharedMachine) func() {
	c.adminAt(m.monitor, http.MethodDelete, wire.PathMonitors+"/"+witnessName, "")
	return func() { c.adminAt(m.monitor, http.MethodPost, wire.PathMonitors, addWitnessBody) }
}
