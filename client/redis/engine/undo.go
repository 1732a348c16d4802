package engine

import "slices"

// itemAccess records that an execution has used an item.
type itemAccess struct {
	item  *Item
	saved *Item // nil for its first access in the round, so that a program with many keys does not hold each twice
}

// before returns the item as it was until the access.
func (a itemAccess) before() *Item {
	if a.saved != nil {
		return a.saved
	}
	return &Item{Key: a.item.Key, stored: a.item.stored, Exists: a.item.stored.exists}
}

// undoLog lists a round's accesses in order. It also gives each batch's read set and write set.
type undoLog []itemAccess

func (u *undoLog) add(it *Item, before Item) {
	access := itemAccess{item: it}
	if before.user != nil || before.writes > 0 {
		access.saved = new(before)
	}
	*u = append(*u, access)
}

// rollBack undoes the accesses from the given index on.
func (u *undoLog) rollBack(first int) {
	for _, a := range slices.Backward((*u)[first:]) {
		*a.item = *a.before()
	}
	*u = (*u)[:first]
}
