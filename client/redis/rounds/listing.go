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

// minProgramScanCount saves the round trips of a script that scans a few keys at a time. COUNT is only a hint.
const minProgramScanCount = 1000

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
	if r.snapshot.isPinned { // The names must agree with the values that the program reads.
		l.revision = r.Revision
	}
	if l.Limit > 0 {
		l.Limit = max(l.Limit, minProgramScanCount)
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
	result executor.KeyPage, examined int, _ error,
) {
	prefix, err := l.Prefix()
	if err != nil {
		return executor.KeyPage{}, 0, err
	}
	request := kv.RangeRequest{Map: id, Key: max(prefix, l.Start), End: kv.PrefixEnd(prefix), Limit: l.Limit, At: l.revision}
	request.KeysOnly = l.TypeName == nil

	bytes := 0
	for kv.Covers(prefix, request.End, request.Key) {
		page, err := r.env.Range(ctx, new(request))
		if err != nil {
			return executor.KeyPage{}, 0, err
		}

		for _, entry := range page.Entries {
			if l.Database.Hides(entry.Key) { // Skip the other databases, however large they are.
				request.Key = kv.PrefixEnd(redisformat.ReservedPrefix)
				continue
			}
			if l.Selects(entry) {
				name := l.Database.NameOf(entry.Key)
				result.Names = append(result.Names, strings.Clone(name)) // The original would pin the page.
				bytes += resp.ElementBytes + len(name)
			}
			request.Key = kv.After(entry.Key)
		}
		page.Close()
		examined += len(page.Entries)
		if l.spend != nil && !l.spend(page.Size()) {
			return executor.KeyPage{}, 0, nil
		}

		switch {
		case bytes > r.env.Limits.Value:
			return executor.KeyPage{}, 0, ErrTooManyMatches
		case !page.More:
			return result, examined, nil
		case request.Limit == len(page.Entries), l.Limit > 0 && bytes >= maxKeyPageBytes:
			result.Next = request.Key
			return result, examined, nil
		}

		if bytes > kv.MaxRead {
			if err := turn.take(ctx); err != nil {
				return executor.KeyPage{}, 0, err
			}
		}

		request.Limit = max(0, request.Limit-len(page.Entries))
		request.At = cmp.Or(request.At, page.Revision)
		request.Node = page.Node
	}
	return result, examined, nil
}
