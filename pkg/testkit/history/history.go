// Package history records the requests and responses of concurrent clients and checks them for linearizability with
// porcupine. This detects stale reads, lost writes, and writes applied twice or out of order.
//
// A client calls [History.Begin] before sending a request and records the response on the returned [Call]. The test
// finishes by calling [History.Check].
//
// Every operation involves a single key, so keys are checked independently. Invocations and returns are ordered by a
// logical clock rather than by wall time, so an operation invoked after another has returned is never considered
// concurrent with it. The algorithm is from Lowe, "Testing for linearizability" (2017).
//
// The package is for tests. It may import the rest of pkg, except the library.
package history

import (
	"fmt"
	"maps"
	"slices"
	"sync"
)

// Kind is the kind of an operation.
type Kind uint8

// Operation kinds.
const (
	Read  Kind = iota // returns the value
	Write             // sets the value unconditionally
	Swap              // sets the value if it equals Old
)

// Operation is a request. The value "" represents a missing key.
type Operation struct {
	Kind Kind
	Key  string
	// Value is the value to write. Unique values keep the check fast even with many unknown outcomes.
	Value string
	Old   string // the value that a Swap expects
}

// History collects the operations of all clients. It is safe for concurrent use.
type History struct {
	mu      sync.Mutex        // guards the fields below, and the outcomes of the calls
	clock   int64             // logical clock; ticks on every invocation and return
	initial map[string]string // the values before the first operation
	calls   []*Call
}

// New returns an empty history. initial holds the map's contents before the first operation.
func New(initial map[string]string) *History { return &History{initial: initial} }

// Call is an invoked operation. Until one of its methods records the response, its outcome is unknown: it may have been
// applied already, may be applied later, or may never be applied.
type Call struct {
	history               *History
	op                    Operation
	outcome               outcome
	valueRead             string // the value that a read returned
	invokedAt, returnedAt int64  // logical times; returnedAt is 0 while the outcome is unknown
}

type outcome uint8

const (
	unknown outcome = iota
	done
	failed     // a swap did not find the expected value
	notApplied // definitely not applied
)

// Begin records that an operation is about to be sent.
func (h *History) Begin(op Operation) *Call {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.clock++
	c := &Call{history: h, op: op, invokedAt: h.clock}
	h.calls = append(h.calls, c)
	return c
}

// Returned records the value that a read returned.
func (c *Call) Returned(value string) { c.complete(done, value) }

// Done records that a write was acknowledged.
func (c *Call) Done() { c.complete(done, "") }

// Failed records that a swap did not find the expected value.
func (c *Call) Failed() { c.complete(failed, "") }

// NotApplied records that the operation was definitely not applied and never will be.
func (c *Call) NotApplied() { c.complete(notApplied, "") }

func (c *Call) complete(result outcome, valueRead string) {
	h := c.history
	h.mu.Lock()
	defer h.mu.Unlock()
	h.clock++
	c.outcome, c.valueRead, c.returnedAt = result, valueRead, h.clock
}

// Len returns the number of operations invoked.
func (h *History) Len() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.calls)
}

// Keys returns the keys of all operations, in no particular order.
func (h *History) Keys() []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	keys := map[string]bool{}
	for _, c := range h.calls {
		keys[c.op.Key] = true
	}
	return slices.Collect(maps.Keys(keys))
}

// String formats the operation, its outcome and its logical time span.
func (c *Call) String() string {
	what := "read"
	switch c.op.Kind {
	case Read:
		if c.outcome == done {
			what = fmt.Sprintf("read %s", formatValue(c.valueRead))
		}
	case Write:
		what = fmt.Sprintf("write %s", formatValue(c.op.Value))
	case Swap:
		what = fmt.Sprintf("swap %s for %s", formatValue(c.op.Old), formatValue(c.op.Value))
	}
	switch c.outcome {
	case failed:
		what += ", failed"
	case unknown:
		return fmt.Sprintf("%s, of unknown outcome [%d-", what, c.invokedAt)
	case done, notApplied:
	}
	return fmt.Sprintf("%s [%d-%d]", what, c.invokedAt, c.returnedAt)
}

func formatValue(value string) string {
	if value == "" {
		return "nothing"
	}
	return value
}
