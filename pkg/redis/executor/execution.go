package executor

import (
	"errors"
	"math"
	"slices"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/resp"
)

// ErrProgramTooLarge fails a program that exceeds [Limits.Bytes].
var ErrProgramTooLarge = resp.MemoryLimitf(
	"the values or the reply exceed an eighth of the proxy's --memory, or 256 MiB: nothing was applied; raise --memory")

// ErrNeedsProxy ends a program in the primary that depends on the state of its client's proxy.
var ErrNeedsProxy = errors.New("the program must run in the proxy")

// Options configures an [Execution]. Source, Now and Limits are required.
type Options struct {
	Source Source
	Now    time.Time // see [Call.Now]
	Limits Limits

	// InPrimary is set for a program that runs again in its proxy if it fails. Commands then must not shorten their results
	// to fit the limits.
	InPrimary bool

	IsTrial           bool  // it sees wrong data, and so must leave no trace; the source may set it during the run
	IsMapFull         bool  // see [Call.IsMapFull]
	AllowsBlindWrites bool  // see [Item.IgnoreStored]
	LargeRejection    error // if set, no large value can be stored, for that reason

	// Interrupt is called whenever the program spends steps, and can end it with an error. It must be cheap.
	Interrupt func() error
	// OnReturn is called after each of the program's own calls.
	OnReturn func(*Call)
}

// Limits is the budget of an execution.
type Limits struct {
	Steps int64
	Bytes int // of the program's keys, the values that it reads while it runs, and its reply; likewise of its writes
	Value int // the size of the largest string
	Reads int // only for [Call.ShouldStop]; the source counts and enforces them
}

// Usage is how much of its [Limits] an execution has used.
type Usage struct {
	Steps   int64
	Bytes   int
	Written int64 // bytes of new values and pages
	Reads   int
}

// Execution is one run of a program, on the items of a workspace. It enforces the program's limits.
type Execution struct {
	Options
	Usage

	workspace *Workspace
	program   *Program
	call      *Call // the running data command
	err       error
	declared  map[string]bool // see [Execution.noteUndeclared]

	// For [Execution.runCopy].
	current Call
	items   [2]*Item
}

// Err returns an error once the program has met a [resp.Failure], or its source has aborted it.
func (x *Execution) Err() error { return x.err }

// Abort ends the program with err, unless that is nil or the program was aborted before.
func (x *Execution) Abort(err error) {
	if x.err == nil {
		x.err = err
	}
}

// Charge counts bytes toward [Limits.Bytes].
func (x *Execution) Charge(bytes int) {
	x.Bytes += bytes
	if x.Bytes > x.Limits.Bytes {
		x.Abort(ErrProgramTooLarge)
	}
}

// Run executes the program and sets its [Result]. If [Execution.Err] then returns an error, the result is meaningless, and
// the caller must roll the workspace back.
func (x *Execution) Run() {
	x.program.Result = Result{}
	x.program.Reply = x.runCalls()
}

func (x *Execution) runCalls() resp.Reply {
	p := x.program
	if p.Tracer != nil {
		p.Tracer.Restart()
	}

	if p.IsTransaction && x.findsWatchedChange() {
		return resp.NullArray{}
	}

	replies := make([]resp.Reply, len(p.Calls))
	for i := range p.Calls {
		switch c := &p.Calls[i]; {
		case x.err != nil:
			return nil
		case c.reply != nil:
			replies[i] = c.reply
		case c.Command.IsScript:
			script := *c
			script.execution = x
			replies[i] = c.Command.Run(&script)
		default:
			replies[i] = x.runCopy(c)
			x.Charge(resp.ReplyBytes(replies[i]))
		}
		if x.OnReturn != nil {
			x.OnReturn(&p.Calls[i])
		}
	}
	x.finishEvictions()

	if p.IsTransaction {
		return replies
	}
	return replies[0]
}

// runCopy is like [Execution.runCommand] for a copy of call, which reuses the memory of the previous one. It must not be
// nested.
func (x *Execution) runCopy(call *Call) resp.Reply {
	x.current = *call
	x.current.Items = x.items[:0]
	return x.runCommand(&x.current)
}

// runCommand executes a data command, and first reads any keys that the workspace lacks.
func (x *Execution) runCommand(c *Call) resp.Reply {
	if release := x.Source.Load(c); release != nil {
		defer release()
	}
	if x.err != nil {
		return nil
	}

	x.call = c
	c.execution = x
	c.Items = slices.Grow(c.Items[:0], len(c.keys))[:len(c.keys)]
	for i, key := range c.keys {
		c.Items[i] = x.item(key)
		if !c.Command.OnlyDeletes {
			c.Items[i].isUsed = true
		}
		if c.Command.ReadOnly {
			x.program.Lookups.Add(c.Items[i].Exists)
			x.noteUndeclared(key)
		}
	}

	// A short command such as SETRANGE can create a large value.
	writtenBefore := x.Written
	x.Written -= newBytes(c.Items)
	r := c.run()
	x.Written += newBytes(c.Items)
	x.call = nil

	x.Spend(c.baseSteps(r) + max(0, x.Written-writtenBefore)/copiedBytesPerStep)
	if f, ok := r.(resp.Failure); ok {
		x.Abort(f)
	}
	if x.Written > x.maxWritten() {
		x.Abort(ErrProgramTooLarge)
	}
	return r
}

// maxWritten limits the bytes of a program's new values and pages. The largest value must leave room for the other
// arguments, and for the page of its neighbor, which is rewritten.
func (x *Execution) maxWritten() int64 {
	limit := x.Limits.Bytes
	if x.program.WritesLarge {
		limit += kv.MaxTxn
	}
	return int64(limit)
}

// ReplyBytes returns how much of its limit on replies the program had used before this command, and that limit.
func (c *Call) ReplyBytes() (used, limit int) {
	if c.execution.InPrimary {
		return c.execution.Bytes, math.MaxInt32
	}
	return c.execution.Bytes, c.execution.Limits.Bytes
}

// ShouldStop reports whether the program has used a quarter of its limit on writes, reads or work. A command that may
// return a partial result should then do so. The margin is for later commands, which may visit the same elements.
func (c *Call) ShouldStop() bool {
	const ratio = 4

	x := c.execution
	if x.InPrimary {
		return false
	}
	return x.Written > x.maxWritten()/ratio || x.Reads > x.Limits.Reads/ratio || x.Steps > x.Limits.Steps/ratio
}

// newBytes returns the size of the values that have been written to the items.
func newBytes(items []*Item) (bytes int64) {
	for _, it := range items {
		bytes += int64(len(it.newValue.Text))
	}
	return bytes
}

// item returns the item of a key, which must have been loaded, and records the access.
func (x *Execution) item(key string) *Item {
	it := x.workspace.Items[key]
	if it.user != x {
		x.workspace.Undo.add(it, *it)
		it.user = x
		x.Charge(kv.EntryCost + len(key))
	}

	it.uses++
	return it
}

// HasUsed reports whether the execution has accessed an item.
func (x *Execution) HasUsed(it *Item) bool { return it.user == x }

// Borrow adds an item whose accesses by x are not recorded. After the command, the source must either delete it from the
// workspace, or call [Execution.Keep].
func (x *Execution) Borrow(key string, stored Stored) *Item {
	it := NewItem(key, stored)
	it.user = x
	x.workspace.Items[key] = it
	return it
}

// Keep records the access to an item from [Execution.Borrow].
func (x *Execution) Keep(it *Item) {
	x.workspace.Undo = append(x.workspace.Undo, Access{Item: it})
	x.Charge(kv.EntryCost + len(it.Key) + len(it.Stored.Value.Text))
}
