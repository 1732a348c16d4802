// Package daemon has the common parts of monitors and nodes: flags, logs, goroutines and network
// access. Their HTTP server is package httpd.
package daemon

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	stdlog "log"
	"os"
	"os/signal"
	"syscall"

	"google.golang.org/grpc/grpclog"

	"understudy.example/pkg/problem"
)

// Main runs a daemon until it ends, or until SIGINT or SIGTERM, and returns the exit code.
// options parses the arguments, without the program's name. Errors and the log go to stderr. The
// daemon never waits for its reader, and goes on if there is none.
func Main[O interface{ Validate() error }](args []string, stderr io.Writer, name string,
	options func(args []string, stderr *Output) (O, error), run func(context.Context, O) error,
) int {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	defer paceHeap()()
	defer surviveReader()()
	out := NewOutput(stderr)
	defer out.Close()
	defer redirectLogs(out)()
	o, err := options(args, out)
	if errors.Is(err, flag.ErrHelp) {
		return problem.ExitDone
	}
	if err == nil {
		err = o.Validate()
	}
	if err != nil {
		_, _ = fmt.Fprintf(out, "%s: %v\n", name, err)
		return problem.ExitUsage
	}
	if err := run(ctx, o); err != nil {
		_, _ = fmt.Fprintf(out, "%s: %v\n", name, err)
		return problem.ExitFailed
	}
	return problem.ExitDone
}

// surviveReader keeps a broken pipe at stdout or stderr from ending the process, until stop is
// called. Ignoring the signal would not do: commands of hooks would inherit that.
func surviveReader() (stop func()) {
	broken := make(chan os.Signal, 1) // is never read
	signal.Notify(broken, syscall.SIGPIPE)
	return func() { signal.Stop(broken) }
}

// redirectLogs has the libraries that write to stderr by themselves use out, until stop is called.
func redirectLogs(out *Output) (stop func()) {
	was := stdlog.Writer()
	stdlog.SetOutput(out)
	grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, out))
	return func() { stdlog.SetOutput(was) }
}
