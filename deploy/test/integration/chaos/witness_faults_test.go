package chaos

import (
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/wire"
)

// addWitnessBody is the body of the admin request that adds the witness.
const addWitnessBody = `{"name":"` + framework.WitnessName + `","address":"` + framework.BucketURL + `"}`

// machineFault injects a fault, usually into one machine, and returns a function that heals it. Faults overlap, so each
// must be valid in any state, and healing one may heal others early.
type machineFault func(c *witnessChaos, m framework.Machine) (heal func())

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

func (c *witnessChaos) randomMachine() framework.Machine { return pick(c, framework.BothMachines()...) }

func (c *witnessChaos) randomDuration(d time.Duration) time.Duration {
	return time.Duration(c.rng.Int64N(int64(d)))
}

// injectTemporarily injects a fault and schedules its end after a random delay. Half of the delays are comparable to
// the monitors' timeouts.
func (c *witnessChaos) injectTemporarily(fault machineFault, m framework.Machine) {
	c.scheduleRepair(c.inject(fault, m))
}

// inject injects a fault, which the caller must heal.
func (c *witnessChaos) inject(fault machineFault, m framework.Machine) (heal func()) {
	for _, name := range c.Monitors.Names() {
		if p := c.Monitors.ByName[name]; !p.Running() && !c.isDown[name] {
			require.FailNow(c.T, "monitor exited unexpectedly", "%s: %v", name, p.Err)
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
func (c *witnessChaos) rollingReboot(first framework.Machine) {
	for _, m := range []framework.Machine{first, first.Other()} {
		start := c.inject((*witnessChaos).shutDown, m)
		c.advance(c.randomDuration(2 * time.Second))
		start()
		for deadline := time.Now().Add(c.randomDuration(5 * time.Second)); time.Now().Before(deadline) && !c.Monitors.Ready(m.Monitor); {
			c.advance(200 * time.Millisecond)
		}
	}
}

// swapMachines lets one machine continue alone and then runs only the other, which may be missing changes.
func (c *witnessChaos) swapMachines(m framework.Machine) {
	start := c.inject((*witnessChaos).injectPowerLoss, m)
	c.advance(c.randomDuration(4 * time.Second))
	c.injectTemporarily((*witnessChaos).injectPowerLoss, m.Other())
	start()
}

// interruptAcquire separates the monitors and disrupts the resulting acquire. They may reconnect while it is in
// progress.
func (c *witnessChaos) interruptAcquire(m framework.Machine) {
	heal := c.inject(c.randomPartition(), m)
	c.interrupt(pick(c, objectRead, acquireWrite, acquireWrite))
	if c.rng.IntN(2) == 0 {
		heal()
	} else {
		c.scheduleRepair(heal)
	}
}

// interruptRelease separates the monitors long enough for an acquire, and disrupts the release after they reconnect.
func (c *witnessChaos) interruptRelease(m framework.Machine) {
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
			c.Logs.LogAction(fmt.Sprintf("%s sends a request: %s", r.from.Monitor, kind))
			if f := pick(c, c.delayedWriteFaults(), c.delayedWriteFaults(), fakebucket.Faults{DropWriteResponses: true}, c.store); f != c.store {
				before := c.store
				c.faults++
				c.setStore(f)
				time.Sleep(time.Millisecond) // Let the request arrive.
				c.setStore(before)
			}
			time.Sleep(c.randomDuration(c.delay * 3 / 2))
			c.injectTemporarily(pick(c, c.randomPartition(), pick(c, suddenFaults()...)), pick(c, r.from, r.from.Other()))
			return
		}
	}
}

// markDown marks m's monitor as deliberately down and returns a function that restarts m's processes.
func (c *witnessChaos) markDown(m framework.Machine) func() {
	c.isDown[m.Monitor] = true
	return func() {
		c.isDown[m.Monitor] = false
		c.Machines.Start(m)
	}
}

func (c *witnessChaos) injectPowerLoss(m framework.Machine) func() {
	c.Machines.PowerOff(m)
	return c.markDown(m)
}

func (c *witnessChaos) shutDown(m framework.Machine) func() {
	c.Machines.ShutDown(m)
	return c.markDown(m)
}

func (c *witnessChaos) killMonitor(m framework.Machine) func() {
	if c.Monitors.ByName[m.Monitor].Running() {
		c.Monitors.Crash(m.Monitor)
	}
	return c.markDown(m)
}

func (c *witnessChaos) shutDownMonitor(m framework.Machine) func() {
	c.Logs.LogAction(m.Monitor + " is shutting down")
	c.Monitors.Stop(m.Monitor)
	return c.markDown(m)
}

func (c *witnessChaos) killNode(m framework.Machine) func() {
	if c.Nodes.ByName[m.Node].Running() {
		c.Nodes.Crash(m.Node)
	}
	return func() { c.Revive(m.Node) }
}

// wipeLog wipes a monitor's disk. From then on its peer must remain in the witness object, or no monitor could ever be
// elected again. The peer must therefore be listed now, no delayed write may be in flight, and the object must not be
// deleted.
func (c *witnessChaos) wipeLog(m framework.Machine) func() {
	time.Sleep(maxFaultDuration)
	c.awaitHealthy()
	start := c.injectPowerLoss(m)
	c.Logs.LogAction(m.Monitor + " loses its disk")
	c.Monitors.Wipe(m.Monitor)
	return start
}

func (c *witnessChaos) freezeRandom(m framework.Machine) func() {
	names := pick(c, m.Processes(), []string{m.Monitor}, []string{m.Node})
	for _, name := range names {
		c.Freeze(name)
	}
	return func() {
		for _, name := range names {
			c.Unfreeze(name)
		}
	}
}

// injectLogFault makes a monitor's disk hang, slow down or reject writes.
func (c *witnessChaos) injectLogFault(m framework.Machine) func() {
	disk := c.LogDisks[m.Monitor]
	if c.rng.IntN(3) == 0 {
		c.Logs.LogAction("the log of " + m.Monitor + " turns read-only")
		disk.ReadOnly.Store(true)
	} else {
		c.Disks.SlowLogs(pick(c, framework.HungLatency, c.randomDuration(time.Second)), m.Monitor)
	}
	return func() {
		c.Logs.LogAction("the log of " + m.Monitor + " works again")
		disk.ReadOnly.Store(false)
		disk.Latency.Store(0)
	}
}

func (c *witnessChaos) partitionLink(framework.Machine) func() {
	c.Machines.Partition()
	return c.Machines.Heal
}

func (c *witnessChaos) partitionOneWay(m framework.Machine) func() {
	c.Logs.LogAction("nothing from machine " + m.Name + " arrives at the other")
	for _, from := range m.Processes() {
		for _, to := range m.Other().Processes() {
			c.Net.Cut(from, to)
		}
	}
	return c.Machines.Heal
}

// partitionMonitors partitions only the monitors from each other. Each can still reach both nodes.
func (c *witnessChaos) partitionMonitors(m framework.Machine) func() {
	c.Logs.LogAction("the monitors are partitioned")
	c.Net.CutBoth(m.Monitor, m.Other().Monitor)
	return c.Machines.Heal
}

func (c *witnessChaos) loseSegments(framework.Machine) func() {
	c.Logs.LogAction("the link between the machines is lossy")
	framework.BetweenMachines(func(x, y string) {
		c.Network.SetLink(x, y, memnet.Link{Delay: time.Millisecond, Jitter: 50 * time.Millisecond, Loss: 0.3})
	})
	return func() {
		c.Logs.LogAction("the link between the machines is no longer lossy")
		c.Network.SetLANLatency()
	}
}

// partitionFromStore partitions m from the object store, or drops only the responses.
func (c *witnessChaos) partitionFromStore(m framework.Machine) func() {
	if c.rng.IntN(2) == 0 {
		c.Machines.PartitionFromBucket(m)
	} else {
		c.Logs.LogAction("object store responses are dropped for machine " + m.Name)
		c.Net.Cut(framework.BucketHost, m.Monitor)
	}
	return c.Machines.HealBucket
}

func (c *witnessChaos) injectStoreFault(framework.Machine) func() {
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
	c.Logs.LogAction(fmt.Sprintf("object store faults: %+v", f))
	c.Bucket.SetFaults(f)
}

func (c *witnessChaos) deleteObject(framework.Machine) func() {
	if !c.preserveObject {
		c.Logs.LogAction("all objects are deleted")
		c.Bucket.SetObjects(nil)
	}
	return func() {}
}

// removeAndAddWitness requests the removal of the witness and later adds it back. Either request may be rejected or
// interrupted.
func (c *witnessChaos) removeAndAddWitness(m framework.Machine) func() {
	c.adminAt(m.Monitor, http.MethodDelete, wire.PathMonitors+"/"+framework.WitnessName, "")
	return func() { c.adminAt(m.Monitor, http.MethodPost, wire.PathMonitors, addWitnessBody) }
}
