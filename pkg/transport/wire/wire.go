// Package wire defines the JSON messages between the processes, and their HTTP paths. Golden files in testdata fix the
// JSON, because different releases run in one cluster. CONTRIBUTING.md says which changes are allowed.
//
//	nodes.go     between nodes and monitors; read [Heartbeat] and [Assignment] first
//	monitors.go  between monitors
//	orders.go    operators' orders, and their answers
//	status.go    the status of the cluster, and the sentences that describe it
//	client.go    the HTTP API for keys, watches and events
//	backup.go    the inventory for a backup, and the last backup in the status
//	level.go     the order to finish an upgrade, and the feature level in the status
//	memory.go    the memory limits of a node, and their problems in the status
//	requests.go  counts of slow and failed requests
//
// Binary messages are defined with their connections: requests in package rpc, the frames of heartbeats in package
// heartbeat, and the stream of records in appnode/internal/replica/wire.go.
package wire

import "understudy.example/pkg/problem"

// Format is the version of this package's messages. Those between monitors and nodes carry it in their field V.
const Format = 1

// The bounds of a message, in bytes.
const (
	// MaxMessage bounds all messages between monitors and nodes. Tests check that those of the largest possible
	// cluster fit, which package largest builds.
	MaxMessage = 8 << 20
	// MaxAdminRequest bounds the body of an order, and of any other request to a monitor.
	MaxAdminRequest = 1 << 20
)

// CheckFormat returns an error for a message of another format.
func CheckFormat(v int) error {
	if v != Format {
		return problem.Errorf(problem.UnsupportedVersion, "unsupported message format %d, expected %d: run the same release everywhere", v, Format)
	}
	return nil
}
