// Command bench starts a cluster and benchmarks it. Each subcommand is in the file of the same name:
//   - load measures throughput and latency.
//   - failover measures what clients observe when the primary fails.
//   - resync measures what clients observe while an empty node catches up.
//   - maps measures how long it takes to fail over many maps.
//   - sessions measures a map with millions of expiring keys.
//   - pair measures Redis commands and job queues on two machines with a delayed link.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/pflag"

	"understudy.example/deploy/test/internal/isolate"
)

const usage = `bench starts a cluster and benchmarks it:

  bench load      throughput, latency and CPU time of reads and writes, optionally compared with other stores
  bench failover  injects faults into the primary under load and checks what clients observe
  bench resync    resynchronizes an empty node under load and reports the impact on writers
  bench maps      creates many maps, kills a node, and reports when all its maps accept writes again
  bench sessions  fills a map with expiring keys, kills the primary, and reports memory and pauses
  bench pair      Redis commands or job queues on two machines with a delayed link, compared with one Redis

Run bench SUBCOMMAND -help to list the flags.
`

// errUsage indicates an invalid command line.
var errUsage = errors.New("usage")

func main() {
	args := os.Args[1:]
	if len(args) == 0 || args[0] != "pair" {
		os.Exit(exitCode(func(ctx context.Context) error { return run(ctx, args, os.Stdout, os.Stderr) }))
	}

	// This subcommand creates network devices, so it restarts in namespaces of its own.
	os.Exit(isolate.Main(true, func(notIsolated error) int {
		return exitCode(func(ctx context.Context) error { return runPair(ctx, args[1:], os.Stdout, notIsolated) })
	}))
}

// exitCode runs a subcommand until it returns or is interrupted, and prints its error.
func exitCode(subcommand func(context.Context) error) int {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := subcommand(ctx)
	stop()
	if err == nil || errors.Is(err, pflag.ErrHelp) {
		return 0
	}

	fmt.Fprintln(os.Stderr, "bench: "+err.Error())
	if errors.Is(err, errUsage) {
		return 2
	}
	return 1
}

func run(ctx context.Context, args []string, stdout, stderr io.Writer) error {
	if len(args) == 0 {
		return fmt.Errorf("%w: specify a subcommand: load, failover, resync, maps, sessions or pair", errUsage)
	}
	switch args[0] {
	case "load":
		return runLoad(ctx, args[1:], stdout, stderr)
	case "failover":
		return runFailover(ctx, args[1:], stdout, stderr)
	case "resync":
		return runResync(ctx, args[1:], stdout, stderr)
	case "maps":
		return runMaps(ctx, args[1:], stdout, stderr)
	case "sessions":
		return runSessions(ctx, args[1:], stdout)
	case "-h", "-help", "--help":
		_, err := io.WriteString(stdout, usage)
		return err
	}
	return fmt.Errorf("%w: %q is invalid: must be load, failover, resync, maps, sessions or pair", errUsage, args[0])
}
