package backup

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
)

// liveState is how a live key compares with the backup's.
type liveState uint8

const (
	liveMissing liveState = iota
	liveIdentical
	liveDifferent
)

// expirySlack is how far two expiry times may be apart and still count as the same. They are converted through the
// clocks of the saving and the restoring machine.
const expirySlack = 2 * time.Second

// compare returns the state of each saved key in the live map.
func (p PartialRestore) compare(ctx context.Context, saved []entry) ([]liveState, error) {
	var t kv.Txn
	for _, e := range saved {
		t.Then = append(t.Then, kv.Op{Kind: kv.OpRange, Key: e.Key, Precise: true})
	}

	res, err := p.Txn(ctx, t)
	if problem.CodeOf(err) == problem.TooLarge && len(saved) > 1 { // The live values can be far larger than the saved ones.
		first, err := p.compare(ctx, saved[:len(saved)/2])
		if err != nil {
			return nil, err
		}
		second, err := p.compare(ctx, saved[len(saved)/2:])
		return append(first, second...), err
	}
	if err != nil {
		return nil, err
	}

	states := make([]liveState, len(saved))
	for i := range saved {
		states[i] = p.stateOf(&saved[i], res.Op(i).Entries, res.Op(i).Expiry)
	}
	return states, nil
}

// stateOf compares saved with the result of reading its key.
//
// Roots are compared without their IDs, which a restore changes. Pages never change and have random names, so equal roots
// mean equal contents. The converse does not hold, which errs toward a conflict.
func (p PartialRestore) stateOf(saved *entry, found []*kv.Entry, expiry kv.Expiry) liveState {
	if len(found) == 0 {
		return liveMissing
	}

	live := found[0]
	switch {
	case live.Lease != saved.Lease, withID(live.Key, live.Value, 0) != withID(saved.Key, saved.Value, 0):
		return liveDifferent
	case saved.hasDeadline() && !p.IgnoreAge && (expiry.Remaining()-saved.remainingTTL(false)).Abs() > expirySlack:
		return liveDifferent
	}
	return liveIdentical
}

// compareCollection is like compare for a collection with pages. A live one that has lost pages differs, even if its root
// does not.
func (p PartialRestore) compareCollection(ctx context.Context, saved *savedCollection) (liveState, error) {
	key := saved.root.Key
	res, err := p.Txn(ctx, kv.Txn{Then: []kv.Op{{Kind: kv.OpRange, Key: key, Precise: true}}})
	if err != nil {
		return 0, err
	}
	if state := p.stateOf(&saved.root, res.Op(0).Entries, res.Op(0).Expiry); state != liveIdentical {
		return state, nil
	}

	live, err := collection.Decode(key, res.Op(0).Entries[0].Value)
	if err != nil {
		return 0, err
	}
	prefix := saved.scope.Folder.PagePrefix(live.Collection.ID().String())
	res, err = p.Txn(ctx, kv.Txn{Then: []kv.Op{{Kind: kv.OpRange, Key: prefix, End: kv.PrefixEnd(prefix), Limit: 1}}})
	if err != nil || res.Op(0).Count < len(saved.pages) {
		return liveDifferent, err
	}
	return liveIdentical, nil
}
