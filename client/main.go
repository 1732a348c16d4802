// Command client reads, writes and controls an Understudy cluster through its monitors. client
// -help lists its commands. A new command is a row of the table in commands.go, and a function.
package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"

	"understudy.example/client/program"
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
