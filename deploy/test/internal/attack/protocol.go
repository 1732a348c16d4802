package attack

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
)

// Protocol is a client protocol that a process serves.
type Protocol struct {
	name string
	// open starts the protocol on a new connection. password is empty for anonymous clients.
	open func(raw net.Conn, password string) (conn, error)
	// message returns a call of kind k, or the protocol's closest equivalent.
	message func(k kind, p parameters) message
	// txn, if not nil, replaces message in an additional burst of expanding calls. It is for protocols that have a
	// separate transaction decoder.
	txn func(k kind, p parameters) message
	// login returns the authentication call. It is nil if the protocol has none.
	login func(password string) message

	preAuth      bool // runs before authentication
	multiplexed  bool // calls are multiplexed on a connection
	singleStream bool // calls share one stream, so each must be complete before the next
	// flowControlled is set for flow-controlled protocols, where a client must read frames in order to send. It leaves
	// responses unread by withholding credit.
	flowControlled bool
}

// String returns the name of the protocol.
func (p Protocol) String() string { return p.name }

// conn is a connection for a [Protocol]. receive may be called concurrently with send or keepAlive.
type conn interface {
	// send sends a call, omitting the last byte unless full is set.
	send(m message, full bool) error
	// receive waits for the next response and returns its first bytes. An error response is returned as a [rejection].
	// Any other error is fatal to the connection.
	receive() ([]byte, error)
	// keepAlive sends whatever the protocol requires of an idle client.
	keepAlive() error
}

// kind is a kind of call.
type kind uint8

const (
	plain         kind = iota // a read of a tiny value
	waiting                   // blocks until the client disconnects
	small                     // carries smallBytes
	large                     // carries largeBytes, or the protocol's maximum
	expanding                 // expands many times over when decoded
	shortResponse             // requests shortBytes
	longResponse              // requests largeBytes
	events                    // a watch whose first event is largeBytes
	costly                    // scans many keys repeatedly
)

// Sizes in bytes.
const (
	shortBytes     = 8000
	smallBytes     = 32<<10 - 256
	largeBytes     = 1 << 20
	expandingBytes = 2<<20 - 4<<10 // just below etcd's request size limit
	loginBytes     = 1 << 10       // a small anonymous call
)

// The keys that attacks use. [prepare] writes those that are read.
const (
	tinyKey, shortKey, longKey = "attack/tiny", "attack/short", "attack/long"
	quietKey                   = "attack/quiet" // never written
	markKey                    = "attack/mark"  // written by the writer's calls
	manyKeys, manyKeysEnd      = "attack/many/", "attack/many0"
)

// parameters configure the calls of an attack.
type parameters struct {
	anonymous, writer bool
	forward           bool  // see [Setup]
	since             int64 // revision after which the attack's keys were written
	resume            bool  // HTTP watches resume after since instead of starting with a snapshot
	// trial selects the minimal form of the call, to which the server must respond immediately.
	trial bool
	// halvings shrinks a call. The worst case is often not the largest call, but the largest that the server accepts.
	halvings int
}

// size returns n after the halvings, or 0 for a trial.
func (p parameters) size(n int) int {
	if p.trial {
		return 0
	}
	return n >> p.halvings
}

// message is one call, shared by all connections of a burst.
type message struct {
	method string // HTTP, gRPC or rpc method
	path   string // HTTP path
	body   []byte
	writes bool // requires write permission
	public bool // requires no authentication
	stream bool // the client may send more on the same call
}

// rejection is an error response.
type rejection struct {
	text   string
	denied bool // authentication or authorization failed
}

// Error implements error.
func (r rejection) Error() string { return "rejected: " + r.text }

// isDenial reports whether err is an authentication or authorization failure.
func isDenial(err error) bool {
	r, ok := errors.AsType[rejection](err)
	return ok && r.denied
}

// connect opens a connection, which is closed when ctx is done.
func (p Protocol) connect(ctx context.Context, dial Dial, address, password string) (conn, error) {
	raw, err := dial(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { _ = raw.Close() })
	return p.open(raw, password)
}

// exchange sends a call and returns the first bytes of its response.
func exchange(c conn, m message) ([]byte, error) {
	if err := c.send(m, true); err != nil {
		return nil, fmt.Errorf("send: %w", err)
	}
	return c.receive()
}

// encrypt performs a TLS handshake without verification, using the cheapest key exchange.
func encrypt(raw net.Conn, protocol string) (net.Conn, error) {
	c := tls.Client(raw, &tls.Config{
		InsecureSkipVerify: true, NextProtos: []string{protocol}, CurvePreferences: []tls.CurveID{tls.X25519},
	})
	if err := c.HandshakeContext(context.Background()); err != nil { // raw is closed when the attack ends
		return nil, fmt.Errorf("handshake: %w", err)
	}
	return c, nil
}

// truncateBody returns body, without its last byte unless full is set.
func truncateBody(body []byte, full bool) []byte {
	if full {
		return body
	}
	return body[:len(body)-1]
}
