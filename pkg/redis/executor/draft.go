package executor

import (
	"strings"
	"unsafe"

	"understudy.example/pkg/redis/resp"
)

// draft is the memory of an item's new string, while it may be modified in place (copy-on-write). It is never that of the
// stored value. It ends when the string is replaced, or when [Item.Contents] lets it escape, for example into a reply.
//
// The undo log of a later execution refers to the same memory, so that execution records each [overwrite]. Once those
// records would take more memory than the string, it makes a draft of its own instead.
type draft struct {
	owner       *Execution // has made the copy
	bytes       []byte
	recordBytes int // the memory of the overwrites
}

// overwrite records a change to the draft of an earlier execution, so that it can be undone.
type overwrite struct {
	place    []byte
	old      string
	previous *overwrite
}

// overwriteBytes is the memory of an overwrite, without its text.
const overwriteBytes = 64

// undoOverwrites restores the bytes that have been overwritten since the item was in the state before.
func (i *Item) undoOverwrites(before *Item) {
	for o := i.overwrites; o != before.overwrites; o = o.previous {
		copy(o.place, o.old)
	}
}

// endDraft makes the item's string immutable, so that the caller may keep it.
//
// A string with overwrites needs a copy, because a rollback would modify it. A script can use the string as a key,
// whose item stays in the workspace after the rollback, and would then be taken for that of another key.
func (i *Item) endDraft() {
	if i.isVolatile {
		i.newValue.Text = strings.Clone(i.newValue.Text)
		i.isVolatile = false
	}
	i.draft = nil
}

// DraftBytes returns the length of the item's string if that can be modified in place, and otherwise 0.
func (i *Item) DraftBytes() int {
	if i.draft == nil {
		return 0
	}
	return len(i.draft.bytes)
}

// Peek is like [Item.Value], but keeps the draft, so the result is valid only until the next [Call.Overwrite]. The
// caller must clone any part that it returns or stores.
func (i *Item) Peek() string {
	Check(i.IsString(), resp.ReplyWrongType)
	if i.Collection() != nil {
		return i.user.call.readLargeString(i)
	}
	return i.peekContents().Text
}

// Overwrite puts text at an offset of the item's string, pads any gap with zero bytes, and returns the new length. It
// raises an error for another type, or if the result is too large.
func (c *Call) Overwrite(it *Item, offset int, text string) int {
	end := offset + len(text)
	c.checkString(end)
	old := it.Peek()

	d := it.draft
	switch recordBytes := overwriteBytes + len(text); {
	case d != nil && d.owner == c.execution:
	case d != nil && d.recordBytes+recordBytes <= len(old):
		place := d.bytes[min(offset, len(old)):min(end, len(old))]
		it.overwrites = &overwrite{place: place, old: string(place), previous: it.overwrites}
		d.recordBytes += recordBytes
	default:
		c.Spend(int64(len(old) / copiedBytesPerStep))
		d = &draft{owner: c.execution, bytes: append(make([]byte, 0, max(len(old), end)), old...)}
	}

	if growth := end - len(d.bytes); growth > 0 {
		c.Spend(int64(growth / copiedBytesPerStep))
		d.bytes = append(d.bytes, make([]byte, growth)...)
	}
	copy(d.bytes[offset:], text)

	it.Store(unsafe.String(unsafe.SliceData(d.bytes), len(d.bytes)))
	it.draft = d
	it.isVolatile = d.recordBytes > 0
	return len(d.bytes)
}
