package executor

import (
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
)

// Overhead estimates the bytes that a write adds to the commit or the undo log, beyond what [Usage.Written] counts.
func (a Access) Overhead() int {
	if !a.IsWrite() {
		return 0
	}

	bytes := kv.EntryCost + len(a.Item.Key)
	if d := a.Item.draft; d == nil || d != a.Before().draft { // The undo log keeps the previous string.
		bytes += len(a.Before().NewText())
	}
	if c := a.Item.Collection(); c != nil && a.Before().Writes() == 0 {
		bytes += int(min(c.Bytes(), int64(collection.DefaultGeometry.InlineBytes)))
	}
	return bytes
}

// SizeChange describes the writes of an execution.
type SizeChange struct {
	Removed      int64 // bytes, from lists and sorted sets
	Added        int64 // bytes, to collections
	ShortensList bool
	StoresString bool
}

// SizeChangeOf returns the change that the accesses have made.
func SizeChangeOf(accesses []Access) (change SizeChange) {
	for _, a := range accesses {
		it := a.Item
		if !a.IsWrite() || !it.valueChanged {
			continue
		}

		before := a.Before().Collection()
		switch growth := a.Growth(); {
		case it.Exists && it.IsString():
			change.StoresString = true
		case growth > 0:
			change.Added += growth
		case growth < 0 && (before.Type() == collection.TypeList || before.Type() == collection.TypeSortedSet):
			change.Removed -= growth
			change.ShortensList = change.ShortensList || before.Type() == collection.TypeList
		}
	}
	return change
}

// Freed returns the bytes of any value or elements that have been removed or replaced since the access.
func (a Access) Freed() int64 {
	if !a.IsWrite() || !a.Item.valueChanged {
		return 0
	}
	return max(0, -a.Growth()) + int64(len(a.Item.Stored.Value.Text))
}

// Growth returns the bytes that the item's collection has gained since the access.
func (a Access) Growth() int64 {
	bytes := func(c *collection.Collection) int64 {
		if c == nil {
			return 0
		}
		return c.Bytes()
	}
	return bytes(a.Item.Collection()) - bytes(a.Before().Collection())
}
