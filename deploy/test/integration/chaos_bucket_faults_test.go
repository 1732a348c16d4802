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

// addBucketBody is the body of the order that adds the bucket.
const addBucketBody = `{"name":"` + bucketName + `","address":"` + bucketURL + `"}`

// machineFault begins a fault, mostly of one machine, and returns what ends it. Faults overlap, so each must be
// possible in any state, and the end of one may end others early.
type machineFault func(b *bucketChaos, m sharedMachine) (end func())

// repair is the end of a fault, and when it is due.
type repair struct {
	at  time.Time
	end func()
}

// suddenFaults take no time to begin, so they can hit the middle of a take or share. Some are listed twice, to be
// drawn more often.
func suddenFaults() []machineFault {
	return []machineFault{
		(*bucketChaos).cutPower, (*bucketChaos).cutPower, (*bucketChaos).killMonitor, (*bucketChaos).killNode,
		(*bucketChaos).freezeSome, (*bucketChaos).cutLink, (*bucketChaos).cutLink, (*bucketChaos).cutOneWay,
		(*bucketChaos).cutMonitors, (*bucketChaos).loseSegments, (*bucketChaos).cutFromStore, (*bucketChaos).injectStoreFault,
		(*bucketChaos).injectStoreFault, (*bucketChaos).deleteObject, (*bucketChaos).injectLogFault, (*bucketChaos).removeAndAddBucket,
	}
}

// causeFaults causes faults for one stretch, and ends all of them.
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

// begin causes a fault, which ends after a random time. Half of them are about as short as the monitors' timeouts.
func (b *bucketChaos) begin(fault machineFault, m sharedMachine) {
	b.endLater(b.cause(fault, m))
}

// cause causes a fault, and leaves its end to the caller.
func (b *bucketChaos) cause(fault machineFault, m sharedMachine) (end func()) {
	for _, name := range b.monitorNames() {
		if p := b.monitors[name]; !p.running() && !b.isDown[name] {
			require.FailNow(b.t, "a monitor has ended by itself", "%s: %v", name, p.err)
		}
	}
	b.faults++
	return fault(b, m)
}

func (b *bucketChaos) endLater(end func()) {
	b.repairs = append(b.repairs, repair{time.Now().Add(b.upTo(pick(b, 1500*time.Millisecond, longestFault))), end})
	slices.SortStableFunc(b.repairs, func(x, y repair) int { return x.at.Compare(y.at) })
}

// advance lets time pass, and ends the faults that are due.
func (b *bucketChaos) advance(d time.Duration) {
	until := time.Now().Add(d)
	for len(b.repairs) > 0 && b.repairs[0].at.Before(until) {
		time.Sleep(time.Until(b.repairs[0].at))
		b.repairs[0].end()
		b.repairs = b.repairs[1:]
	}
	time.Sleep(time.Until(until))
}

// rollingReboot reboots both machines. The operator waits a few seconds for the first, or not at all.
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

// swapMachines lets one machine go on alone, and then only the other runs, which may lack changes.
func (b *bucketChaos) swapMachines(m sharedMachine) {
	start := b.cause((*bucketChaos).cutPower, m)
	b.advance(b.upTo(4 * time.Second))
	b.begin((*bucketChaos).cutPower, m.other())
	start()
}

// interruptAcquire separates the monitors, and disturbs the take that follows. They may meet again in its middle.
func (b *bucketChaos) interruptAcquire(m sharedMachine) {
	end := b.cause(b.anySeparation(), m)
	b.interrupt(pick(b, objectRead, acquireWrite, acquireWrite))
	if b.rng.IntN(2) == 0 {
		end()
	} else {
		b.endLater(end)
	}
}

// interruptRelease separates the monitors for long enough for a take, and disturbs the share after they have met again.
func (b *bucketChaos) interruptRelease(m sharedMachine) {
	end := b.cause(b.anySeparation(), m)
	b.advance(time.Second + b.upTo(2*time.Second))
	end()
	b.interrupt(pick(b, objectRead, releaseWrite, releaseWrite))
}

func (b *bucketChaos) anySeparation() machineFault {
	return pick(b, (*bucketChaos).cutPower, (*bucketChaos).killMonitor, (*bucketChaos).cutLink, (*bucketChaos).cutMonitors)
}

// interrupt waits a few seconds for a request of one kind. The store may then carry it out late, or lose its answer.
// Another fault begins while it is under way, or just after it.
func (b *bucketChaos) interrupt(kind requestKind) {
	for timeout := time.After(3 * time.Second); ; {
		select {
		case <-timeout:
			return
		case r := <-b.requests:
			if r.kind != kind {
				continue
			}
			b.logs.note(fmt.Sprintf("%s sends a %s", r.from.monitor, kind))
			if f := pick(b, b.lateWrites(), b.lateWrites(), fakebucket.Faults{LosesResponses: true}, b.store); f != b.store {
				before := b.store
				b.faults++
				b.setStore(f)
				time.Sleep(time.Millisecond) // The request arrives.
				b.setStore(before)
			}
			time.Sleep(b.upTo(b.delay * 3 / 2))
			b.begin(pick(b, b.anySeparation(), pick(b, suddenFaults()...)), pick(b, r.from, r.from.other()))
			return
		}
	}
}

// starter notes that a machine's monitor is down on purpose, and returns what starts the machine's processes again.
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
	b.logs.note(m.monitor + " is told to stop")
	b.stopMonitorOf(m.monitor)
	return b.starter(m)
}

func (b *bucketChaos) killNode(m sharedMachine) func() {
	if b.nodes[m.node].running() {
		b.crash(m.node)
	}
	return func() { b.revive(m.node) }
}

// wipeLog gives a monitor an empty disk. From then on the other must stay in the object, or no monitor could ever
// lead again. So it must be in it now, no late write may be under way, and the object must not be deleted.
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

// injectLogFault makes a monitor's disk hang, be slow, or refuse writes.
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

// cutMonitors separates only the monitors. Each still reaches both nodes.
func (b *bucketChaos) cutMonitors(m sharedMachine) func() {
	b.logs.note("the link between the monitors is cut")
	b.net.CutBoth(m.monitor, m.other().monitor)
	return b.healMachines
}

func (b *bucketChaos) loseSegments(sharedMachine) func() {
	b.logs.note("the link between the machines is lossy")
	betweenMachines(func(x, y string) {
		b.link(x, y, memnet.Link{Delay: time.Millisecond, Jitter: 50 * time.Millisecond, Loss: 0.3})
	})
	return func() {
		b.logs.note("the link between the machines loses nothing")
		b.lanLinks()
	}
}

// cutFromStore cuts one machine off from the store, or only from its answers.
func (b *bucketChaos) cutFromStore(m sharedMachine) func() {
	if b.rng.IntN(2) == 0 {
		b.cutBucket(m)
	} else {
		b.logs.note("no answer of the store arrives at machine " + m.name)
		b.net.Cut(bucketHost, m.monitor)
	}
	return b.healBucket
}

func (b *bucketChaos) injectStoreFault(sharedMachine) func() {
	b.setStore(pick(b, b.lateWrites(),
		fakebucket.Faults{Delay: b.upTo(3 * time.Second)}, fakebucket.Faults{Away: true}, fakebucket.Faults{LosesResponses: true}))
	return func() { b.setStore(fakebucket.Faults{}) }
}

func (b *bucketChaos) lateWrites() fakebucket.Faults {
	return fakebucket.Faults{WritesAfter: b.upTo(longestFault - time.Second)}
}

// setStore sets the faults of the store. Each request takes at least the delay of the run.
func (b *bucketChaos) setStore(f fakebucket.Faults) {
	b.store = f
	f.Delay = max(f.Delay, b.delay)
	b.logs.note(fmt.Sprintf("the store has %+v", f))
	b.bucket.SetFaults(f)
}

func (b *bucketChaos) deleteObject(sharedMachine) func() {
	if !b.keepsObject {
		b.logs.note("all objects are deleted")
		b.bucket.SetObjects(nil)
	}
	return func() {}
}

// removeAndAddBucket orders the removal of the bucket, and later its addition. Either may be refused, or be interrupted.
func (b *bucketChaos) removeAndAddBucket(m sharedMachine) func() {
	b.adminAt(m.monitor, http.MethodDelete, wire.PathMonitors+"/"+bucketName, "")
	return func() { b.adminAt(m.monitor, http.MethodPost, wire.PathMonitors, addBucketBody) }
}
