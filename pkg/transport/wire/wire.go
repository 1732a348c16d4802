// Package wire defines the JSON messages between the processes. Each has the version of its
// format. Golden files fix the JSON.
//
// Binary messages are with their connections: requests in package rpc, the frames of heartbeats in
// package heartbeat, and the stream of records in appnode/internal/replica/wire.go.
package wire

import "understudy.example/pkg/problem"

// Format is the version of the messages of this package.
const Format = 1

// The bounds of a message, in bytes.
const (
	// MaxMessage is for all that monitors and nodes send each other. The largest cluster's messages
	// fit: package largest makes them for tests.
	MaxMessage = 8 << 20
	// MaxOrder is for the body of an order, and of any other request to a monitor.
	MaxOrder = 1 << 20
)

// CheckFormat returns an error for a message of another format.
func CheckFormat(v int) error {
	if v != Format {
		return problem.Errorf(problem.UnsupportedVersion, "the message has format %d, and this process speaks format %d: run the same release everywhere", v, Format)
	}
	return nil
}
