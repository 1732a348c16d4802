package engine

import "slices"

// itemAccess records that an execution has used an item.
type itemAccess struct {
	item   *Item
	before Item
}

// undoLog lists a round's accesses in order. It also gives each batch's read set and write set.
type undoLog []itemAccess

func (u *undoLog) add(it *Item, before Item) { *u = append(*u, itemAccess{item: it, before: before}) }

// rollBack undoes the accesses from the given index on.
func (u *undoLog) rollBack(first int) {
	for _, a := range slices.Backward((*u)[first:]) {
		*a.item = a.before
	}
	*u = (*u)[:first]
}
