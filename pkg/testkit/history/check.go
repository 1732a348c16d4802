package history

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// Verdict is the result of [History.Check].
type Verdict struct {
	Keys, Operations int
	// Violations describes each key whose history is not linearizable.
	Violations []string
	// Undecided lists the keys whose check timed out and is therefore inconclusive.
	Undecided []string
}

// Check verifies that the operations on each key are linearizable. timeout applies per key; 0 disables it.
// Operations without a response are treated as having an unknown outcome.
func (h *History) Check(timeout time.Duration) Verdict {
	h.mu.Lock()
	defer h.mu.Unlock()
	byKey := map[string][]*Call{}
	var keys []string
	for _, c := range h.calls {
		if c.outcome == notApplied || (c.op.Kind == Read && c.outcome == unknown) {
			continue // It cannot affect any response.
		}
		if byKey[c.op.Key] == nil {
			keys = append(keys, c.op.Key)
		}
		byKey[c.op.Key] = append(byKey[c.op.Key], c)
	}
	slices.Sort(keys)
	var v Verdict
	for _, key := range keys {
		ops := operations(byKey[key])
		v.Keys++
		v.Operations += len(ops)
		m := model(h.initial[key])
		switch porcupine.CheckOperationsTimeout(m, ops, timeout) {
		case porcupine.Ok:
		case porcupine.Illegal:
			v.Violations = append(v.Violations, fmt.Sprintf("%s: %s", key, explain(m, ops, timeout)))
		case porcupine.Unknown:
			v.Undecided = append(v.Undecided, key)
		}
	}
	return v
}

// operations converts the calls on one key to porcupine operations.
//
// A write with an unknown outcome may take effect at any time after its invocation, so it has no return time. Each such
// write doubles the search space, and a test with many failovers would never finish. Two cases can be simplified
// without changing the verdict:
//
//   - No response observed its value, and no swap failed after its invocation. The write can then be linearized last in
//     any order, so it is omitted.
//   - A response observed its value, and no other operation writes that value. The write must then have taken effect by
//     the first such response, which becomes its return time.
func operations(calls []*Call) []porcupine.Operation {
	writers := map[string]int{}     // number of writers of each value
	firstSeen := map[string]int64{} // when each value was first observed
	lastFailure := int64(0)         // when a swap last failed
	for _, c := range calls {
		if c.outcome == failed {
			lastFailure = max(lastFailure, c.returnedAt)
		}
		if c.op.Kind != Read {
			writers[c.op.Value]++
		}
		value, observed := c.observed()
		if at, ok := firstSeen[value]; observed && (!ok || c.returnedAt < at) {
			firstSeen[value] = c.returnedAt
		}
	}
	var ops []porcupine.Operation
	for _, c := range calls {
		end := c.returnedAt
		if c.outcome == unknown {
			at, ok := firstSeen[c.op.Value]
			switch {
			case !ok && c.invokedAt > lastFailure:
				continue
			case ok && writers[c.op.Value] == 1 && at > c.invokedAt:
				end = at
			default:
				end = math.MaxInt64
			}
		}
		ops = append(ops, porcupine.Operation{Input: c, Call: c.invokedAt, Return: end})
	}
	return ops
}

// observed returns the key's value as implied by this call's response. ok is false if the response implies no value.
func (c *Call) observed() (value string, ok bool) {
	switch {
	case c.outcome != done || c.op.Kind == Write:
		return "", false
	case c.op.Kind == Read:
		return c.valueRead, true
	}
	return c.op.Old, true
}

// model is the porcupine model of one key. Its state is the value.
func model(initial string) porcupine.Model {
	return porcupine.Model{
		Init: func() any { return initial },
		Step: func(state, input, _ any) (bool, any) {
			value, c := state.(string), input.(*Call)
			switch c.op.Kind {
			case Read:
				return c.valueRead == value, value
			case Write:
				return true, c.op.Value
			case Swap:
			}
			if value == c.op.Old {
				return c.outcome != failed, c.op.Value
			}
			return c.outcome != done, value
		},
	}
}

// maxListed is the number of operations that an explanation lists before the offending one.
const maxListed = 4

// explain describes why ops are not linearizable, by listing the tail of the longest valid partial linearization and
// the operation that cannot follow it.
func explain(m porcupine.Model, ops []porcupine.Operation, timeout time.Duration) string {
	_, info := porcupine.CheckOperationsVerbose(m, ops, timeout)
	var longest []porcupine.Operation
	for _, partial := range info.PartialLinearizationsOperations()[0] {
		if len(partial) > len(longest) {
			longest = partial
		}
	}
	placed := map[any]bool{}
	var before []string
	for i, op := range longest {
		placed[op.Input] = true
		if i >= len(longest)-maxListed {
			before = append(before, op.Input.(*Call).String())
		}
	}
	first := porcupine.Operation{Return: math.MaxInt64, Input: (*Call)(nil)}
	for _, op := range ops {
		if !placed[op.Input] && op.Return <= first.Return {
			first = op
		}
	}
	return fmt.Sprintf("not linearizable (%d operations): after %s, cannot linearize %v",
		len(ops), strings.Join(before, ", "), first.Input)
}
