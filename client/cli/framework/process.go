// Package framework parses a command line and runs the chosen command. It contains no commands: package cli lists them.
//
// command.go defines what a [Command] implements. [Process.Run] turns a [Tree] into cobra commands (root.go), validates
// the command line (parse.go), connects (session.go) and runs the command with a [Session]. The remaining files hold
// what several groups of commands share.
//
// The package may import pkg and the CLI's other packages, except cli and its groups of commands.
package framework

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"regexp"
	"syscall"

	"github.com/rs/zerolog"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/archive"
	"understudy.example/client/internal/show"
	"understudy.example/client/operations/host"
	"understudy.example/client/operations/program"
	"understudy.example/client/operations/setup"
	"understudy.example/client/redis/migrate"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/spool"
	"understudy.example/pkg/transport/dialer"
	"understudy.example/pkg/transport/secure"
)

// Process holds the client's arguments, environment and standard streams. Tests supply their own.
type Process struct {
	Name   string   // the prefix of messages and usage lines; empty means "client"
	Args   []string // excluding the program name
	Env    func(string) string
	Stdin  io.Reader
	Stdout io.Writer // results
	Stderr io.Writer // messages and errors
	// Machine is the machine that init and join configure. Other commands read its settings unless it is nil.
	Machine host.Machine
	// Dial connects to the cluster. If it is nil, TCP is used.
	Dial secure.Dial
}

func (p Process) name() string { return cmp.Or(p.Name, "client") }

// NewLogin loads credentials for connections to the cluster.
func (p Process) NewLogin(credentials secure.Credentials, log zerolog.Logger) (*secure.Login, error) {
	dial := p.Dial
	if dial == nil {
		dial = dialer.TCP().Dial
	}
	return secure.NewLogin(credentials, dial, log)
}

// Run executes the command line and returns the exit code: 0 success, 1 failure, 2 usage, 3 unavailable, 4 rejected.
// For lock it returns the exit code of the program, and health defines its own codes.
func (p Process) Run(ctx context.Context, tree Tree) int {
	rawStdout := p.Stdout
	p.Stdout, p.Stderr = show.Terminal(p.Stdout), show.Terminal(p.Stderr)

	inv, err := p.Parse(tree)
	switch {
	case err != nil:
		p.printError(err)
		return problem.ExitUsage
	case inv.Command == nil:
		return problem.ExitOK
	}

	if inv.Spec.RunsProgram || inv.Spec.ReportsClosedOutput {
		// SIGPIPE goes to a channel that is never read, because a program would inherit signal.Ignore.
		sigpipe := make(chan os.Signal, 1)
		signal.Notify(sigpipe, syscall.SIGPIPE)
		defer signal.Stop(sigpipe)
	}

	if inv.Spec.RunsProgram {
		// The program must be started and stopped on time even if the reader of stderr has stalled or exited.
		messages := spool.New(p.Stderr)
		defer messages.Close()
		p.Stderr = messages
	}

	if inv.Spec.PrintsSecret {
		if err := makePrivate(rawStdout); err != nil {
			p.printError(err)
			return problem.ExitFailed
		}
	}

	if inv.Spec.Route == NoLogin {
		err = inv.Command.Run(ctx, Session{Process: p, GlobalFlags: inv.Globals})
	} else {
		err = p.runWithCluster(ctx, inv)
	}

	// An error with an empty message only carries an exit code, from health or from lock's program.
	if err != nil && err.Error() != "" {
		p.printError(err)
	}
	return inv.Spec.ExitCode(err)
}

// Notify prints a message to standard error, separate from the result.
func (p Process) Notify(notice string) { fmt.Fprintln(p.Stderr, p.name()+": "+notice) }

// printError prints err with tokens and passwords redacted, since some errors quote the command line.
func (p Process) printError(err error) { p.Notify(redactRedisURLs(setup.RedactTokens(err.Error()))) }

// WarningLog returns a logger that prints only warnings and errors, formatted like the client's messages.
func (p Process) WarningLog() zerolog.Logger {
	return zerolog.New(zerolog.ConsoleWriter{
		Out:           p.Stderr,
		NoColor:       true,
		PartsOrder:    []string{zerolog.MessageFieldName},
		FormatMessage: func(text any) string { return fmt.Sprint(p.name(), ": ", text) },
	}).Level(zerolog.WarnLevel)
}

// UsageError is a command-line error that is detected only at run time.
type UsageError string

// Error implements error.
func (e UsageError) Error() string { return string(e) }

// exitNotPruned tells a scheduler not to retry backup save, because each further backup would displace an older one.
const exitNotPruned = 5

// ExitCode maps the command's result to an exit code.
func (s Spec) ExitCode(err error) int {
	if err == nil {
		return problem.ExitOK
	}

	if exit, ok := errors.AsType[*program.ExitError](err); ok {
		return exit.Code
	}
	if _, ok := errors.AsType[UsageError](err); ok {
		return problem.ExitUsage
	}
	if _, ok := errors.AsType[*admin.UnreachableError](err); ok || errors.Is(err, migrate.ErrUnavailable) {
		return problem.ExitUnavailable
	}
	if errors.Is(err, archive.ErrNotPruned) {
		return exitNotPruned
	}

	if code := problem.CodeOf(err).Meaning().Exit; code != problem.ExitFailed {
		return code
	}
	return cmp.Or(s.FailureCode, problem.ExitFailed)
}

// redisCredentials does not match the syntax summary, which continues with a bracket.
var redisCredentials = regexp.MustCompile(`\b(rediss?|unix)://[^\s\[]\S*@`)

func redactRedisURLs(text string) string { return redisCredentials.ReplaceAllString(text, "$1://***@") }
