package executor

import "understudy.example/pkg/redis/resp"

// A program's work is limited because the map's other programs wait for it. It is counted instead of timed, so that a busy
// host accepts what an idle one does. A step takes 1 to 2 ns on an idle core.
const (
	commandSteps   = 300
	keySteps       = 100
	elementSteps   = 100  // an argument, or an element of a result
	rejectionSteps = 1000 // a panic and its recovery
	openSteps      = 300  // of a collection
	matchSteps     = 4    // a byte of a glob pattern
	recordSteps    = 20   // a presence record of another proxy, or the start of a match

	copiedBytesPerStep = 4 // into new memory
	movedBytesPerStep  = 32
)

// ErrTooMuchWork fails a program that exceeds [Limits.Steps].
var ErrTooMuchWork = resp.Failuref(resp.CodeLimit,
	"the script, transaction or command needs too much work: nothing was applied")

// Spend counts work, and aborts the execution once that exceeds its budget. It is called for every element that a command
// visits, so it must be cheap. The caller must stop promptly if [Execution.Err] is set.
func (x *Execution) Spend(steps int64) {
	x.Steps += steps
	if x.Steps > x.Limits.Steps {
		x.Abort(ErrTooMuchWork)
	}
	if x.Interrupt != nil {
		x.Abort(x.Interrupt())
	}
}

// spendOrRaise is like [Execution.Spend], but also ends the running data command if the execution has an error.
func (x *Execution) spendOrRaise(steps int) {
	x.Spend(int64(steps))
	x.raiseIfAborted()
}

func (x *Execution) raiseIfAborted() {
	if x.err != nil {
		Raise(nil) // The execution has the error.
	}
}

// Spend counts steps of work, of about a nanosecond each. A data command needs it only for work that is not proportional to
// its arguments, the elements it visits and the memory it holds. Beyond the program's budget, it ends a data command, but a
// script must check [Call.Err]. Outside a program, it does nothing.
func (c *Call) Spend(steps int64) {
	if c.execution == nil {
		return
	}

	c.execution.Spend(steps)
	if !c.Command.IsScript {
		c.execution.raiseIfAborted()
	}
}

// baseSteps returns the work of dispatching a data command that has returned r, and of reading its arguments.
func (c *Call) baseSteps(r resp.Reply) int64 {
	steps := commandSteps + len(c.keys)*keySteps + len(c.Args)*elementSteps
	bytes := 0
	for _, arg := range c.Args {
		bytes += len(arg)
	}

	// Long arguments may be parsed or hashed, but a valid command on strings at most moves them.
	switch _, isRejected := r.(resp.ErrorReply); {
	case isRejected:
		steps += rejectionSteps + bytes
	case c.hasOpened:
		steps += bytes
	default:
		steps += bytes / movedBytesPerStep
	}
	return int64(steps)
}
