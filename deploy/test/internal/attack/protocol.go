package attack

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
)

// Protocol is a protocol by which callers reach a process.
type Protocol struct {
	name string
	// open begins the protocol on a new connection. password is empty for a stranger.
	open func(raw net.Conn, password string) (conn, error)
	// message returns a call of a kind. A protocol without such a call returns the most similar one.
	message func(k kind, p parameters) message
	// txn replaces message in one more volley of calls that grow. It is for a protocol whose transactions have a decoder
	// of their own, and nil for the others.
	txn func(k kind, p parameters) message
	// login returns the call that checks a password. It is nil if the protocol has none.
	login func(password string) message

	beforeLogin bool // the process does not know the user yet
	manyCalls   bool // a connection can have many calls under way
	oneStream   bool // these calls are messages on one stream, so each must have arrived before the next
	// hasWindows is true if a client must read frames in order to send. It leaves answers unread by granting no window.
	hasWindows bool
}

// String returns the name of the protocol.
func (p Protocol) String() string { return p.name }

// conn is a connection of a [Protocol]. receive may run at the same time as send or keepAlive.
type conn interface {
	// send sends a call. Unless whole is set, it leaves out the last byte.
	send(m message, whole bool) error
	// receive waits for the next answer, and returns its beginning. The error is a [rejection] if the process has sent
	// one. Any other error ends the connection.
	receive() ([]byte, error)
	// keepAlive does what the protocol demands of a client that only waits.
	keepAlive() error
}

// kind is a kind of call.
type kind uint8

const (
	plain         kind = iota // a read of a tiny value
	waiting                   // lasts until its client leaves
	small                     // has smallBytes
	large                     // has largeBytes, or the most that the protocol takes
	growing                   // becomes many times larger when it is decoded
	shortResponse             // asks for shortBytes
	longResponse              // asks for largeBytes
	events                    // a watch that begins with largeBytes
	costly                    // visits many keys many times
)

// Sizes in bytes.
const (
	shortBytes   = 8000
	smallBytes   = 32<<10 - 256
	largeBytes   = 1 << 20
	growingBytes = 2<<20 - 4<<10 // just below the largest request of etcd
	loginBytes   = 1 << 10       // a small call of a stranger
)

// The keys that attacks use. [prepare] writes those that are read.
const (
	tinyKey, shortKey, longKey = "attack/tiny", "attack/short", "attack/long"
	quietKey                   = "attack/quiet" // is never written
	markKey                    = "attack/mark"  // is written by the writer's calls
	manyKeys, manyKeysEnd      = "attack/many/", "attack/many0"
)

// parameters are what the calls of an attack depend on.
type parameters struct {
	anonymous, writer bool
	forward           bool  // see [Setup]
	since             int64 // the revision after which the keys for the attack were written
	resume            bool  // a watch over HTTP begins after since, and not with a snapshot
	// trial asks for the smallest form of the call, which the process must answer at once.
	trial bool
	// halvings makes a call smaller. The worst one is often not the largest, but the largest that the process accepts.
	halvings int
}

// size returns n after the halvings, or 0 for a trial.
func (p parameters) size(n int) int {
	if p.trial {
		return 0
	}
	return n >> p.halvings
}

// message is one call. The connections of a volley share it.
type message struct {
	method string // of HTTP, gRPC or package rpc
	path   string // of HTTP
	body   []byte
	writes bool // a reader has no right to it
	public bool // it needs no login
	stream bool // the client may send more on the same call
}

// rejection is an answer that is an error.
type rejection struct {
	text   string
	denied bool // the login or the right is missing
}

// Error implements error.
func (r rejection) Error() string { return "refused: " + r.text }

// isDenial reports whether err says that the login or the right is missing.
func isDenial(err error) bool {
	r, ok := errors.AsType[rejection](err)
	return ok && r.denied
}

// connect opens a connection, which is closed when ctx ends.
func (p Protocol) connect(ctx context.Context, dial Dial, address, password string) (conn, error) {
	raw, err := dial(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { _ = raw.Close() })
	return p.open(raw, password)
}

// exchange sends a call, and returns the beginning of its answer.
func exchange(c conn, m message) ([]byte, error) {
	if err := c.send(m, true); err != nil {
		return nil, fmt.Errorf("send: %w", err)
	}
	return c.receive()
}

// encrypt does the handshake of TLS. It verifies nothing, and uses the cheapest key exchange.
func encrypt(raw net.Conn, protocol string) (net.Conn, error) {
	c := tls.Client(raw, &tls.Config{
		InsecureSkipVerify: true, NextProtos: []string{protocol}, CurvePreferences: []tls.CurveID{tls.X25519},
	})
	if err := c.HandshakeContext(context.Background()); err != nil { // The end of the attack closes raw.
		return nil, fmt.Errorf("handshake: %w", err)
	}
	return c, nil
}

// cut returns body, without its last byte unless whole is set.
func cut(body []byte, whole bool) []byte {
	if whole {
		return body
	}
	return body[:len(body)-1]
}
