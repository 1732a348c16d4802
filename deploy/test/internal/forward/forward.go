// Package forward provides a TCP proxy that lets tests partition processes. A [Forwarder] proxies the connections to
// one process and can block one kind of traffic in either or both directions. It needs no privileges and works with any
// program whose target address is configurable.
//
// A cut neither drops bytes nor closes connections. As on a real network, data waits in kernel buffers and is delivered
// when the cut heals. [Forwarder.Break] closes the connections and discards their data.
package forward

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"sync"
)

// Cut selects the traffic to block. The zero value blocks nothing.
type Cut struct {
	Requests  bool // data from the client, and the dial to the target
	Responses bool // data from the target
	// ResponsesAfter, if nonzero, blocks each connection's responses after roughly this many bytes.
	ResponsesAfter int64
}

// Both returns a Cut that blocks both directions.
func Both() Cut { return Cut{Requests: true, Responses: true} }

// Forwarder proxies connections to one address. It is safe for concurrent use.
type Forwarder struct {
	target   string
	classify func(firstLine string) string
	ln       net.Listener
	ctx      context.Context // canceled by Close
	cancel   context.CancelFunc
	wg       sync.WaitGroup

	mu      sync.Mutex // guards the fields below
	cuts    map[string]Cut
	changed chan struct{} // closed and replaced when cuts changes
	pairs   map[*pair]bool
}

// pair is an inbound connection and its outbound counterpart.
type pair struct {
	in, out net.Conn // out is nil until dialed
	kind    string   // "" until the first line is read
	// abandoned blackholes the connection without reporting an error to either side.
	abandoned bool
	broken    bool // set by reset
}

// Listen starts a forwarder on a free loopback port. classify derives a connection's kind from the first line that the
// client sends.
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
	f.wg.Go(f.accept)
	return f, nil
}

// Address returns the forwarder's host:port.
func (f *Forwarder) Address() string { return f.ln.Addr().String() }

// Set applies c to traffic of the given kind. The zero Cut heals it.
func (f *Forwarder) Set(kind string, c Cut) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.cuts[kind] = c
	f.notifyLocked()
}

// notifyLocked wakes the goroutines waiting for a change. The caller must hold mu.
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

// Break closes both sides of all connections of a kind and discards their blocked data.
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
	f.wg.Wait()
	return err
}

// reset aborts both connections with a TCP reset. The caller must hold Forwarder.mu.
func (p *pair) reset() {
	p.broken = true
	for _, c := range []net.Conn{p.in, p.out} {
		if tcp, ok := c.(*net.TCPConn); ok {
			_ = tcp.SetLinger(0) // best effort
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
		f.wg.Go(func() { f.serve(in) })
	}
}

// serve proxies one connection until it is closed.
func (f *Forwarder) serve(in net.Conn) {
	p := &pair{in: in}
	if !f.register(p) {
		return
	}
	defer f.unregister(p)
	reader := bufio.NewReader(in)
	first, err := reader.ReadString('\n')
	if err != nil {
		return // no first line to classify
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
	var wg sync.WaitGroup
	wg.Go(func() {
		var copied int64
		isOpen := func(c Cut) bool { return !c.Responses && (c.ResponsesAfter == 0 || copied < c.ResponsesAfter) }
		f.copy(p, in, out, isOpen, &copied)
	})
	f.copy(p, out, reader, func(c Cut) bool { return !c.Requests }, new(int64))
	wg.Wait()
}

// copy copies one direction until EOF and propagates the close.
func (f *Forwarder) copy(p *pair, to net.Conn, from io.Reader, open func(Cut) bool, copied *int64) {
	buf := make([]byte, 16<<10)
	for {
		if f.waitOpen(p, open) != nil {
			return
		}
		n, err := from.Read(buf)
		// A cut applied during the read also blocks the data just read.
		if f.waitOpen(p, open) != nil {
			return
		}
		if n > 0 {
			*copied += int64(n)
			if _, err := to.Write(buf[:n]); err != nil {
				return
			}
		}
		if err != nil {
			if tcp, ok := to.(*net.TCPConn); ok && errors.Is(err, io.EOF) {
				_ = tcp.CloseWrite() // the peer may be gone too
				return
			}
			_ = to.Close()
			return
		}
	}
}

// waitOpen blocks until the cut for p's kind satisfies open.
func (f *Forwarder) waitOpen(p *pair, open func(Cut) bool) error {
	for {
		f.mu.Lock()
		c, changed, abandoned, broken := f.cuts[p.kind], f.changed, p.abandoned, p.broken
		f.mu.Unlock()
		switch {
		case broken:
			return net.ErrClosed // data already read is discarded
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

// register tracks a connection so that Close can close it.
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

// connected records the outbound connection. It returns false if the pair was closed in the meantime.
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
