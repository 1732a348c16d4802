// Package rounds runs Redis programs in the proxy, with optimistic concurrency control (Kung and Robinson, 1981). It reads
// their keys, runs them, and commits the result on the condition that the keys are unchanged.
//
// This is the engine's slow path, which can run any program. Start with [Runner.Execute]. [Env] lists all that the package
// uses of the cluster and the engine.
//
// # Terms
//
// Package executor defines calls, programs, executions, items and steps. Each of these contains the previous one:
//
//   - A batch is the programs that one connection has pipelined.
//   - A commit unit is the batches that commit or fail together, because one has written a key that another uses.
//   - A round is the batches of several connections that share one read and one commit, and so one write to disk.
//
// These describe how they run:
//
//   - A committer is a goroutine that runs one round after another.
//   - A lane is a class of batches that may share a round. Those that keep failing leave the ordinary lane.
//   - An intent makes later writes to a contended key wait for a batch that has had a conflict on it.
//   - A wide program lists keys or uses too many to validate each, and so runs under the write lock.
//   - A trial is an execution that is discarded, and only predicts which keys a script will read.
//   - The reserve is memory that the nodes keep beyond their limits, so that workers can still take jobs from a full map.
//
// # One LPUSH
//
//  1. The primary has declined "LPUSH jobs a", so the engine passes it to [Runner.Execute]. That hands it to the
//     committer, the single goroutine that runs this proxy's writes, and waits (committer.go).
//  2. The committer takes all waiting batches as a round, and reads their keys from the cluster at one revision. The key
//     "jobs" holds the root of the list, which was last modified at, say, revision 7 (snapshot.go).
//  3. It runs the programs in turn on private copies of the keys, called items. LPUSH inserts its element and returns
//     the new length, but that reply is provisional. The keys that a program uses are its read set, and those that it
//     modifies its write set (round.go, execution.go).
//  4. It sends one transaction: if "jobs" still has revision 7, store the new root. The conditions validate the read set,
//     and the operations apply the write set. A hundred pushes in one round thus cost one write (commit.go).
//  5. If validation succeeds, Execute returns, and the server sends the reply. Otherwise the items and the reply are
//     discarded, and the program starts again at step 2.
//
// Proxies never talk to each other, so only the primary orders their pushes. If two have both read revision 7, the
// transaction that the primary evaluates first wins. The other fails validation, reads the list with the winner's
// element, and pushes onto that. A distant proxy could lose that race forever, so its failed commit places an
// intent on the key, and writes that arrived later wait for their turn (intent.go).
//
// # Retries
//
// The ordered table in retry/rules.go decides whether a program runs again after an attempt that did not commit, and how.
// A round only reports what happened, and carries out the decision (batch.go). An outage is no verdict on a program:
// [Runner.Execute] returns the error, and is called again for as long as the client waits.
//
// # Invariants
//
//   - A program takes effect at one instant between its arrival and its reply. That is its commit, or its snapshot if it
//     neither writes nor depends on anything else. No reply is final before then.
//   - A program may run any number of times, but commits at most once. A command must therefore change no data except
//     its items. Retries of a commit share an ID, by which the cluster deduplicates them through a failover.
//   - A connection's programs take effect in the order in which it sent them.
//   - One program's error or size never fails another. A program that exceeds a limit is rolled back within its round,
//     and if the cluster rejects a whole round, its programs run singly. The exception is a full map, whose rejection
//     also fails the similar writes of the same pipeline, even if another client has made space since.
//   - An outage delays a program, but does not fail it. A commit that was sent waits until its outcome is known, and
//     its programs run again if it was not applied.
//   - Safety depends only on validation. Intents merely decide when a program runs, and every commit validates the
//     state of the write lock. Under that lock, a key that is only deleted may have expired in the meantime.
//
// # Limits
//
// Programs wait for each other, so one that takes too many steps fails, and round_limits.go defers further programs
// once a round is large or slow. slow_programs.go only measures a program's [Cost], which the server logs.
//
// # Read leases
//
// Reads go to the replica on the proxy's machine, which serves them under a read lease without asking its partner (see
// PROTOCOL.md). That relies on clocks, so no write may depend on it: a program that can write is always validated
// without a lease, even if it wrote nothing. Batches that only read have a second committer, which never commits.
//
// # Unusual programs
//
//   - A script with many undeclared keys first runs as a trial, so that they can be read together (trial.go).
//   - Keys that exceed a request are read in parts, at one revision (bulk.go), and so are listings (listing.go).
//   - A program that uses thousands of keys runs under a lock on all Redis writes (wide.go, prefix_index.go, lock.go).
//   - Large values have committers of their own (large.go), and their pages are stored ahead of the commit (staging.go).
//   - Workers can drain a full map (full_map.go, taken_jobs.go), whose rejections are kept cheap (shared_rejection.go).
//
// pages.go, watch.go and peers.go read what else a program can need: the pages of collections, its watched keys, and the
// subscribers of other proxies.
//
// The package may import only retry and pkg.
package rounds
