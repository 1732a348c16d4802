// Command client reads, writes and controls an Understudy cluster through its monitors.
//
// Each start of the client carries out one action, such as -get, -switchover or -lock. The value of the action's flag
// is its operand, and all other flags are options. A command is the user's own program, which -lock and -on-role run.
//
// Read flags.go first. It has the table of all actions and their options. parse.go checks a command line against that
// table, and help_pages.go has the help. The actions are methods of [runner], in the files action_*.go. They reach the
// monitors through package admin, reach keys through the Go library, and print with package show.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"sync"
	"syscall"

	"github.com/rs/zerolog"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/client/program"
	"understudy.example/client/setup"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/spool"
	"understudy.example/pkg/transport/dialer"
	"understudy.example/pkg/transport/secure"
)

// programName is the name in messages. deploy/package replaces it by the installed name.
const programName = "client"

func main() {
	// -lock and -on-role start this executable a second time, to supervise their command.
	if program.IsKeeper(os.Args) {
		os.Exit(program.KeeperMain(os.Args))
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := Process{
		Args: os.Args[1:], Env: os.Getenv, Machine: setup.Local{},
		Stdin: os.Stdin, Stdout: os.Stdout, Stderr: os.Stderr,
	}.Run(ctx)
	stop()
	os.Exit(code)
}

// Process holds the arguments, the environment and the streams of the client's process. Tests supply their own.
type Process struct {
	Args   []string // without the program's name
	Env    func(string) string
	Stdin  io.Reader
	Stdout io.Writer // results
	Stderr io.Writer // messages and errors
	// Machine is what -init and -join set up. The other actions read its settings, unless it is nil.
	Machine setup.Machine
}

// Run carries out the action of the command line and returns the exit code: 0 done, 1 failed, 2 usage, 3 unavailable,
// 4 refused. For -lock it returns the exit code of the command, and for -health see [runner.health].
func (p Process) Run(ctx context.Context) int {
	rawStdout := p.Stdout
	p.Stdout, p.Stderr = show.Terminal(p.Stdout), show.Terminal(p.Stderr)
	args, err := parseArgs(p.Args, p.Env, p.Stdout)
	switch {
	case errors.Is(err, flag.ErrHelp):
		return problem.ExitDone
	case err != nil:
		p.printError(err)
		return problem.ExitUsage
	}
	if err := args.useMachine(p.Machine, p.Env); err != nil {
		p.printError(err)
		return args.action.exitCode(err)
	}
	if err := cmp.Or(checkCA(args), checkBackupOutput(args, p.Stdout)); err != nil {
		p.printError(err)
		return problem.ExitUsage
	}
	if args.action.runsCommand {
		// The command must be started and ended in time, also if the reader of stderr has stopped or ended.
		// SIGPIPE goes to a channel that is never read. signal.Ignore would not do, because the command would inherit it.
		broken := make(chan os.Signal, 1)
		signal.Notify(broken, syscall.SIGPIPE)
		defer signal.Stop(broken)
		messages := spool.New(p.Stderr)
		defer messages.Close()
		p.Stderr = messages
	}
	if args.printsSecret() {
		if err := makePrivate(rawStdout); err != nil {
			p.printError(err)
			return problem.ExitFailed
		}
	}
	if args.action.setsUp() {
		err := p.setUp(ctx, args)
		if err != nil {
			p.printError(err)
		}
		return args.action.exitCode(err)
	}
	if args.action.run == nil {
		return p.runLocal(ctx, args)
	}
	return p.runAtCluster(ctx, args)
}

// runAtCluster logs in, and carries out an action that needs the cluster. It returns the exit code.
func (p Process) runAtCluster(ctx context.Context, args *arguments) int {
	login, err := args.newLogin(p.warningLog())
	if err != nil {
		p.printError(err)
		return args.action.exitCode(err)
	}
	if file := login.File(); file != nil {
		args.monitors = file.Monitors
		if args.action.worksAtNodes() {
			args.monitors = file.Addresses()
		}
	}

	// An action such as -watch can outlast a secret or a password, so the login keeps reloading its files.
	var reloading sync.WaitGroup
	defer reloading.Wait()
	reloadCtx, stopReloading := context.WithCancel(ctx)
	defer stopReloading()
	reloading.Go(func() { login.Run(reloadCtx) })

	monitors := admin.New(admin.Options{
		Monitors:      args.monitors,
		Timeout:       args.timeout,
		Dial:          login.Dial,
		Authorization: login.Authorization,
		Notify:        p.notify,
		Advice:        args.advice,
	})
	defer monitors.Close()
	err = args.action.run(runner{Process: p, args: args, login: login, monitors: monitors}, ctx)
	// An error without a text only carries an exit code: the result of -health, or of the command of -lock.
	if err != nil && err.Error() != "" {
		p.notify(err.Error())
	}
	return args.action.exitCode(err)
}

// runLocal carries out the actions that need no cluster: -check-backup, -new-secret and -ca. It returns the exit code.
func (p Process) runLocal(ctx context.Context, args *arguments) int {
	var err error
	if args.action.name == "check-backup" {
		err = p.describeBackup(ctx, args)
	} else {
		err = p.printSecret(args)
	}
	if err != nil {
		p.printError(err)
		return problem.ExitFailed
	}
	return problem.ExitDone
}

// notify prints a message on standard error, where it does not mix with the result.
func (p Process) notify(notice string) { fmt.Fprintln(p.Stderr, "client: "+notice) }

// printError prints an error. Some quote the command line, where a token may stand in the wrong place.
func (p Process) printError(err error) { p.notify(setup.HideTokens(err.Error())) }

// warningLog returns a log that prints only warnings and errors, in the form of the client's messages.
func (p Process) warningLog() zerolog.Logger {
	return zerolog.New(zerolog.ConsoleWriter{
		Out: p.Stderr, NoColor: true, PartsOrder: []string{zerolog.MessageFieldName},
		FormatMessage: func(text any) string { return fmt.Sprint("client: ", text) },
	}).Level(zerolog.WarnLevel)
}

// exitCode returns the exit code for the result of the action.
func (a *action) exitCode(err error) int {
	if err == nil {
		return problem.ExitDone
	}
	if exit, ok := errors.AsType[*program.ExitError](err); ok {
		return exit.Code
	}
	if _, ok := errors.AsType[*admin.UnreachableError](err); ok {
		return problem.ExitUnavailable
	}
	if code := problem.CodeOf(err).Meaning().Exit; code != problem.ExitFailed {
		return code
	}
	return cmp.Or(a.failure, problem.ExitFailed)
}

// newLogin reads the credentials for connections to the cluster. Call it only once, because their files may be pipes.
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
