// Command launcher runs the cluster of go run ./deploy/local, which compiles it. It expects the
// cluster's programs in its own directory.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/daemon"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	self, err := os.Executable()
	if err == nil {
		out := daemon.NewOutput(os.Stdout) // the cluster goes on while the terminal is stopped
		var w io.Writer = out
		if isTerminal(os.Stdout) {
			w = &footer{w: out}
		}
		err = run(ctx, cluster.BinariesIn(filepath.Dir(self)), os.Args[1:], w)
		out.Close()
	}
	stop()
	switch {
	case errors.Is(err, flag.ErrHelp):
	case errors.As(err, new(usageError)):
		fmt.Fprintln(os.Stderr, "local: "+err.Error())
		os.Exit(2)
	case err != nil:
		fmt.Fprintln(os.Stderr, "local: "+err.Error())
		os.Exit(1)
	}
}

// usageError is an invalid command line.
type usageError struct{ error }

func parse(fs *flag.FlagSet, args []string) error {
	err := daemon.ParseFlags(fs, args)
	if err != nil && !errors.Is(err, flag.ErrHelp) {
		return usageError{err}
	}
	return err
}
