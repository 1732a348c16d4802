package executor

import (
	"strings"

	"github.com/rs/zerolog"

	"understudy.example/pkg/redis/resp"
)

// This file has the methods of [Call] for a command with [Command.IsScript].

// Invoke executes a data command as a part of the script, and first reads any keys that the script has not declared. The
// reply is meaningless if [Call.Err] then returns an error.
func (c *Call) Invoke(cmd *Command, args []string, db Database) resp.Reply {
	inner, rejection := NewCall(cmd, args, db)
	if rejection != nil {
		c.Spend(inner.baseSteps(rejection))
		return rejection
	}
	inner.isInvoked = true
	c.Trace(db, args)
	return c.execution.runCopy(&inner)
}

// IsInScript reports whether a script has made the call with [Call.Invoke].
func (c *Call) IsInScript() bool { return c.isInvoked }

// Abort undoes the whole program and fails it with err, unless err is nil or the program was aborted before.
func (c *Call) Abort(err error) { c.execution.Abort(err) }

// Err returns an error once the program has been aborted. The script must then return promptly.
func (c *Call) Err() error { return c.execution.err }

// ChargeReply accounts for a part of the script's reply, and aborts the program if it is beyond its limits.
func (c *Call) ChargeReply(bytes int) { c.execution.Charge(bytes) }

// LogLine is a message of a script for the proxy's log.
type LogLine struct {
	Level zerolog.Level
	Text  string
}

// maxLogLines limits the messages of one execution. The log samples far fewer.
const maxLogLines = 64

// Log adds a message to the program's result, unless that has too many.
func (c *Call) Log(level zerolog.Level, text string) {
	if x := c.execution; !x.IsTrial && len(x.program.Logs) < maxLogLines {
		x.program.Logs = append(x.program.Logs, LogLine{level, strings.Clone(text)})
	}
}

// Tracer receives the commands that a program's scripts call. Its methods are called by one goroutine at a time, and delay
// the other programs of the round.
type Tracer interface {
	// Restart begins an execution, which replaces all earlier ones.
	Restart()
	// Add reports a command. It must not retain args.
	Add(db Database, args []string)
}

// Trace reports a command to [Program.Tracer], if that is set. [Call.Invoke] reports its own.
func (c *Call) Trace(db Database, args []string) {
	if tracer := c.execution.program.Tracer; tracer != nil {
		tracer.Add(db, args)
	}
}
