// Package wire defines the JSON messages exchanged between processes, and their HTTP paths. Golden files in testdata
// pin the encoding, because a cluster can run mixed releases. See CONTRIBUTING.md for the changes that are allowed.
//
//	nodes.go     messages between nodes and monitors; start with [Heartbeat] and [Assignment]
//	monitors.go  messages between monitors
//	admin.go     admin requests and their responses
//	status.go    cluster status and status lines
//	client.go    the HTTP API for keys, watches and events
//	backup.go    the backup inventory, and the last backup in the status
//	level.go     finishing an upgrade, and the feature level in the status
//	memory.go    node memory limits and their status warnings
//	requests.go  statistics on slow and failed requests
//
// Binary messages are defined alongside their transports: requests in package rpc, heartbeat frames in package
// heartbeat, and the replication stream in appnode/internal/replica/wire.go.
//
// The package may import pkg/kv, pkg/sys, pkg/problem and pkg/protocol, but not the registry.
package wire

import "understudy.example/pkg/problem"

// Format is the version of this package's messages. Messages between monitors and nodes carry it in their V field.
const Format = 2

// Message size limits, in bytes.
const (
	// MaxMessage limits all messages between monitors and nodes. Tests check that it suffices for the largest possible
	// cluster, as built by package largest.
	MaxMessage = 8 << 20
	// MaxAdminRequest limits the body of an admin request, and of any other request to a monitor.
	MaxAdminRequest = 1 << 20
)

// CheckFormat returns an error if v is not the supported message format.
func CheckFormat(v int) error {
	if v != Format {
		return problem.Errorf(problem.UnsupportedVersion,
			"unsupported message format %d, expected %d: run the same release everywhere", v, Format)
	}
	return nil
}
