// Package rpc sends the operations of package kv from one process to another. Many calls are in flight at once on a
// few connections, which the maps of a process share.
//
// A [Client] is a kv.Service that sends each call once, to one process. It never retries: package reroute does. Its
// errors say whether a call may have been executed: see [ErrNotSent] and [ErrLost]. A [Server] passes the calls to a
// kv.Service in its own process. A [Pool] lets clients share connections.
//
// A connection begins as an HTTP upgrade to [Protocol], and then transports frames (package frame). The client gives
// every call a number, and the server ends every number with exactly one final frame:
//
//	client                          server
//	frameCall, frameMore ...   -->
//	                           <--  frameLast                 a short answer
//	                           <--  frameLong                 or the size of a long one,
//	frameFetch                 -->                            which the client fetches when it has the memory
//	                           <--  framePart ..., frameLast
//
// Every answer has a size limit. A long range and the events of a watch have none, so they are requested in pages,
// each with a call of its own.
//
// In a monitor or a node, each call is charged to its caller's account in a ledger (package quota). servercall.go
// says what a server charges, and answer.go what a client does.
//
// Read conn.go first: it explains the goroutines, the flow control and the liveness checks of a connection. Then
// follow a call through client.go, connset.go, clientconn.go, outbox.go, serverconn.go and servercall.go. The
// frames are in wire.go.
package rpc

import (
	"errors"
	"time"
)

// Protocol is the name to which the HTTP connection is upgraded.
const Protocol = "understudy-rpc/4"

// Path is the HTTP path at which a process accepts the upgrade.
const Path = "/internal/rpc"

// These limits are part of the protocol. Both ends know them, and disconnect a peer that exceeds one.
const (
	MaxCall          = 9 << 20  // bytes of a call
	MaxResponse      = 18 << 20 // bytes of an answer
	MaxInFlight      = 8192     // calls in flight on a connection
	MaxBytesInFlight = 64 << 20 // bytes of all calls in flight on a connection
)

// smallResponse is the room in bytes that a call has for its answer from the start. It is enough for the result of a write
// without entries, and for an error.
const smallResponse = 2 << 10

// defaultConns and defaultDialTimeout are the defaults of [ClientOptions].
const (
	defaultConns = 2
	// defaultDialTimeout must cover four round trips, possibly to a distant follower.
	defaultDialTimeout = 2 * time.Second
)

// Every error of a [Client] that is not the server's own answer wraps ErrNotSent or ErrLost. The other three errors add
// detail.
var (
	// ErrNotSent means that the call was not executed, and never will be. The server has not received all of it, or
	// has refused it. A read that the server has dropped for lack of room counts as not executed.
	ErrNotSent = errors.New("not sent")
	// ErrLost means that the call may have been executed, and that its answer is lost.
	ErrLost = errors.New("response lost")
	// ErrNoMemory means that the caller's account has no room now, and that the call may be sent to the same server
	// again. It comes with ErrNotSent if the call has changed nothing. It comes with ErrLost if this process has no room
	// for the answer. Unless the call was a write, it then also comes with the error of the account.
	ErrNoMemory = errors.New("temporarily rejected")
	// ErrConnReplaced comes with ErrNotSent or ErrLost if the connection was silent and a new one has replaced it. The
	// server has accepted the new connection, so the error is no sign that the server has failed.
	ErrConnReplaced = errors.New("connection replaced")
	// ErrClosed comes with ErrNotSent or ErrLost if the client was closed.
	ErrClosed = errors.New("connection closed")
)
