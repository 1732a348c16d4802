// Command client reads, writes and controls an Understudy cluster through its monitors. client
// -help lists its commands. A new command is a row of the table in commands.go, and a function.
package main

import (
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
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/dialer"
	"understudy.example/pkg/transport/secure"
)

func main() {
	if program.IsKeeper(os.Args) {
		os.Exit(program.Keep(os.Args))
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := Process{
		Args: os.Args[1:], Env: os.Getenv,
		Stdin: os.Stdin, Stdout: os.Stdout, Stderr: os.Stderr,
	}.Run(ctx)
	stop()
	os.Exit(code)
}

// Process holds the arguments and streams of the client's process.
type Process struct {
	Args   []string // without the program's name
	Env    func(string) string
	Stdin  io.Reader
	Stdout io.Writer // results
	Stderr io.Writer // messages and errors
}

// Run runs the action of the command line and returns the exit code: 0 done, 1 failed, 2 usage,
// 3 unavailable, 4 refused. -lock returns that of its command.
func (p Process) Run(ctx context.Context) int {
	file := p.Stdout
	p.Stdout, p.Stderr = show.Terminal(p.Stdout), show.Terminal(p.Stderr)
	in, err := parseArgs(p.Args, p.Env, p.Stdout)
	switch {
	case errors.Is(err, flag.ErrHelp):
		return problem.ExitDone
	case err != nil:
		p.complain(err)
		return problem.ExitUsage
	}
	if in.makesSecret() {
		if err := keepPrivate(file); err != nil {
			p.complain(err)
			return problem.ExitFailed
		}
	}
	if in.command.do == nil {
		return p.runLocal(in)
	}
	login, err := in.login(p.warnings())
	if err != nil {
		p.complain(err)
		return problem.ExitFailed
	}
	var following sync.WaitGroup
	defer following.Wait()
	files, stop := context.WithCancel(ctx)
	defer stop()
	following.Go(func() { login.Run(files) })
	c := admin.New(admin.Options{
		Monitors: in.monitors, Timeout: in.timeout, Dial: login.Dial, Authorization: login.Authorization, Notice: p.say,
	})
	defer c.Close()
	err = in.command.do(action{Process: p, in: in, login: login, api: c}, ctx)
	if err != nil && err.Error() != "" { // a command that has failed has said why
		p.complain(err)
	}
	return exitCode(err)
}

func (p Process) say(notice string) { fmt.Fprintln(p.Stderr, "client: "+notice) }

func (p Process) complain(err error) { p.say(err.Error()) }

// warnings returns a log that prints only warnings and errors, in the form of the client's messages.
func (p Process) warnings() zerolog.Logger {
	return zerolog.New(zerolog.ConsoleWriter{
		Out: p.Stderr, NoColor: true, PartsOrder: []string{zerolog.MessageFieldName},
		FormatMessage: func(text any) string { return fmt.Sprint("client: ", text) },
	}).Level(zerolog.WarnLevel)
}

func exitCode(err error) int {
	if err == nil {
		return problem.ExitDone
	}
	if exit, ok := errors.AsType[*program.ExitError](err); ok {
		return exit.Code
	}
	if _, ok := errors.AsType[*admin.Unreachable](err); ok {
		return problem.ExitUnavailable
	}
	return problem.CodeOf(err).Meaning().Exit
}

// login returns how to connect to the cluster. Call it only once: its files may be pipes.
func (in *invocation) login(log zerolog.Logger) (*secure.Login, error) {
	return secure.NewLogin(secure.Credentials{SecretFile: in.secretFile, User: in.user, PasswordFile: in.passwordIn, CAFile: in.caFile},
		dialer.TCP().Dial, log)
}
