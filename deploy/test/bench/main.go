// Command bench starts a cluster and measures it. It has four subcommands, each in the file of its name:
//   - load measures throughput and latency.
//   - failover measures what clients see when the primary fails.
//   - resync measures what clients see while an empty node is filled.
//   - maps measures how long the failover of many maps takes.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"
)

const usage = `bench measures a cluster that it starts for the purpose:

  bench load      throughput, latency and CPU time of reads and writes, also against other stores
  bench failover  takes the primary away under load, in several ways, and judges what clients saw
  bench resync    fills an empty node under load, and tells what writers waited for it
  bench maps      creates many maps, kills a node, and tells when all its maps have taken a write

bench load -help and so on list the flags.
`

// errUsage marks a command line that is wrong.
var errUsage = errors.New("usage")

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	if err == nil || errors.Is(err, flag.ErrHelp) {
		return
	}
	fmt.Fprintln(os.Stderr, "bench: "+err.Error())
	if errors.Is(err, errUsage) {
		os.Exit(2)
	}
	os.Exit(1)
}

func run(ctx context.Context, args []string, stdout, stderr io.Writer) error {
	if len(args) == 0 {
		return fmt.Errorf("%w: name what to measure: load, failover, resync or maps", errUsage)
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
	case "-h", "-help", "--help":
		_, err := io.WriteString(stdout, usage)
		return err
	}
	return fmt.Errorf("%w: %q is not known: load, failover, resync or maps", errUsage, args[0])
}
