// Package heartbeat carries heartbeats from a node to a monitor, and the registry's state back.
// Both use one connection, which starts as an upgrade of [wire.PathHeartbeat]. That is cheaper
// than a request for each heartbeat, which is most of the work of an idle cluster.
//
// The node sends a heartbeat and waits for its answer before the next one. The monitor sends
// the registry's state only if it has changed; otherwise it answers with an empty frame.
//
// From [protocol.ChangesLevel] on, both directions carry only the maps that have changed. Callers
// always see whole lists. Each side reads both forms at every level.
package heartbeat

import (
	"errors"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/wire"
)

// upgrade is the name in the Upgrade header.
const upgrade = "understudy-heartbeat-1"

// Types of frames.
const (
	frameHeartbeat  frame.Type = 1 // node → monitor: Message.Beat
	frameAssignment frame.Type = 2 // monitor → node: wire.Assignment
	frameSame       frame.Type = 3 // monitor → node: the last assignment still holds
	frameRefused    frame.Type = 4 // monitor → node: web.ErrorBody
	frameMaps       frame.Type = 5 // node → monitor, before a heartbeat: Message.Maps, for this and all later ones

	frameMapsChanges       frame.Type = 6 // in place of frameMaps: mapsChanges
	frameAssignmentChanges frame.Type = 7 // in place of frameAssignment: assignmentChanges
)

var errChanges = errors.New("the changes do not fit the maps that the connection has carried")

// mapsChanges is Message.Maps with only the maps that have changed.
type mapsChanges struct {
	State   protocol.State                       `json:"state"`
	Maps    protocol.Changes[protocol.MapReport] `json:"maps"`
	Dropped []protocol.MapID                     `json:"dropped,omitempty"`
}

// assignmentChanges is an assignment with only the maps that have changed.
type assignmentChanges struct {
	Maps protocol.Changes[protocol.MapConfig] `json:"maps"`
	Rest wire.Assignment                      `json:"rest"` // without maps
}

const (
	// buffer is the size of a connection's read buffer, in bytes. A monitor has one for each
	// node.
	buffer = 4 << 10
	// answerTimeout bounds how long a node may take to read its answer.
	answerTimeout = time.Second
)
