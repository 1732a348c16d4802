// Package executor runs Redis commands on private copies of their keys, and turns the changes into operations of package
// kv. It defines no commands itself, and knows nothing of networks, retries or goroutines.
//
// Each of these contains the previous one:
//
//   - A [Call] is a command with its arguments.
//   - A [Program] is what must be atomic: one call, a script, or the calls between MULTI and EXEC.
//
// These describe how they run:
//
//   - An [Item] is the private copy of a key.
//   - A [Workspace] holds the items of programs that commit together, and the log that can undo each program.
//   - An [Execution] is one run of a program, within [Limits]. It reads through a [Source], and produces a [Result].
//   - A step is the measure of an execution's work, about a nanosecond of CPU time.
//
// The caller runs programs one after another, and rolls back those that end with an error. It then calls [Item.Encode] and
// [Item.AppendWrite] for the modified items, and must apply those writes only to the state that the items were read from.
//
// # Invariants
//
//   - A program may run any number of times. A command must therefore change nothing but its items and its result.
//   - The pages of a large collection never change, and its root refers to them. An unchanged root thus proves that the
//     whole collection is unchanged, and cached pages are never stale (pages.go).
//   - All work and memory count toward the limits (step_limit.go).
//
// The package may import collection, resp, keyevent, presence and package kv.
package executor
