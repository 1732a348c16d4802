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

// addBucketBody is the body of the admin request that adds the witness.
const addBucketBody = `{"name":"` + bucketName + `","address":"` + bucketURL + `"}`

// machineFault injects a fault, usually into one machine, and returns a function that heals it. Faults overlap, so each
// must be valid in any state, and healing one may heal others early.
type machineFault func(b *bucketChaos, m sharedMachine) (end func())

// repair is the scheduled end of a fault.
type repair struct {
	at  time.Time
	end func()
}

// suddenFaults returns the faults that take effect instantly and can therefore interrupt an acquire or release.
// Duplicates increase a fault's probability.
func suddenFaults() []machineFault {
	return []machineFault{
		(*bucketChaos).cutPower, (*bucketChaos).cutPower, (*bucketChaos).killMonitor, (*bucketChaos).killNode,
		(*bucketChaos).freezeSome, (*bucketChaos).cutLink, (*bucketChaos).cutLink, (*bucketChaos).cutOneWay,
		(*bucketChaos).cutMonitors, (*bucketChaos).loseSegments, (*bucketChaos).cutFromStore, (*bucketChaos).injectStoreFault,
		(*bucketChaos).injectStoreFault, (*bucketChaos).deleteObject, (*bucketChaos).injectLogFault, (*bucketChaos).removeAndAddBucket,
	}
}

// causeFaults injects faults for one round and then heals them all.
func (b *bucketChaos) causeFaults() {
	b.keepsObject = b.rng.IntN(6) == 0
	if b.keepsObject {
		b.begin((*bucketChaos).wipeLog, b.anyMachine())
	}
	for end := time.Now().Add(bucketRoundDuration); time.Now().Before(end); b.advance(b.upTo(4 * time.Second)) {
		switch m := b.anyMachine(); b.rng.IntN(12) {
		case 0:
			b.rollingReboot(m)
		case 1:
			b.swapMachines(m)
		case 2:
			b.begin((*bucketChaos).stopMonitor, m)
		case 3, 4:
			b.interruptAcquire(m)
		case 5, 6:
			b.interruptRelease(m)
		default:
			b.begin(pick(b, suddenFaults()...), m)
		}
	}
	for _, r := range b.repairs {
		r.end()
	}
	b.repairs = nil
}

func pick[T any](b *bucketChaos, of ...T) T { return of[b.rng.IntN(len(of))] }

func (b *bucketChaos) anyMachine() sharedMachine { return pick(b, bothMachines()...) }

func (b *bucketChaos) upTo(d time.Duration) time.Duration {
	return time.Duration(b.rng.Int64N(int64(d)))
}

// begin injects a fault and schedules its end after a random delay. Half of the delays are comparable to the monitors'
// timeouts.
func (b *bucketChaos) begin(fault machineFault, m sharedMachine) {
	b.endLater(b.cause(fault, m))
}

// cause injects a fault, which the caller must heal.
func (b *bucketChaos) cause(fault machineFault, m sharedMachine) (end func()) {
	for _, name := range b.monitorNames() {
		if p := b.monitors[name]; !p.running() && !b.isDown[name] {
			require.FailNow(b.t, "monitor exited unexpectedly", "%s: %v", name, p.err)
		}
	}
	b.faults++
	return fault(b, m)
}

func (b *bucketChaos) endLater(end func()) {
	b.repairs = append(b.repairs, repair{time.Now().Add(b.upTo(pick(b, 1500*time.Millisecond, longestFault))), end})
	slices.SortStableFunc(b.repairs, func(x, y repair) int { return x.at.Compare(y.at) })
}

// advance sleeps for d, healing faults as they become due.
func (b *bucketChaos) advance(d time.Duration) {
	until := time.Now().Add(d)
	for len(b.repairs) > 0 && b.repairs[0].at.Before(until) {
		time.Sleep(time.Until(b.repairs[0].at))
		b.repairs[0].end()
		b.repairs = b.repairs[1:]
	}
	time.Sleep(time.Until(until))
}

// rollingReboot reboots both machines, waiting at most a few seconds for the first to become ready.
func (b *bucketChaos) rollingReboot(first sharedMachine) {
	for _, m := range []sharedMachine{first, first.other()} {
		start := b.cause((*bucketChaos).shutDown, m)
		b.advance(b.upTo(2 * time.Second))
		start()
		for end := time.Now().Add(b.upTo(5 * time.Second)); time.Now().Before(end) && !b.ready(m.monitor); {
			b.advance(200 * time.Millisecond)
		}
	}
}

// swapMachines lets one machine continue alone and then runs only the other, which may be missing changes.
func (b *bucketChaos) swapMachines(m sharedMachine) {
	start := b.cause((*bucketChaos).cutPower, m)
	b.advance(b.upTo(4 * time.Second))
	b.begin((*bucketChaos).cutPower, m.other())
	start()
}

// interruptAcquire separates the monitors and disrupts the resulting acquire. They may reconnect while it is in
// progress.
func (b *bucketChaos) interruptAcquire(m sharedMachine) {
	end := b.cause(b.anySeparation(), m)
	b.interrupt(pick(b, objectRead, acquireWrite, acquireWrite))
	if b.rng.IntN(2) == 0 {
		end()
	} else {
		b.endLater(end)
	}
}

// interruptRelease separates the monitors long enough for an acquire, and disrupts the release after they reconnect.
func (b *bucketChaos) interruptRelease(m sharedMachine) {
	end := b.cause(b.anySeparation(), m)
	b.advance(time.Second + b.upTo(2*time.Second))
	end()
	b.interrupt(pick(b, objectRead, releaseWrite, releaseWrite))
}

func (b *bucketChaos) anySeparation() machineFault {
	return pick(b, (*bucketChaos).cutPower, (*bucketChaos).killMonitor, (*bucketChaos).cutLink, (*bucketChaos).cutMonitors)
}

// interrupt waits a few seconds for a request of the given kind. The object store may apply it late or lose the
// response, and another fault is injected while it is in flight or just afterwards.
func (b *bucketChaos) interrupt(kind requestKind) {
	for timeout := time.After(3 * time.Second); ; {
		select {
		case <-timeout:
			return
		case r := <-b.requests:
			if r.kind != kind {
				continue
			}
			b.logs.note(fmt.Sprintf("%s sends a request: %s", r.from.monitor, kind))
			if f := pick(b, b.lateWrites(), b.lateWrites(), fakebucket.Faults{DropsWriteResponses: true}, b.store); f != b.store {
				before := b.store
				b.faults++
				b.setStore(f)
				time.Sleep(time.Millisecond) // Let the request arrive.
				b.setStore(before)
			}
			time.Sleep(b.upTo(b.delay * 3 / 2))
			b.begin(pick(b, b.anySeparation(), pick(b, suddenFaults()...)), pick(b, r.from, r.from.other()))
			return
		}
	}
}

// starter marks m's monitor as deliberately down and returns a function that restarts m's processes.
func (b *bucketChaos) starter(m sharedMachine) func() {
	b.isDown[m.monitor] = true
	return func() {
		b.isDown[m.monitor] = false
		b.startMachine(m)
	}
}

func (b *bucketChaos) cutPower(m sharedMachine) func() {
	b.powerOffMachine(m)
	return b.starter(m)
}

func (b *bucketChaos) shutDown(m sharedMachine) func() {
	b.shutDownMachine(m)
	return b.starter(m)
}

func (b *bucketChaos) killMonitor(m sharedMachine) func() {
	if b.monitors[m.monitor].running() {
		b.crashMonitorOf(m.monitor)
	}
	return b.starter(m)
}

func (b *bucketChaos) stopMonitor(m sharedMachine) func() {
	b.logs.note(m.monitor + " is shutting down")
	b.stopMonitorOf(m.monitor)
	return b.starter(m)
}

func (b *bucketChaos) killNode(m sharedMachine) func() {
	if b.nodes[m.node].running() {
		b.crash(m.node)
	}
	return func() { b.revive(m.node) }
}

// wipeLog wipes a monitor's disk. From then on its peer must remain in the witness object, or no monitor could ever be
// elected again. The peer must therefore be listed now, no delayed write may be in flight, and the object must not be
// deleted.
func (b *bucketChaos) wipeLog(m sharedMachine) func() {
	time.Sleep(longestFault)
	b.awaitHealthy()
	start := b.cutPower(m)
	b.logs.note(m.monitor + " loses its disk")
	b.wipeMonitor(m.monitor)
	return start
}

func (b *bucketChaos) freezeSome(m sharedMachine) func() {
	names := pick(b, m.processes(), []string{m.monitor}, []string{m.node})
	for _, name := range names {
		b.freeze(name)
	}
	return func() {
		for _, name := range names {
			b.unfreeze(name)
		}
	}
}

// injectLogFault makes a monitor's disk hang, slow down or reject writes.
func (b *bucketChaos) injectLogFault(m sharedMachine) func() {
	disk := b.logDisks[m.monitor]
	if b.rng.IntN(3) == 0 {
		b.logs.note("the log of " + m.monitor + " turns read-only")
		disk.readOnly.Store(true)
	} else {
		b.slowLogs(pick(b, hung, b.upTo(time.Second)), m.monitor)
	}
	return func() {
		b.logs.note("the log of " + m.monitor + " works again")
		disk.readOnly.Store(false)
		disk.latency.Store(0)
	}
}

func (b *bucketChaos) cutLink(sharedMachine) func() {
	b.cutMachines()
	return b.healMachines
}

func (b *bucketChaos) cutOneWay(m sharedMachine) func() {
	b.logs.note("nothing from machine " + m.name + " arrives at the other")
	for _, from := range m.processes() {
		for _, to := range m.other().processes() {
			b.net.Cut(from, to)
		}
	}
	return b.healMachines
}

// cutMonitors partitions only the monitors from each other. Each can still reach both nodes.
func (b *bucketChaos) cutMonitors(m sharedMachine) func() {
	b.logs.note("the monitors are partitioned")
	b.net.CutBoth(m.monitor, m.other().monitor)
	return b.healMachines
}

func (b *bucketChaos) loseSegments(sharedMachine) func() {
	b.logs.note("the link between the machines is lossy")
	betweenMachines(func(x, y string) {
		b.link(x, y, memnet.Link{Delay: time.Millisecond, Jitter: 50 * time.Millisecond, Loss: 0.3})
	})
	return func() {
		b.logs.note("the link between the machines is no longer lossy")
		b.lanLinks()
	}
}

// cutFromStore partitions m from the object store, or drops only the responses.
func (b *bucketChaos) cutFromStore(m sharedMachine) func() {
	if b.rng.IntN(2) == 0 {
		b.cutBucket(m)
	} else {
		b.logs.note("object store responses are dropped for machine " + m.name)
		b.net.Cut(bucketHost, m.monitor)
	}
	return b.healBucket
}

func (b *bucketChaos) injectStoreFault(sharedMachine) func() {
	b.setStore(pick(b, b.lateWrites(),
		fakebucket.Faults{Delay: b.upTo(3 * time.Second)}, fakebucket.Faults{Unavailable: true}, fakebucket.Faults{DropsWriteResponses: true}))
	return func() { b.setStore(fakebucket.Faults{}) }
}

func (b *bucketChaos) lateWrites() fakebucket.Faults {
	return fakebucket.Faults{WriteDelay: b.upTo(longestFault - time.Second)}
}

// setStore sets the object store's faults, with a latency of at least b.delay.
func (b *bucketChaos) setStore(f fakebucket.Faults) {
	b.store = f
	f.Delay = max(f.Delay, b.delay)
	b.logs.note(fmt.Sprintf("object store faults: %+v", f))
	b.bucket.SetFaults(f)
}

func (b *bucketChaos) deleteObject(sharedMachine) func() {
	if !b.keepsObject {
		b.logs.note("all objects are deleted")
		b.bucket.SetObjects(nil)
	}
	return func() {}
}

// removeAndAddBucket requests the removal of the witness and later adds it back. Either request may be rejected or
// interrupted.
func (b *bucketChaos) removeAndAddBucket(m sharedMachine) func() {
	b.adminAt(m.monitor, http.MethodDelete, wire.PathMonitors+"/"+bucketName, "")
	return func() { b.adminAt(m.monitor, http.MethodPost, wire.PathMonitors, addBucketBody) }
}
