// Package rpc carries the operations of package kv from one process to another: many at
// once on a few connections, which the maps of a process share: see [Pool].
//
// A connection begins as an HTTP Upgrade to [Protocol] and then carries frames (package
// frame). Every call has a number. The server ends every number with exactly one final
// frame: the end of its answer, an abort or a refusal. Only then is the number's place among
// the calls in flight free again, also where nobody waits for the answer any more. So both
// ends count the same, and a peer that goes beyond a bound is cut off.
//
// Every answer has a limit. What has none, a long range or the events of a watch, is requested in
// pages, each with a call of its own.
//
// All that is to be sent at one moment goes out in one write. Long messages go in parts, in
// turn, so that a small call never waits for a large one to end. An answer of up to 64 KiB is
// sent at once, unless 1 MiB of such answers waits already. Of any other the server first sends the
// size. The client fetches it when it has memory for it.
//
// An error tells whether the call may have been carried out: [ErrNotSent] or [ErrLost].
package rpc

import (
	"errors"
	"time"
)

// Protocol is the name to which the HTTP connection is upgraded.
const Protocol = "understudy-rpc/4"

// Path is where a process accepts the upgrade.
const Path = "/internal/rpc"

// The bounds of the protocol. Both ends know them; a peer beyond one is cut off.
const (
	MaxMessage  = 9 << 20  // bytes of a call
	MaxAnswer   = 18 << 20 // bytes of an answer
	MaxInFlight = 8192     // calls on a connection
	MaxHeld     = 64 << 20 // bytes of the calls in flight on a connection

	maxPart    = 64 << 10 // bytes of a message in one frame
	maxSmall   = 8 << 10  // bytes of an answer that is always sent at once
	maxInline  = 16 << 10 // bytes of a call that travel in its first frame
	maxHead    = 96       // bytes of what comes before the message, with the name of a user
	maxPayload = numberSize + 4 + maxHead + maxPart
	maxReason  = 256 // bytes of a sentence about a failure
)

// The bounds of time. They are judged every tick, and so up to a tick late or early.
const (
	tick        = 500 * time.Millisecond
	pingTicks   = 2  // of silence with something in flight: 1 s
	silentTicks = 6  // the same: the peer is gone, 3 s
	stuckTicks  = 10 // in which the peer takes nothing that is sent: 5 s

	farewellWait = time.Second     // for the reason of a cut to leave
	readerWait   = time.Minute     // for a long answer to be fetched
	defaultDial  = 2 * time.Second // for a connection and its upgrade: four round trips, maybe to a follower
	redialAfter  = time.Second     // before an additional connection is tried again
	// dialPause is the time from a failed dial to the next. All calls of that time wait for the same
	// dial. Without it, each map would dial a dead process by itself, because a refusal is so quick.
	dialPause = 10 * time.Millisecond
	// moreAfter is the age of the first connection at which more are made. One is enough for a short use.
	moreAfter    = time.Second
	defaultConns = 2       // to one process
	keepBuffer   = 1 << 20 // bytes of a buffer that is used again
)

// What an error means for the call; one of them is in every error that is not the other
// side's own answer.
var (
	// ErrNotSent: the server was not given the whole call and never will be, or has refused
	// it unread. It is certainly not carried out.
	ErrNotSent = errors.New("not sent")
	// ErrLost: the call may have been carried out, and its answer is lost.
	ErrLost = errors.New("answer lost")
	// ErrFull is beside ErrNotSent where the other side has no memory for the call now. It may
	// be sent there again.
	ErrFull = errors.New("refused for now")
	// ErrLeft is beside one of the two where the connection was silent, and others are in use. So
	// the error says nothing of the other side.
	ErrLeft = errors.New("only this connection has failed")
	// ErrClosed is in the errors of a client that was closed.
	ErrClosed = errors.New("connection closed")
)

// Method says what a call asks for.
type Method uint8

// The methods.
const (
	methodRange Method = iota + 1
	methodTxn
	methodWatch
	methodLease
	methodServes // does this process have a primary that serves?
)

// forward is set in a call that the other side may pass on to the primary. A call without
// it ends at the replica.
const forward = 0x80
