package secure

import (
	"context"
	"net"
	"runtime"
	"sync"
	"time"

	"understudy.example/pkg/transport/access"
)

// handshakeLimiter limits the CPU time spent on handshakes and shares it fairly among remote hosts.
//
// Any client can start a handshake, and only its host is known beforehand. Limiting concurrent handshakes does not
// work, because a few clients that send nothing would occupy every slot until they time out. A handshake therefore
// holds a slot only while computing, and releases it around each read and write. See [cpuTicket].
//
// Let n be half the number of processors, but at least 1. Each host has n slots of its own. Hosts that run no member
// also share n additional slots, and their handshakes need one slot of each kind. A handshake acquires its host's slot
// first, so a single host cannot fill the queue for the shared slots. Hosts are thus served in turn, and a member's
// host never waits for another host.
//
// Each host has separate slots for handshakes to which the server has already responded. With a single queue, the end
// of each handshake would wait behind the start of all others, and in a large burst they would all time out together.
//
// Slots are semaphores implemented as buffered channels. mu is never held while waiting.
type handshakeLimiter struct {
	shared chan struct{} // slots shared by unknown hosts

	mu    sync.Mutex            // guards hosts and hostSlots.pending
	hosts map[string]*hostSlots // hosts with pending handshakes
}

// hostSlots is the per-host state of a handshakeLimiter.
type hostSlots struct {
	name             string
	fresh, responded chan struct{}
	pending          int
}

func newHandshakeLimiter() *handshakeLimiter {
	return &handshakeLimiter{shared: make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/2)), hosts: map[string]*hostSlots{}}
}

// cpuTicket tracks one handshake in a [handshakeLimiter]. It is used only by the handshake's goroutine.
type cpuTicket struct {
	limiter      *handshakeLimiter
	ctx          context.Context // cancels all waits
	raw          net.Conn
	host         *hostSlots
	isMemberHost bool            // the host runs a member
	responded    bool            // the server has written to the connection
	deadline     time.Time       // current deadline of raw
	acquired     []chan struct{} // slots currently held
}

// newTicket registers a handshake and sets its deadline to handshakeTimeout from now. The caller must call
// [cpuTicket.finish].
func (l *handshakeLimiter) newTicket(ctx context.Context, raw net.Conn, isMemberHost bool) *cpuTicket {
	t := &cpuTicket{limiter: l, ctx: ctx, raw: raw, isMemberHost: isMemberHost, deadline: time.Now().Add(handshakeTimeout)}
	_ = raw.SetDeadline(t.deadline) // A broken connection fails the next read too.
	name := addrHost(raw.RemoteAddr())
	if !isMemberHost {
		name = access.AnonymousCaller(name).Name
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.hosts[name] == nil {
		slots := cap(l.shared)
		l.hosts[name] = &hostSlots{name: name, fresh: make(chan struct{}, slots), responded: make(chan struct{}, slots)}
	}
	t.host = l.hosts[name]
	t.host.pending++
	return t
}

// acquire blocks until the handshake has acquired its slots, and extends the client's deadline by the time spent waiting.
// t may be nil.
func (t *cpuTicket) acquire() error {
	if t == nil {
		return nil
	}
	needed := []chan struct{}{t.host.fresh}
	if t.responded {
		needed[0] = t.host.responded
	}
	if !t.isMemberHost {
		needed = append(needed, t.limiter.shared)
	}
	start := time.Now()
	for _, slots := range needed {
		select {
		case slots <- struct{}{}:
			t.acquired = append(t.acquired, slots)
		case <-t.ctx.Done():
			return errTooManyHandshakes
		}
	}
	t.deadline = t.deadline.Add(time.Since(start))
	return t.raw.SetDeadline(t.deadline)
}

// release releases any slots that the handshake holds. t may be nil.
func (t *cpuTicket) release() {
	if t == nil {
		return
	}
	for _, slots := range t.acquired {
		<-slots
	}
	t.acquired = t.acquired[:0]
}

// finish undoes newTicket.
func (t *cpuTicket) finish() {
	t.release()
	_ = t.raw.SetDeadline(time.Time{})
	l := t.limiter
	l.mu.Lock()
	defer l.mu.Unlock()
	t.host.pending--
	if t.host.pending == 0 {
		delete(l.hosts, t.host.name)
	}
}
