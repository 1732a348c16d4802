package engine

import (
	"time"

	"understudy.example/client/redis/resp"
)

// This file has the methods of [Call] for a command with [Command.IsScript].

// scriptTimeout limits the time that a program spends in scripts, not counting reads from the cluster.
const scriptTimeout = time.Second

var errScriptTimeout = resp.Failuref(resp.CodeLimit, "the script ran for over a second: nothing was applied")

// Database returns the database that was selected when the command arrived.
func (c *Call) Database() Database { return c.database }

// Invoke executes a data command as a part of the script, and first reads any keys that the script has not declared. The
// reply is meaningless if [Call.Err] then returns an error.
func (c *Call) Invoke(cmd *Command, args []string, db Database) resp.Reply {
	inner, rejection := NewCall(cmd, args, db)
	if rejection != nil {
		return rejection
	}
	return c.execution.runCommand(&inner)
}

// Abort undoes the whole program and fails it with err, unless err is nil or the program was aborted before.
func (c *Call) Abort(err error) { c.execution.abort(err) }

// Err returns an error once the program has been aborted. The script must then return promptly.
func (c *Call) Err() error { return c.execution.err }

// ChargeReply accounts for a part of the script's reply, and aborts the program if it is beyond its limits.
func (c *Call) ChargeReply(bytes int) {
	x := c.execution
	if time.Since(x.resumed) > x.timeLeft() {
		x.abort(errScriptTimeout)
	}
	x.charge(bytes)
}

// LimitTime measures the script's time until stop is called. At the limit, it calls interrupt from another goroutine.
func (c *Call) LimitTime(interrupt func()) (stop func()) {
	x := c.execution
	x.interrupt = interrupt
	x.startTimer()

	return func() {
		x.stopTimer()
		x.interrupt = nil
	}
}

func (x *execution) timeLeft() time.Duration { return x.group.engine.scriptTimeout - x.scriptTime }

func (x *execution) startTimer() {
	x.resumed = time.Now()
	x.timer = time.AfterFunc(x.timeLeft(), x.interrupt)
}

func (x *execution) stopTimer() {
	x.scriptTime += time.Since(x.resumed)
	if !x.timer.Stop() || x.timeLeft() < 0 {
		x.abort(errScriptTimeout)
	}
}
