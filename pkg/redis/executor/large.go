package executor

import (
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/resp"
)

// MaxValue returns the size of the largest string, in bytes.
func (c *Call) MaxValue() int { return c.execution.Limits.Value }

// beginLarge lets the source end the running command before it transfers a large value.
func (x *Execution) beginLarge() {
	x.Source.BeginLarge()
	x.raiseIfAborted()
}

// IsLarge reports whether a string exceeds one stored key, and so needs overflow pages.
func IsLarge(text string) bool { return len(text) > resp.LargeBytes }

// assembledString is the large string that a workspace has read last. Its programs often read the same one.
type assembledString struct {
	root *collection.Collection
	text string
}

// LargeStringBytes returns the size of the one large string that w retains, for which no program is charged.
func (w *Workspace) LargeStringBytes() int { return len(w.largeString.text) }

func (c *Call) readLargeString(it *Item) string {
	latest := &c.execution.workspace.largeString
	if root := it.Collection(); root != latest.root {
		text := collection.LargeString{Collection: c.open(it.Key, root)}.Text()
		*latest = assembledString{root, text}
	}
	return latest.text
}

// checkString is like [Call.CheckElement] for a string of that many bytes.
func (c *Call) checkString(size int) {
	switch {
	case size > c.MaxValue():
		Raise(resp.ErrValueTooLarge)
	case size > resp.LargeBytes:
		c.beginLargeWrite()
	}
}

// CheckElement must be called with the parts of an element of a list, hash, sorted set or stream before that is stored.
// It raises a [resp.Failure] if the element is large, and cannot be stored at the moment or could not be read back.
func (c *Call) CheckElement(parts ...string) {
	const readMargin = 128 << 10 // for the key, the root and the rest of a reply

	size := elementSize(parts...)
	if size <= collection.MaxElement {
		return
	}

	// A command's small arguments do not count toward MaxValue, but can add several MiB to a stream's entry.
	size += len(parts) * resp.ElementBytes
	if limit := c.execution.Limits.Bytes - readMargin; size > limit {
		Raise(resp.MemoryLimitf("element is too large: %d bytes, limit %d: raise the proxy's --memory", size, limit))
	}
	c.beginLargeWrite()
}

func (c *Call) beginLargeWrite() {
	if err := c.checkLargeWrite(); err != nil {
		Raise(resp.ReplyForError(err))
	}
	c.execution.beginLarge()
	c.execution.program.WritesLarge = true
}

// checkLargeWrite returns an error if the call cannot store any large value.
func (c *Call) checkLargeWrite() error {
	if c.Command.HasPlaceholders {
		return resp.ErrValueTooLarge
	}
	return c.execution.LargeRejection
}
