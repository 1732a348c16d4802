package executor

import (
	"unsafe"

	"understudy.example/pkg/redis/resp"
)

// draft is the memory of an item's new string, while one execution may modify it in place (copy-on-write). It ends when the
// string is replaced, or when [Item.Contents] lets it escape, for example into a reply. Another execution starts with its
// own copy, because its undo log refers to the string.
type draft struct {
	owner *Execution
	bytes []byte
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
	if d == nil || d.owner != c.execution {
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
	return len(d.bytes)
}
