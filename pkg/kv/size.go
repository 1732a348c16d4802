package kv

// This file has upper bounds for the encoded sizes of answers, in bytes. A server charges them to the caller before it
// encodes an answer.

// Size returns an upper bound for the encoded size of the result.
func (r *TxnResult) Size() int { return itemCost + len(r.Node) + r.Outcome.Size() }

// Size returns an upper bound for the encoded size of the present page.
func (r *RangeResult) Size() int {
	return 2*itemCost + len(r.Node) + sizeOfEntries(r.Entries) + r.Details.size()
}

func (d *Details) size() int {
	if d == nil {
		return 0
	}
	return 8 * len(d.TTLs)
}

// Size returns an upper bound for the encoded size of the result.
func (r *LeaseResult) Size() int {
	n := itemCost + len(r.Node)
	for i := range r.Leases {
		n += itemCost
		for _, key := range r.Leases[i].Keys {
			n += 2 + len(key) // The length of a key takes two bytes at most.
		}
	}
	return n
}

// Size returns an upper bound for the encoded size of the event.
func (e *Event) Size() int {
	n := itemCost + sizeOfEntries(e.Entries)
	for _, before := range e.Before {
		if before == nil {
			n += minEntrySize
		} else {
			n += before.Size()
		}
	}
	return n
}
