package server

import (
	"fmt"
	"slices"

	"understudy.example/client/redis/engine"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// traceShareRatio limits the sum of all traces to a part of [bufferMemory.share]. A trace is sent in one piece, so a larger
// one could put even a fast client too far behind.
const traceShareRatio = 4

// scriptTrace collects the lines of MONITOR for the commands that a program's scripts call. It implements [executor.Tracer].
//
// The lines cannot be sent as the commands run, because an execution may be a trial, or be discarded after a conflict.
type scriptTrace struct {
	feed  *commandFeed
	limit int64 // for [commandFeed.tracedBytes], which one more line may exceed

	lines    []byte
	omitted  int               // commands after the limit was reached
	database executor.Database // of the last command
}

// trace gives a program that has a script a trace, if a client is monitoring. The caller must later pass the program to
// [commandFeed.showTrace] or [discardTraces].
func (f *commandFeed) trace(program *engine.Program, buffers *bufferMemory) {
	if f.isActive.Load() && slices.ContainsFunc(program.Calls, func(c executor.Call) bool { return c.Command.IsScript }) {
		program.Tracer = &scriptTrace{feed: f, limit: int64(buffers.share() / traceShareRatio)}
	}
}

// showTrace sends the trace of a finished program, if it has one.
func (f *commandFeed) showTrace(program *engine.Program, sender *output) {
	t, isTraced := program.Tracer.(*scriptTrace)
	if !isTraced {
		return
	}
	defer t.Restart()

	if failure, ok := program.Reply.(resp.Failure); ok && failure.Cause != problem.OutcomeUnknown {
		return // Its commands were undone.
	}

	lines := t.lines
	if t.omitted > 0 {
		lines = appendFeedLine(lines, t.database, "lua", []string{fmt.Sprintf("... (%d more commands)", t.omitted)})
	}
	if len(lines) > 0 {
		f.broadcast(lines, sender)
	}
}

// discardTraces releases the memory of programs that will get no reply.
func discardTraces(programs []*engine.Program) {
	for _, program := range programs {
		if program.Tracer != nil {
			program.Tracer.Restart()
		}
	}
}

// Restart implements [executor.Tracer].
func (t *scriptTrace) Restart() {
	t.feed.tracedBytes.Add(-int64(len(t.lines)))
	t.lines = nil
	t.omitted = 0
}

// Add implements [executor.Tracer].
func (t *scriptTrace) Add(db executor.Database, args []string) {
	t.database = db
	if t.omitted > 0 || t.feed.tracedBytes.Load() >= t.limit {
		t.omitted++
		return
	}

	before := len(t.lines)
	t.lines = appendFeedLine(t.lines, db, "lua", args)
	t.feed.tracedBytes.Add(int64(len(t.lines) - before))
}
