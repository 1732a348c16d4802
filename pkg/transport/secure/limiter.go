package secure

import (
	"context"
	"net"
	"runtime"
	"sync"
	"time"

	"understudy.example/pkg/transport/access"
)

// handshakeLimiter bounds the CPU time of handshakes, and shares it among the hosts that they come from.
//
// Any client can start a handshake, and the only thing known before it is the remote host. A limit on whole handshakes
// does not work: a few clients that send nothing would hold all its slots until their timeout. So a handshake holds a
// slot only while it computes, and gives it up for each read and write. See [turn].
//
// Let n be half the number of processors, and at least 1. Each host has n slots of its own. The hosts that belong to no
// member also share n further slots, and their handshakes need one of each kind. A handshake takes its host's slot
// first, so that one host cannot fill the queue of the shared ones. So the hosts take turns, and the host of a member
// never waits for another host.
//
// A host has further slots for the handshakes that were answered already. In one queue, the end of each handshake would
// wait for the beginning of all others, and in a large burst all would run out of time together.
//
// Slots are buffered channels. mu is never held during a wait.
type handshakeLimiter struct {
	shared chan struct{} // the slots that unknown hosts share

	mu    sync.Mutex            // guards hosts, and hostSlots.pending
	hosts map[string]*hostSlots // the hosts with pending handshakes
}

// hostSlots is the state of one remote host in a handshakeLimiter.
type hostSlots struct {
	name             string
	fresh, responded chan struct{}
	pending          int
}

func newHandshakeLimiter() *handshakeLimiter {
	return &handshakeLimiter{shared: make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/2)), hosts: map[string]*hostSlots{}}
}

// cpuTicket is the place of one handshake in a [handshakeLimiter]. Only the goroutine of the handshake uses it.
type cpuTicket struct {
	limiter   *handshakeLimiter
	ctx       context.Context // ends all waits
	raw       net.Conn
	host      *hostSlots
	known     bool            // the host belongs to a member
	responded bool            // the server has sent something
	deadline  time.Time       // of raw
	held      []chan struct{} // the slots that the handshake has now
}

// newTicket begins a handshake, and gives its client handshakeTimeout. The caller must call [turn.finish].
func (l *handshakeLimiter) newTicket(ctx context.Context, raw net.Conn, known bool) *cpuTicket {
	t := &cpuTicket{limiter: l, ctx: ctx, raw: raw, known: known, deadline: time.Now().Add(handshakeTimeout)}
	_ = raw.SetDeadline(t.deadline) // A broken connection fails the next read too.
	name := hostOf(raw.RemoteAddr())
	if !known {
		name = access.AnonymousAt(name).Name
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

// await waits until the handshake may compute. The wait does not count against the client. t may be nil.
func (t *cpuTicket) await() error {
	if t == nil {
		return nil
	}
	needed := []chan struct{}{t.host.fresh}
	if t.responded {
		needed[0] = t.host.responded
	}
	if !t.known {
		needed = append(needed, t.limiter.shared)
	}
	start := time.Now()
	for _, slots := range needed {
		select {
		case slots <- struct{}{}:
			t.held = append(t.held, slots)
		case <-t.ctx.Done():
			return errTooMany
		}
	}
	t.deadline = t.deadline.Add(time.Since(start))
	return t.raw.SetDeadline(t.deadline)
}

// yield gives up the slots of the handshake, if it has any. t may be nil.
func (t *cpuTicket) yield() {
	if t == nil {
		return
	}
	for _, slots := range t.held {
		<-slots
	}
	t.held = t.held[:0]
}

// finish undoes newTicket.
func (t *cpuTicket) finish() {
	t.yield()
	_ = t.raw.SetDeadline(time.Time{})
	l := t.limiter
	l.mu.Lock()
	defer l.mu.Unlock()
	t.host.pending--
	if t.host.pending == 0 {
		delete(l.hosts, t.host.name)
	}
}
