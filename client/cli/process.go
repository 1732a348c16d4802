// Package cli implements the commands of the client.
//
// Start with commands.go, which declares every command with its flags and help. root.go arranges them in a cobra tree,
// and parse.go validates a command line. The commands are implemented as methods of [runner]. They reach the monitors
// through package admin, reach keys through the Go library, and print with package show.
//
// The package may import pkg and the CLI's other packages, but nothing from the monitor or the node.
package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"sync"
	"syscall"

	"github.com/rs/zerolog"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/archive"
	"understudy.example/client/internal/show"
	"understudy.example/client/program"
	"understudy.example/client/setup"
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
	Machine setup.Machine
}

func (p Process) name() string { return cmp.Or(p.Name, "client") }

// Run executes the command line and returns the exit code: 0 success, 1 failure, 2 usage, 3 unavailable, 4 rejected.
// For lock it returns the exit code of the program, and for health see [runner.health].
func (p Process) Run(ctx context.Context) int {
	rawStdout := p.Stdout
	p.Stdout, p.Stderr = show.Terminal(p.Stdout), show.Terminal(p.Stderr)

	args, err := p.parse()
	switch {
	case err != nil:
		p.printError(err)
		return problem.ExitUsage
	case args.command == nil:
		return problem.ExitOK
	}

	c := args.command
	if c.runsProgram {
		// The program must be started and stopped on time even if the reader of stderr has stalled or exited. SIGPIPE
		// goes to a channel that is never read, because the program would inherit signal.Ignore.
		sigpipe := make(chan os.Signal, 1)
		signal.Notify(sigpipe, syscall.SIGPIPE)
		defer signal.Stop(sigpipe)

		messages := spool.New(p.Stderr)
		defer messages.Close()
		p.Stderr = messages
	}

	if c.printsSecret != nil && c.printsSecret(args) {
		if err := makePrivate(rawStdout); err != nil {
			p.printError(err)
			return problem.ExitFailed
		}
	}

	if c.route == noLogin {
		err = c.run(runner{Process: p, args: args}, ctx)
	} else {
		err = p.runWithCluster(ctx, args)
	}

	// An error with an empty message only carries an exit code, from health or from lock's program.
	if err != nil && err.Error() != "" {
		p.printError(err)
	}
	return c.exitCode(err)
}

// runWithCluster authenticates and runs a command that needs the cluster.
func (p Process) runWithCluster(ctx context.Context, args *arguments) error {
	if err := args.loadMachineSettings(p.Machine, p.Env); err != nil {
		return err
	}

	login, err := args.newLogin(p.warningLog())
	if err != nil {
		return err
	}
	if args.needsTLS && !login.UsesTLS() {
		return usageError("an https address requires a login: pass --login, --user or --secret-file")
	}

	// A login file also supplies the addresses, and may select a map.
	if file := login.File(); file != nil {
		switch {
		case args.monitorFlag != "":
		case args.command.route == toMonitors:
			args.monitors = file.Monitors
		default:
			args.monitors = file.Addresses()
		}
		if args.usesLoginMap && args.mapName == "" {
			args.mapName = file.Map
			args.change.Map = file.Map
		}
	}

	// A command such as watch can outlive a secret or password, so keep reloading the credential files.
	var wg sync.WaitGroup
	defer wg.Wait()
	reloadCtx, stopReloading := context.WithCancel(ctx)
	defer stopReloading()
	wg.Go(func() { login.Run(reloadCtx) })

	monitors := admin.New(admin.Options{
		Monitors:      args.monitors,
		Timeout:       args.timeout,
		Dial:          login.Dial,
		Authorization: login.Authorization,
		Notify:        p.notify,
		Advice:        args.advice,
	})
	defer monitors.Close()

	return args.command.run(runner{Process: p, args: args, login: login, monitors: monitors}, ctx)
}

// notify prints a message to standard error, separate from the result.
func (p Process) notify(notice string) { fmt.Fprintln(p.Stderr, p.name()+": "+notice) }

// printError prints err with tokens redacted, since some errors quote the command line.
func (p Process) printError(err error) { p.notify(setup.RedactTokens(err.Error())) }

// warningLog returns a logger that prints only warnings and errors, formatted like the client's messages.
func (p Process) warningLog() zerolog.Logger {
	return zerolog.New(zerolog.ConsoleWriter{
		Out:           p.Stderr,
		NoColor:       true,
		PartsOrder:    []string{zerolog.MessageFieldName},
		FormatMessage: func(text any) string { return fmt.Sprint(p.name(), ": ", text) },
	}).Level(zerolog.WarnLevel)
}

// usageError is a command-line error that is detected only at run time.
type usageError string

// Error implements error.
func (e usageError) Error() string { return string(e) }

// exitNotPruned tells a scheduler not to retry backup save, because each further backup would displace an older one.
const exitNotPruned = 5

// exitCode maps the command's result to an exit code.
func (c *command) exitCode(err error) int {
	if err == nil {
		return problem.ExitOK
	}

	if exit, ok := errors.AsType[*program.ExitError](err); ok {
		return exit.Code
	}
	if _, ok := errors.AsType[usageError](err); ok {
		return problem.ExitUsage
	}
	if _, ok := errors.AsType[*admin.UnreachableError](err); ok {
		return problem.ExitUnavailable
	}
	if errors.Is(err, archive.ErrNotPruned) {
		return exitNotPruned
	}

	if code := problem.CodeOf(err).Meaning().Exit; code != problem.ExitFailed {
		return code
	}
	return cmp.Or(c.failureCode, problem.ExitFailed)
}

// newLogin loads the cluster credentials. Call it only once, because the files may be pipes.
func (a *arguments) newLogin(log zerolog.Logger) (*secure.Login, error) {
	credentials := secure.Credentials{
		SecretFile:   a.secretFile,
		User:         a.user,
		PasswordFile: a.passwordFile,
		CAFile:       a.caFile,
		LoginFile:    a.loginFile,
	}
	return secure.NewLogin(credentials, dialer.TCP().Dial, log)
}
