// Package daemon provides the process scaffolding shared by monitors and nodes: options, logging, networking, startup
// and shutdown.
//
// Start with [Main] in daemon.go, which implements the main function of both binaries. [Options] holds their common
// flags. [Network] listens and dials, with or without [Encryption]. [Group] runs the long-lived goroutines, and
// [Supervisor] notifies systemd. The local proxy has a command line of its own, so it calls [PrepareProcess] directly.
//
// The HTTP server is in package httpd, and the routes common to both binaries are in package endpoint.
//
// The package may import pkg/transport and the layers below it.
package daemon

import (
	"context"
	"errors"
	"fmt"
	"io"
	stdlog "log"
	"os"
	"os/signal"
	"syscall"

	"github.com/rs/zerolog"
	"github.com/spf13/pflag"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/envfile"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/spool"
)

// Settings is implemented by a daemon's options type, which embeds [Options].
type Settings interface {
	Validate() error
	common() Options
}

func (o Options) common() Options { return o }

// Main runs a daemon and returns its exit code. It calls options to parse args, which exclude the program name,
// validates the result, and calls run with a context that is canceled on SIGINT or SIGTERM.
//
// Errors and logs are written to stderr through a [spool.Writer], so a slow or closed stderr does not block the daemon.
func Main[O Settings](args []string, stderr io.Writer, name string,
	options func(args []string, stderr *spool.Writer) (O, error), run func(context.Context, O) error,
) int {
	checkSetting := settingCheck(options, serviceAccount)
	if envfile.IsPrepare(args) {
		return envfile.Main(args, checkSetting, stderr)
	}

	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	out, restore := PrepareProcess(stderr)
	defer restore()

	o, err := options(args, out)
	if errors.Is(err, pflag.ErrHelp) {
		return problem.ExitOK
	}
	if err == nil {
		err = o.Validate()
	}
	if err != nil {
		_, _ = fmt.Fprintf(out, "%s: %v\n", name, err)
		return problem.ExitUsage
	}

	if check := o.common().restart; check != nil {
		check.checkSetting = checkSetting
		check.parse = func(settings []string) (*pflag.FlagSet, error) {
			discard := spool.New(io.Discard)
			defer discard.Close()
			next, err := options(append(settings, args...), discard)
			if err != nil {
				return nil, err
			}
			return next.common().flags, next.Validate()
		}
	}

	restoreLogs := RedirectLogs(o.common().Log)
	defer restoreLogs()
	if err := run(ctx, o); err != nil {
		_, _ = fmt.Fprintf(out, "%s: %v\n", name, err)
		return problem.ExitFailed
	}
	return problem.ExitOK
}

// PrepareProcess sets up a long-running process: it paces the garbage collector, survives SIGHUP and SIGPIPE, and returns
// a writer for stderr that never blocks. restore flushes the writer and stops the pacing.
func PrepareProcess(stderr io.Writer) (out *spool.Writer, restore func()) {
	stopPacing := paceHeap()
	catchSignals()
	out = spool.New(stderr)

	return out, func() {
		out.Close()
		stopPacing()
	}
}

// catchSignals prevents SIGPIPE and SIGHUP from terminating the process, even during its exit. SIGPIPE is raised by a
// broken stdout or stderr. SIGHUP is sent by certificate renewal scripts, often on all machines simultaneously, and
// needs no handling because the files are already watched.
//
// The signals are caught rather than ignored because hook commands would inherit an ignored disposition.
func catchSignals() {
	caught := make(chan os.Signal, 1) // never read
	signal.Notify(caught, syscall.SIGPIPE, syscall.SIGHUP)
}

// RedirectLogs routes the standard logger, which net/http and gRPC use, to log. Otherwise it would write directly to
// stderr, with no rate limit, and could block. stop restores the standard logger.
func RedirectLogs(log zerolog.Logger) (stop func()) {
	previous := stdlog.Writer()
	log, flush := logs.Limit(log)
	stdlog.SetOutput(logs.Writer{Log: log, Message: "library error"})
	return func() {
		stdlog.SetOutput(previous)
		flush()
	}
}
