package kv

import "encoding/binary"

// This file computes upper bounds on encoded response sizes, in bytes. Servers charge them to the caller before
// encoding a response.

// Size returns an upper bound on the result's encoded size.
func (r *TxnResult) Size() int { return itemCost + len(r.Node) + r.Outcome.Size() }

// Size returns an upper bound on the current page's encoded size.
func (r *RangeResult) Size() int {
	return 2*itemCost + len(r.Node) + entriesSize(r.Entries) + r.Details.size()
}

func (d *Details) size() int {
	if d == nil {
		return 0
	}
	return 8 * len(d.TTLs)
}

// Size returns an upper bound on the result's encoded size.
func (r *LeaseResult) Size() int {
	n := itemCost + len(r.Node)
	for i := range r.Leases {
		n += itemCost
		for _, key := range r.Leases[i].Keys {
			n += 2 + len(key) // a key's length prefix is at most two bytes
		}
	}
	return n
}

// Size returns an upper bound on the event's encoded size.
func (e *Event) Size() int {
	n := itemCost + entriesSize(e.Entries)
	for _, before := range e.Before {
		if before == nil {
			n += minEntrySize
		} else {
			n += before.Size()
		}
	}
	for _, events := range e.RedisEvents {
		n += binary.MaxVarintLen32 + len(events)
	}
	return n
}
