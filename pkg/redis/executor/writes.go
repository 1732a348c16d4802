package executor

import (
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/keyevent"
)

// This file turns modified items into operations.

// maxPagesFromRoot is the number of wholly new pages beyond which few of them can have come from the root.
const maxPagesFromRoot = 8

// Change is the change of a collection or a large string.
type Change struct {
	*collection.Change
	Puts []kv.Op // store its new pages
}

// AppendWrite appends the operations, if any, that give the stored key the item's state. If that is a collection or a large
// string, the caller must also send the change's Ops and Puts. Unless the item is blind, the transaction must validate the
// stored key, because its patches refer to that and to its pages.
func (w *Workspace) AppendWrite(ops []kv.Op, it *Item) ([]kv.Op, *Change) {
	value, change := it.Encode(w.Geometry, w.Revision)
	ops = it.AppendWrite(ops, value)
	if it.Exists && it.valueChanged && it.Key != OverlongKey {
		ops[len(ops)-1].SetPatch(w.patchFromStored(it, value))
	}
	if change == nil {
		return ops, nil
	}

	puts := make([]kv.Op, len(change.Pages))
	for i, page := range change.Pages {
		puts[i] = PutOp(change.Scope.PageKey(change.Name(i)), page, 0)
		puts[i].SetPatch(w.pagePatch(it, change, i))
	}
	return ops, &Change{Change: change, Puts: puts}
}

// patchFromStored returns the patch from the item's stored value to value, or nil.
func (w *Workspace) patchFromStored(it *Item, value string) *kv.Patch {
	if w.Differ == nil || it.isBlind {
		return nil
	}
	return w.Differ.Patch(it.Key, it.Stored.Encoded, value)
}

// pagePatch returns the patch for the ith new page of an item, or nil.
func (w *Workspace) pagePatch(it *Item, change *collection.Change, i int) *kv.Patch {
	if w.Differ == nil || it.isBlind {
		return nil
	}

	name, isCopy := change.Origins[i]
	if !isCopy {
		if len(change.Pages)-len(change.Origins) > maxPagesFromRoot {
			return nil
		}
		return w.patchFromStored(it, change.Pages[i]) // The root may have embedded it.
	}

	id := PageID{w.Owner, change.Scope.Folder, change.Scope.ID, name}
	origin := w.Pages.Get(id)
	if origin == nil {
		return nil
	}
	return w.Differ.Patch(id.Key(), origin.Value(), change.Pages[i])
}

// Encode returns the new value as it is stored, and the change if it is a collection or a large string. revision is
// that of the round's snapshot.
func (i *Item) Encode(g collection.Geometry, revision kv.Revision) (string, *collection.Change) {
	c := i.newValue.Collection
	if IsLarge(i.newValue.Text) {
		c = collection.NewLargeString(i.newValue.Text)
	}
	if c == nil {
		return collection.EncodeString(i.Key, i.newValue.Text), nil
	}

	change := c.Encode(i.Key, g, revision)
	return change.Root, change
}

// AppendWrite appends the operations, if any, that give the stored key the item's state and its encoded value.
func (i *Item) AppendWrite(ops []kv.Op, value string) []kv.Op {
	for _, id := range i.discarded {
		ops = append(ops, collection.Scope{Folder: redisformat.FolderOf(i.Key), ID: id}.DeleteOps()...)
	}

	// A TTL starts at the commit, so storing the one that was read would extend it by the time in between. Rate limiters
	// do that with every request.
	keepsDeadline := !i.ttlChanged || (i.newExpiry.TTL != 0 && i.newExpiry.TTL == i.Stored.TTL)

	var write kv.Op
	switch {
	case i.writes == 0 || i.Key == OverlongKey:
		return ops
	case !i.Exists:
		write = kv.Op{Kind: kv.OpDelete, Key: i.Key}
	case keepsDeadline && i.Stored.Exists && !i.isBlind:
		write = kv.Op{Kind: kv.OpPut, Key: i.Key, Value: value, KeepValue: !i.valueChanged, KeepLease: true}
	case !i.valueChanged:
		write = i.newExpiry.Touch(i.Key)
	default:
		write = i.newExpiry.Put(i.Key, value)
	}
	if !strings.HasPrefix(i.Key, redisformat.MessagePrefix) {
		write.SetEvents(i.events.encode())
	}

	// A key that was created and deleted again must reach the history, because another client may be watching it. Only a
	// nested transaction can write it a second time.
	if !i.Exists && (i.isBlind || !i.Stored.Exists) {
		creation := kv.Op{Kind: kv.OpPut, Key: i.Key}
		creation.SetEvents(Events(keyevent.None))
		return append(ops, creation, NestedOp(&kv.Txn{Then: []kv.Op{write}}))
	}
	return append(ops, write)
}
