package host

import (
	"fmt"
	"io"

	"understudy.example/pkg/problem"
)

// Printer tells the operator what a command is doing.
type Printer struct{ Out io.Writer }

// Printf prints a line. It ignores errors, because a closed output must not interrupt the command.
func (p Printer) Printf(format string, args ...any) { fmt.Fprintf(p.Out, format+"\n", args...) }

// Reject returns the error for a failed check, which makes the CLI exit with the code for a rejected request.
func Reject(format string, args ...any) error {
	return problem.Errorf(problem.Forbidden, format, args...)
}

// Unavailable returns the error for an unresponsive server.
func Unavailable(format string, args ...any) error {
	return problem.Errorf(problem.NoLeader, format, args...)
}
