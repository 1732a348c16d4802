package executor

import "slices"

// Access records that an execution has used an item.
type Access struct {
	Item  *Item
	saved *Item // nil for its first access in the round, so that a program with many keys does not hold each twice
}

// Before returns the item as it was until the access.
func (a Access) Before() *Item {
	if a.saved != nil {
		return a.saved
	}
	return &Item{Key: a.Item.Key, Stored: a.Item.Stored, Exists: a.Item.Stored.Exists}
}

// IsFirst reports whether the log has no earlier access to the item.
func (a Access) IsFirst() bool { return a.saved == nil }

// IsWrite reports whether the item has been modified since the access.
func (a Access) IsWrite() bool { return a.Item.writes > a.Before().writes }

// UndoLog lists the accesses to a workspace in order. It also gives each program's read set and write set.
type UndoLog []Access

func (u *UndoLog) add(it *Item, before Item) {
	access := Access{Item: it}
	if before.user != nil || before.writes > 0 {
		access.saved = new(before)
	}
	*u = append(*u, access)
}

// RollBack undoes the accesses from the given index on.
func (u *UndoLog) RollBack(first int) {
	for _, a := range slices.Backward((*u)[first:]) {
		before := a.Before()
		a.Item.undoOverwrites(before)
		*a.Item = *before
		a.Item.draft = nil // It may have grown or escaped since.
	}
	*u = (*u)[:first]
}
