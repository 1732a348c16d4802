// Package simulation runs the monitors' and nodes' state machines together, deterministically and with random faults, and
// checks the invariants of PROTOCOL.md.
//
// Start with sim_test.go. The package may import the state machines and pkg/protocol, but not the daemons around them.
package simulation
