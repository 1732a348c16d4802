package rounds

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
)

// maxKeyPageBytes ends a listing with a limit early if its names are long, so that one command can read or delete them all.
const maxKeyPageBytes = 1 << 20

// ErrTooManyMatches reports a listing whose result exceeds the memory for a reply.
var ErrTooManyMatches = resp.MemoryLimitf(
	"the matching keys exceed an eighth of the proxy's --memory, or 256 MiB: use SCAN, or raise --memory")

// listing is an [executor.Listing] on the cluster.
type listing struct {
	executor.Listing
	revision kv.Revision                   // 0 means the latest
	spend    func(pageBytes int) (ok bool) // nil outside a program; false ends the listing with no result
}

// List implements [executor.Source]. The listed range is not validated, so a program that writes needs the lock.
func (x *execution) List(request executor.Listing) (page executor.KeyPage) {
	r := x.round
	x.hasListed = true
	x.checkWidth(nil)

	l := listing{Listing: request, spend: func(pageBytes int) bool {
		x.Spend(int64(pageBytes))
		return x.Err() == nil
	}}
	if r.snapshot.isPinned || l.OnlyCounts { // The result must agree with the values that the program reads.
		l.revision = r.Revision
	}

	examined, longestRead := 0, x.longestRead
	x.readLate(func() error {
		return r.snapshot.useCluster(func(ctx context.Context) (err error) {
			page, examined, err = r.runner.list(ctx, r.mapID, l, &r.turn)
			return err
		})
	})
	x.Reads += examined / keysPerLateRead
	if examined >= CostlyKeys && !r.timer.hadOutage { // This read was work, so [execution.chargeTime] must not omit it.
		x.longestRead = longestRead
	}

	prefix := l.Database.KeyPrefix()
	if x.program.isWide() { // It reads whole prefixes, and keeps no items for the keys that it has deleted.
		if l.OnlyCounts {
			page.Count -= r.countDeletedInIndex(l.Database)
		}
		page.Names = slices.DeleteFunc(page.Names, func(name string) bool {
			return r.Items[prefix+name] == nil && r.index.isDeleted(prefix+name)
		})
		return page
	}

	for _, name := range page.Names {
		if key := prefix + name; r.Items[key] == nil && x.Err() == nil {
			x.expect(key)
		}
	}
	return page
}

// countDeletedInIndex returns how many keys of db a wide program has deleted without keeping their items.
func (r *round) countDeletedInIndex(db executor.Database) (count int) {
	for _, leaf := range r.index.leaves {
		for _, e := range leaf.entries {
			if e.isDeleted && r.Items[e.key] == nil && executor.DatabaseOf(e.key) == db {
				count++
			}
		}
	}
	return count
}

// expect prepares for the use of a listed key. Scripts mostly list keys in order to delete them, which then needs no
// further read.
func (x *execution) expect(key string) {
	s := &x.round.snapshot
	if !s.isPinned {
		x.Abort(s.admitItems(1))
		stored := existence(true)
		stored.Origin = late
		s.addUndeclared(key, stored, 0)
	}

	s.expected = append(s.expected, keyRead{key: key})
	x.Charge(kv.EntryCost + len(key))
}

// List performs a listing outside any round, so that no program waits for it. It also returns how many keys it has examined.
func (r *Runner) List(ctx context.Context, id kv.MapID, l executor.Listing) (_ executor.KeyPage, examined int, _ error) {
	turn := &bulkTurn{slot: r.bulkSlot}
	defer turn.release()
	return r.list(ctx, id, listing{Listing: l}, turn)
}

// list returns the matching names at one revision, and how many keys it has examined.
func (r *Runner) list(ctx context.Context, id kv.MapID, l listing, turn *bulkTurn) (
	result executor.KeyPage, examined int, err error,
) {
	if l.OnlyCounts {
		result.Count, err = r.count(ctx, id, l)
		return result, 0, err
	}

	prefix, err := l.Prefix()
	if err != nil {
		return executor.KeyPage{}, 0, err
	}
	request := kv.RangeRequest{Map: id, Key: max(prefix, l.Start), End: kv.PrefixEnd(prefix), At: l.revision}
	request.KeysOnly = l.TypeName == nil

	bytes := 0
	for more := true; more && result.Next == "" && kv.Covers(prefix, request.End, request.Key); {
		if bytes > kv.MaxRead {
			if err := turn.take(ctx); err != nil {
				return executor.KeyPage{}, 0, err
			}
		}

		if l.Limit > 0 {
			request.Limit = l.Limit - examined + 1 // The cursor names the key that follows.
		}
		page, err := r.env.Range(ctx, new(request))
		if err != nil {
			return executor.KeyPage{}, 0, err
		}

		for _, entry := range page.Entries {
			if l.Database.Hides(entry.Key) { // Skip the other databases, however large they are.
				request.Key = kv.PrefixEnd(redisformat.ReservedPrefix)
				continue
			}
			if l.Limit > 0 && (examined == l.Limit || bytes >= maxKeyPageBytes) {
				result.Next = strings.Clone(entry.Key)
				break
			}

			if l.Selects(entry) {
				name := l.Database.NameOf(entry.Key)
				result.Names = append(result.Names, strings.Clone(name)) // The original would pin the page.
				bytes += resp.ElementBytes + len(name)
			}
			examined++
			request.Key = kv.After(entry.Key)
		}
		page.Close()

		if l.spend != nil && !l.spend(page.Size()) {
			return executor.KeyPage{}, 0, nil
		}
		if bytes > r.env.Limits.Value {
			return executor.KeyPage{}, 0, ErrTooManyMatches
		}

		more = page.More
		request.At = cmp.Or(request.At, page.Revision)
		request.Node = page.Node
	}
	return result, examined, nil
}

// count returns the number of keys in a listing's database.
func (r *Runner) count(ctx context.Context, id kv.MapID, l listing) (int, error) {
	prefixes := []string{l.Database.KeyPrefix()}
	if l.Database == 0 { // Its prefix also covers the internal keys, and the other databases.
		prefixes = append(prefixes, redisformat.ReservedPrefix)
	}

	if l.revision == 0 {
		t := &kv.Txn{Map: id, AllowReadLease: l.spend == nil && !r.env.StrictReads}
		for _, prefix := range prefixes {
			t.Then = append(t.Then, kv.Op{Kind: kv.OpRange, Key: prefix, End: kv.PrefixEnd(prefix), Limit: 1})
		}
		res, err := r.env.Read(ctx, t)
		if err != nil {
			return 0, err
		}
		return res.Op(0).Count - res.Op(1).Count, nil
	}

	// A transaction cannot read the past.
	var counts [2]int
	for i, prefix := range prefixes {
		request := kv.RangeRequest{Map: id, Key: prefix, End: kv.PrefixEnd(prefix), At: l.revision, Limit: 1, KeysOnly: true}
		page, err := r.env.Range(ctx, &request)
		if err != nil {
			return 0, err
		}
		counts[i] = page.Count
		page.Close()
	}
	return counts[0] - counts[1], nil
}
