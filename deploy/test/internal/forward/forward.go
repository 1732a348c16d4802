// Package forward is a TCP proxy with which tests cut connections between processes. A [Forwarder] carries the
// connections to one process. A test cuts them in one direction or both, for one kind of traffic at a time. This
// needs no privileges, and works with any program whose target address can be configured.
//
// A cut loses no bytes and closes no connection. As on a real network, the data waits in the buffers of the system,
// and is delivered when the cut ends. [Forwarder.Break] closes the connections and discards their data.
package forward

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"sync"
)

// Cut selects the data that is held back. The zero Cut holds nothing back.
type Cut struct {
	Requests  bool // what the dialling side sends, and the dialling itself
	Responses bool // what the other side sends
	// ResponsesAfter, if not 0, holds the answers of each connection after about
	// so many bytes.
	ResponsesAfter int64
}

// Both returns a Cut of both directions.
func Both() Cut { return Cut{Requests: true, Responses: true} }

// Forwarder carries connections to one address. Its methods may be called
// concurrently.
type Forwarder struct {
	target   string
	classify func(firstLine string) string
	ln       net.Listener
	ctx      context.Context // ends with Close
	cancel   context.CancelFunc
	work     sync.WaitGroup

	mu      sync.Mutex // guards the fields below
	cuts    map[string]Cut
	changed chan struct{} // closed and replaced when cuts changes
	pairs   map[*pair]bool
}

// pair is one connection and its way on.
type pair struct {
	in, out net.Conn // out is nil before it is dialled
	kind    string   // "" before the first line is read
	// abandoned: it carries nothing any more, and neither end gets an error.
	abandoned bool
	broken    bool // it is at its end
}

// Listen starts a forwarder on a free port of the loopback. classify names the
// kind of a connection's traffic from the first line that the dialling side
// sends.
func Listen(ctx context.Context, target string, classify func(firstLine string) string) (*Forwarder, error) {
	ln, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	f := &Forwarder{
		target: target, classify: classify, ln: ln,
		cuts: map[string]Cut{}, changed: make(chan struct{}), pairs: map[*pair]bool{},
	}
	f.ctx, f.cancel = context.WithCancel(context.WithoutCancel(ctx))
	f.work.Go(f.accept)
	return f, nil
}

// Address returns host:port of the forwarder.
func (f *Forwarder) Address() string { return f.ln.Addr().String() }

// Set cuts the traffic of a kind from now on; the zero Cut heals it.
func (f *Forwarder) Set(kind string, c Cut) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.cuts[kind] = c
	f.notifyLocked()
}

// notifyLocked wakes the goroutines that wait for a change. mu is held.
func (f *Forwarder) notifyLocked() {
	close(f.changed)
	f.changed = make(chan struct{})
}

// Abandon stops forwarding on the current connections of a kind, and leaves them open. This resembles a router or
// firewall that has lost its state. New connections work.
func (f *Forwarder) Abandon(kind string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for p := range f.pairs {
		p.abandoned = p.abandoned || p.kind == kind
	}
	f.notifyLocked()
}

// Break closes both sides of all connections of a kind, and discards the data that was held back.
func (f *Forwarder) Break(kind string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for p := range f.pairs {
		if p.kind == kind {
			p.reset()
		}
	}
	f.notifyLocked()
}

// Close stops the forwarder and closes all its connections.
func (f *Forwarder) Close() error {
	err := f.ln.Close()
	f.cancel()
	f.mu.Lock()
	for p := range f.pairs {
		p.reset()
	}
	f.mu.Unlock()
	f.work.Wait()
	return err
}

// reset ends both connections without a farewell. Forwarder.mu is held.
func (p *pair) reset() {
	p.broken = true
	for _, c := range []net.Conn{p.in, p.out} {
		if tcp, ok := c.(*net.TCPConn); ok {
			_ = tcp.SetLinger(0) // closing tells enough
			_ = tcp.Close()
		}
	}
}

func (f *Forwarder) accept() {
	for {
		in, err := f.ln.Accept()
		if err != nil {
			return // the listener has been closed
		}
		f.work.Go(func() { f.serve(in) })
	}
}

// serve takes one connection to its end.
func (f *Forwarder) serve(in net.Conn) {
	p := &pair{in: in}
	if !f.register(p) {
		return
	}
	defer f.unregister(p)
	reader := bufio.NewReader(in)
	first, err := reader.ReadString('\n')
	if err != nil {
		return // it never said what it wants
	}
	f.setKind(p, f.classify(first))
	if f.waitOpen(p, func(c Cut) bool { return !c.Requests }) != nil {
		return
	}
	out, err := new(net.Dialer).DialContext(f.ctx, "tcp", f.target)
	if err != nil || !f.connected(p, out) {
		return
	}
	if _, err := io.WriteString(out, first); err != nil {
		return
	}
	var back sync.WaitGroup
	back.Go(func() {
		var carried int64
		f.copy(p, in, out, func(c Cut) bool { return !c.Responses && (c.ResponsesAfter == 0 || carried < c.ResponsesAfter) }, &carried)
	})
	f.copy(p, out, reader, func(c Cut) bool { return !c.Requests }, new(int64))
	back.Wait()
}

// copy carries one direction to its end and passes the end on.
func (f *Forwarder) copy(p *pair, to net.Conn, from io.Reader, open func(Cut) bool, carried *int64) {
	buf := make([]byte, 16<<10)
	for {
		if f.waitOpen(p, open) != nil {
			return
		}
		n, err := from.Read(buf)
		// A cut that came during the read holds what was read, too.
		if f.waitOpen(p, open) != nil {
			return
		}
		if n > 0 {
			*carried += int64(n)
			if _, err := to.Write(buf[:n]); err != nil {
				return
			}
		}
		if err != nil {
			if tcp, ok := to.(*net.TCPConn); ok && errors.Is(err, io.EOF) {
				_ = tcp.CloseWrite() // the other side may be gone as well
				return
			}
			_ = to.Close()
			return
		}
	}
}

// waitOpen waits until the cut of its kind lets a direction of a pair through.
func (f *Forwarder) waitOpen(p *pair, open func(Cut) bool) error {
	for {
		f.mu.Lock()
		c, changed, abandoned, broken := f.cuts[p.kind], f.changed, p.abandoned, p.broken
		f.mu.Unlock()
		switch {
		case broken:
			return net.ErrClosed // what has been read of it is lost, too
		case !abandoned && open(c):
			return f.ctx.Err()
		}
		select {
		case <-changed:
		case <-f.ctx.Done():
			return f.ctx.Err()
		}
	}
}

// register notes a connection, so that Close finds it.
func (f *Forwarder) register(p *pair) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.ctx.Err() != nil {
		_ = p.in.Close()
		return false
	}
	f.pairs[p] = true
	return true
}

func (f *Forwarder) setKind(p *pair, kind string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	p.kind = kind
}

// connected notes the way on. It fails if the pair was ended meanwhile.
func (f *Forwarder) connected(p *pair, out net.Conn) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	p.out = out
	return f.ctx.Err() == nil && !p.broken
}

func (f *Forwarder) unregister(p *pair) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.pairs, p)
	_ = p.in.Close()
	if p.out != nil {
		_ = p.out.Close()
	}
}
