package secure

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

// firstByte begins every TLS connection, and no HTTP request.
const firstByte = 0x16

// answerWait bounds the answer to a request without encryption.
const answerWait = time.Second

// errNothing is the error of a connection that was closed without a byte, as health checks of
// load balancers do.
var errNothing = errors.New("nothing was sent")

// listener does the handshakes of new connections in the background, and returns those that
// are complete.
type listener struct {
	net.Listener
	keys   *Keys
	places *places
	ready  chan result
	ctx    context.Context // ends with Close
	cancel context.CancelFunc
	wait   sync.WaitGroup
}

type result struct {
	conn net.Conn
	err  error
}

// Listen returns a listener for the connections of ln that are encrypted. known returns true
// for the hosts of members: strangers never keep them out. It may be nil. most bounds the
// strangers' connections that are not set up yet.
func (k *Keys) Listen(ln net.Listener, known func(host string) bool, most int) net.Listener {
	l := &listener{Listener: ln, keys: k, places: newPlaces(known, most), ready: make(chan result)}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	l.wait.Go(l.run)
	return l
}

// Accept implements [net.Listener].
func (l *listener) Accept() (net.Conn, error) {
	select {
	case r := <-l.ready:
		return r.conn, r.err
	case <-l.ctx.Done():
		return nil, net.ErrClosed
	}
}

// Close implements [net.Listener]. It ends pending handshakes.
func (l *listener) Close() error {
	l.cancel()
	err := l.Listener.Close()
	l.wait.Wait()
	return err
}

func (l *listener) run() {
	for l.ctx.Err() == nil {
		raw, err := l.Listener.Accept()
		if err != nil {
			l.pass(result{err: err}) // the caller decides how to go on, and when
			continue
		}
		l.wait.Go(func() { l.greet(raw) })
	}
}

// pass gives a result to Accept. It returns false if the listener was closed.
func (l *listener) pass(r result) bool {
	select {
	case l.ready <- r:
		return true
	case <-l.ctx.Done():
		return false
	}
}

// greet sets up a connection.
func (l *listener) greet(raw net.Conn) {
	stop := context.AfterFunc(l.ctx, func() { _ = raw.Close() })
	defer stop()
	leave := l.places.enter(hostOf(raw.RemoteAddr()), l.ctx.Done())
	if leave == nil {
		l.refuse(raw, FailedBusy, errTooMany)
		return
	}
	_ = raw.SetDeadline(time.Now().Add(handshakeTimeout)) // a dead connection shows at the read
	conn, kind, err := l.keys.welcome(raw)
	leave()
	if err != nil {
		l.refuse(raw, kind, err)
		return
	}
	_ = raw.SetDeadline(time.Time{}) // as above
	if c, ok := conn.(*Conn); ok && c.line != "" && c.accept() != nil {
		_ = c.Close() // it was a spare one
		return
	}
	if !stop() || !l.pass(result{conn: conn}) {
		_ = conn.Close()
	}
}

func (l *listener) refuse(raw net.Conn, kind Failure, err error) {
	_ = raw.Close()
	if l.ctx.Err() == nil && !errors.Is(err, errNothing) {
		l.keys.failed.note(kind, raw.RemoteAddr(), err)
	}
}

// welcome does the handshake of a new connection.
func (k *Keys) welcome(raw net.Conn) (net.Conn, Failure, error) {
	s := &socket{Conn: raw, first: make([]byte, 1)}
	if _, err := io.ReadFull(raw, s.first); err != nil {
		if errors.Is(err, io.EOF) {
			err = errNothing
		}
		return nil, FailedOther, err
	}
	if s.first[0] != firstByte {
		if k.opts.Plain {
			return k.plain.accept(s), "", nil
		}
		sayEncrypted(s)
		return nil, FailedPlain, errNeedsTLS
	}
	conn := tls.Server(s, k.current.Load().listen)
	if err := conn.Handshake(); err != nil { //nolint:noctx // the deadline bounds it
		if s.foreign {
			return nil, FailedSecret, errOtherSecret
		}
		return nil, FailedOther, fmt.Errorf("%w (a client that does not trust the certificate needs the one that client -ca prints)", err)
	}
	state := conn.ConnectionState()
	if len(state.PeerCertificates) == 0 || state.NegotiatedProtocol == http2 {
		peer := access.Peer{Encrypted: true}
		if len(state.PeerCertificates) > 0 {
			peer.Key = string(access.KeyCredential(state.PeerCertificates[0].RawSubjectPublicKeyInfo))
		}
		return &Conn{Conn: conn, socket: s, keys: k, peer: peer}, "", nil
	}
	c, err := k.member(conn, s)
	return c, FailedOther, err
}

// accept waits until a member uses its connection, which may be much later.
func (c *Conn) accept() error {
	b := make([]byte, 1)
	_, err := c.Read(b)
	if err == nil {
		_, err = c.Write(b)
	}
	return err
}

// sayEncrypted answers an HTTP request that came without encryption.
func sayEncrypted(s *socket) {
	_ = s.SetDeadline(time.Now().Add(answerWait)) // a dead connection shows at the write
	body, err := json.Marshal(web.ErrorBodyOf(problem.Errorf(problem.BadRequest,
		"this port uses encryption: use https:// and the certificate that client -ca prints; monitors, nodes, the command line and the Go library need the secret file")))
	must(err)
	_, err = fmt.Fprintf(s, "HTTP/1.1 %d %s\r\nContent-Type: %s\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%s",
		http.StatusBadRequest, http.StatusText(http.StatusBadRequest), web.ErrorType, len(body), body)
	if err != nil {
		return
	}
	// If a request were left unread, closing the connection could destroy the answer.
	if c, ok := s.Conn.(interface{ CloseWrite() error }); ok && c.CloseWrite() == nil {
		_, _ = io.Copy(io.Discard, io.LimitReader(s, maxFile))
	}
}

const (
	// strangerPlaces bounds the handshakes of strangers at a time, and hostPlaces those from
	// one address.
	strangerPlaces = 32
	hostPlaces     = strangerPlaces / 4
	// memberPlaces bounds the handshakes from an address in the registry. They have places of
	// their own, so no stranger can keep them out.
	memberPlaces = 32
	// maxStrangers bounds the strangers that wait for a place or have one. They take a little
	// memory each.
	maxStrangers = 1024
)

// places are the places for handshakes.
type places struct {
	known func(host string) bool // true for an address in the registry
	most  int                    // strangers that wait for a place or have one; a quarter of them from one address

	strangers chan struct{}
	mu        sync.Mutex // guards the fields below
	hosts     map[string]*host
	waiting   int // strangers, with or without a place
}

// host is an address from which connections are being set up.
type host struct {
	places  chan struct{}
	known   bool
	waiting int // with or without a place
}

func newPlaces(known func(host string) bool, most int) *places {
	return &places{known: known, most: min(most, maxStrangers), strangers: make(chan struct{}, strangerPlaces), hosts: map[string]*host{}}
}

// enter waits for a place for a handshake from an address, for handshakeTimeout at most. The
// caller must call leave, unless it is nil: then there are too many already.
func (p *places) enter(from string, end <-chan struct{}) (leave func()) {
	h := p.join(from)
	if h == nil {
		return nil
	}
	late := time.NewTimer(handshakeTimeout)
	defer late.Stop()
	taken := []chan struct{}{h.places}
	if !h.known {
		taken = append(taken, p.strangers)
	}
	leave = func() {
		for _, places := range taken {
			<-places
		}
		p.part(from, h)
	}
	for i, places := range taken {
		select {
		case places <- struct{}{}:
			continue
		case <-late.C:
		case <-end:
		}
		taken = taken[:i]
		leave()
		return nil
	}
	return leave
}

// join counts a connection; it returns nil if there are too many.
func (p *places) join(from string) *host {
	known := p.known != nil && p.known(from)
	p.mu.Lock()
	defer p.mu.Unlock()
	h := p.hosts[from]
	switch {
	case h != nil && h.waiting >= p.most/4, !known && p.waiting >= p.most:
		return nil
	case h == nil:
		h = &host{places: make(chan struct{}, hostPlaces), known: known}
		if known {
			h.places = make(chan struct{}, memberPlaces)
		}
		p.hosts[from] = h
	}
	h.waiting++
	if !h.known {
		p.waiting++
	}
	return h
}

func (p *places) part(from string, h *host) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !h.known {
		p.waiting--
	}
	if h.waiting--; h.waiting == 0 {
		delete(p.hosts, from)
	}
}
