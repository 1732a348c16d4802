package commands

import (
	"errors"

	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/hyperloglog"
	"understudy.example/pkg/redis/keyevent"
	"understudy.example/pkg/redis/resp"
)

// This file implements the commands on HyperLogLogs, which are strings. See https://redis.io/docs/latest/commands/.

const (
	sketchSteps        = 20_000 // one pass over the registers of a sketch
	hashedBytesPerStep = 2
	sparseByteSteps    = 2 // in a search for one register
)

func hyperLogLogCommands() []executor.Command {
	return []executor.Command{
		writer("pfadd", -2, firstKey, pfadd),
		reader("pfcount", -2, allKeys, pfcount),
		sending(keyevent.PFAdd, writer("pfmerge", -2, allKeys, pfmerge)),
	}
}

// PFADD key [element ...]
func pfadd(c *executor.Call) resp.Reply {
	it, elements := c.Items[0], c.Args[2:]
	for _, element := range elements {
		c.Spend(int64(len(element) / hashedBytesPerStep))
	}

	value := it.Peek()
	if hyperloglog.IsDense(value) {
		return resp.BoolReply(addToDense(c, elements))
	}

	// Each element needs a pass over a sparse value, so several are better added to the decoded sketch.
	if len(elements) == 1 {
		if edited, ok := hyperloglog.AddToSparse(value, elements[0]); ok {
			c.Spend(int64(len(value) * sparseByteSteps))
			changed := edited != value
			if changed {
				it.Store(edited)
			}
			return resp.BoolReply(changed)
		}
	}
	return resp.BoolReply(addToDecoded(c, elements))
}

// addToDense edits the first key's dense sketch in place, and reports whether it has changed.
func addToDense(c *executor.Call, elements []string) (changed bool) {
	it := c.Items[0]
	overwrite := func(offset int, text string) { c.Overwrite(it, offset, text) }
	for _, element := range elements {
		changed = hyperloglog.AddToDense(it.Peek(), element, overwrite) || changed
	}
	return changed
}

// addToDecoded is like [addToDense] for any value. It creates a missing key.
func addToDecoded(c *executor.Call, elements []string) (changed bool) {
	var sketch hyperloglog.Sketch
	mergeSketches(c, &sketch)

	changed = !c.Items[0].Exists
	for _, element := range elements {
		changed = sketch.Add(element) || changed
	}

	if changed {
		storeSketch(c, &sketch)
	}
	return changed
}

// PFCOUNT key [key ...]
//
// pfcount uses a count that Redis has cached in the value, but never stores one. A replicated write costs far more than
// counting again, and would fail with a read-only login.
func pfcount(c *executor.Call) resp.Reply {
	if count, ok := hyperloglog.CachedCount(c.Items[0].Peek()); ok && len(c.Items) == 1 {
		return count
	}

	var sketch hyperloglog.Sketch
	mergeSketches(c, &sketch)
	c.Spend(sketchSteps)
	return sketch.Count()
}

// PFMERGE destination [source ...]
func pfmerge(c *executor.Call) resp.Reply {
	var sketch hyperloglog.Sketch
	mergeSketches(c, &sketch)
	storeSketch(c, &sketch)
	return resp.ReplyOK
}

// mergeSketches merges all of the call's keys into sketch. A missing key counts as empty.
func mergeSketches(c *executor.Call, sketch *hyperloglog.Sketch) {
	for _, it := range c.Items {
		if !it.Exists {
			continue
		}

		c.Spend(sketchSteps)
		err := sketch.Merge(it.Peek())
		executor.Check(!errors.Is(err, hyperloglog.ErrInvalid), "WRONGTYPE Key is not a valid HyperLogLog string value.")
		executor.Check(err == nil, "INVALIDOBJ Corrupted HLL object detected")
	}
}

// storeSketch stores sketch in the first key, and keeps its TTL.
func storeSketch(c *executor.Call, sketch *hyperloglog.Sketch) {
	c.Spend(sketchSteps)
	c.Items[0].Store(sketch.Encode())
}
