package rounds

import (
	"errors"
	"slices"

	"understudy.example/pkg/redis/executor"
)

// A large value is a string or an element that exceeds one stored key, and so has overflow pages. A transfer can take
// seconds, during which a committer runs nothing else. Programs with large values therefore have committers of their own,
// which to the others look like those of another proxy. A program starts there if it has a large argument. Otherwise it
// moves there, and starts again, when it first needs to read or write such a value.

// errLargeValue ends an execution without failing its program.
var errLargeValue = errors.New("the program must run again on a committer for large values")

// largeState records what a program's executions have learned about its large values.
type largeState struct {
	wasFound  bool  // one has needed such a value
	rejection error // set if they do not fit in the map
}

// NoteLargeValue records that p has been found to need a large value.
func (p *Program) NoteLargeValue() { p.large.wasFound = true }

// HasLargeValues reports whether p is known to read or write a large value.
func (p *Program) HasLargeValues() bool {
	return p.large.wasFound || slices.ContainsFunc(p.Calls, func(c executor.Call) bool { return c.HasLargeArgument() })
}

// SameSizeClass returns the first programs, of which either all or none have large values.
func SameSizeClass[P interface{ HasLargeValues() bool }](programs []P) []P {
	first := programs[0].HasLargeValues()
	if i := slices.IndexFunc(programs, func(p P) bool { return p.HasLargeValues() != first }); i > 0 {
		return programs[:i]
	}
	return programs
}

// BeginLarge implements [executor.Source]. It ends the execution if its transfer would delay small commands. Under the lock,
// they wait anyway.
func (x *execution) BeginLarge() {
	if !x.round.isLarge && x.round.lock == nil {
		x.program.NoteLargeValue()
		x.Abort(errLargeValue)
	}
}
