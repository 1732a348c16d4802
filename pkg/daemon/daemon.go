// Package daemon is what monitors and nodes have in common as processes: options, log, network access, start and stop.
//
// Read daemon.go first: [Main] is the body of both programs' main functions. [Options] holds their common flags.
// [Network] listens and dials, with or without [Encryption]. [Group] runs the long-lived goroutines, and
// [Supervisor] reports to systemd.
//
// The HTTP server is package httpd. The paths that both programs serve are in package endpoint.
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

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/spool"
)

// Settings are the options of a daemon, which embed [Options].
type Settings interface {
	Validate() error
	logger() zerolog.Logger
}

func (o Options) logger() zerolog.Logger { return o.Log }

// Main runs a daemon, and returns the exit code. It calls options to parse args, which do not include the program's
// name. It validates the result, and calls run with a context that ends at SIGINT or SIGTERM.
//
// Errors and the log go to stderr through a [spool.Writer]. So the daemon keeps running if stderr is slow or closed.
func Main[O Settings](args []string, stderr io.Writer, name string,
	options func(args []string, stderr *spool.Writer) (O, error), run func(context.Context, O) error,
) int {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	stopPacing := paceHeap()
	defer stopPacing()
	stopCatching := catchSignals()
	defer stopCatching()
	out := spool.New(stderr)
	defer out.Close()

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
	restoreLogs := redirectLogs(o.logger())
	defer restoreLogs()
	if err := run(ctx, o); err != nil {
		_, _ = fmt.Fprintf(out, "%s: %v\n", name, err)
		return problem.ExitFailed
	}
	return problem.ExitDone
}

// catchSignals keeps two signals from ending the process, until stop is called. SIGPIPE comes from a broken pipe at
// stdout or stderr. SIGHUP comes from scripts that have renewed a certificate, often on all machines at once. It needs
// no action, because the files are watched anyway.
//
// The signals are not ignored, because the commands of hooks would inherit that setting.
func catchSignals() (stop func()) {
	caught := make(chan os.Signal, 1) // The channel is never read.
	signal.Notify(caught, syscall.SIGPIPE, syscall.SIGHUP)
	return func() { signal.Stop(caught) }
}

// redirectLogs sends the output of the standard logger, which net/http and gRPC use, to log. It would otherwise write to
// stderr directly and without a limit, and could block there. stop restores the standard logger.
func redirectLogs(log zerolog.Logger) (stop func()) {
	previous := stdlog.Writer()
	log, flush := logs.Limit(log)
	stdlog.SetOutput(logs.Writer{Log: log, Message: "library error"})
	return func() {
		stdlog.SetOutput(previous)
		flush()
	}
}
