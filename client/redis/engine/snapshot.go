package engine

import (
	"context"
	"errors"
	"math"
	"slices"
	"strings"

	"understudy.example/client/redis/collection"
	"understudy.example/client/redis/resp"
	"understudy.example/pkg/kv"
)

// This file reads the keys of a [group].

// version identifies the stored state of a key. The revision is not enough, because a touch changes only the deadline.
type version struct {
	revision kv.Revision // 0 if the key is missing
	deadline kv.Instant
}

// versionChanged replaces the version of a watched key that is known to have changed. No stored key has it.
var versionChanged = version{revision: math.MaxUint64}

// keyRead is a request for a key's state.
type keyRead struct {
	key string
	// existenceOnly omits the value, the TTL and the version. Commands such as DEL and SET then neither transfer the old
	// value nor conflict with a change to it.
	existenceOnly bool
}

func appendReads(reads []keyRead, keys []string, existenceOnly bool) []keyRead {
	for _, key := range keys {
		reads = append(reads, keyRead{key, existenceOnly})
	}
	return reads
}

func (r keyRead) op() kv.Op {
	if r.existenceOnly {
		return ConditionalOp(kv.Exists(r.key))
	}
	return kv.Op{Kind: kv.OpRange, Key: r.key, Precise: true}
}

// observation is what a program's result may depend on.
type observation struct {
	exists    bool
	isPartial bool // the key exists, and nothing else is known
	version   version
}

// contradicts reports whether the key has changed between two observations.
func (o observation) contradicts(other observation) bool {
	return o.exists != other.exists || (!o.isPartial && !other.isPartial && o.version != other.version)
}

// storedKey is a key as it was read from the primary.
type storedKey struct {
	observation
	value     collection.Value
	decodeErr error
	ttl       int64 // milliseconds, or 0 for a permanent key
	isLate    bool  // it was read after the group's snapshot
}

// parse returns the state that the result of [keyRead.op] describes.
func (r keyRead) parse(result kv.OpResult) storedKey {
	var s storedKey
	switch {
	case r.existenceOnly:
		s.exists = result.Txn.Succeeded
		s.isPartial = s.exists
	case len(result.Entries) > 0:
		s.exists = true
		s.version = version{result.Entries[0].Mod, result.Expiry.Deadline}
		s.value, s.decodeErr = collection.Decode(r.key, result.Entries[0].Value)
	}

	if s.version.deadline != 0 {
		s.ttl = max(1, result.Expiry.Remaining().Milliseconds())
	}
	return s
}

// complete replaces a partial state with a later, full one.
func (s *storedKey) complete(full storedKey) {
	*s = full
	if !full.exists { // Programs have relied on its existence, so they must not commit.
		s.exists = true
		s.version = versionChanged
	}
}

// loadSnapshot reads the keys and the reservations.
func (g *group) loadSnapshot(reads []keyRead) error {
	reads = distinctReads(reads)
	res, err := g.read(reads, listReservationsOp(), readHeadroomOp())
	if err != nil {
		return err
	}

	for i, r := range reads {
		g.items[r.key] = newItem(r.key, g.parse(r, res, i))
	}
	g.reservations = newReservations(res.Revision, res.Op(len(reads)).Entries)
	g.headroom = parseHeadroom(res.Op(len(reads) + 1))
	g.revision = res.Revision
	return nil
}

// parse returns the state of a key from the ith result.
func (g *group) parse(r keyRead, res *kv.TxnResult, i int) storedKey {
	stored := r.parse(res.Op(i))
	if c := stored.value.Collection; c != nil && c.HasPages() {
		g.sawRename = g.sawRename || g.rootRevisions[c.ID()] != 0
		g.rootRevisions[c.ID()] = res.Revision
	}
	return stored
}

// distinctReads merges the reads of the same key, in place.
func distinctReads(reads []keyRead) []keyRead {
	slices.SortFunc(reads, func(a, b keyRead) int { return strings.Compare(a.key, b.key) })

	distinct := reads[:0]
	for _, r := range reads {
		if last := len(distinct) - 1; last >= 0 && distinct[last].key == r.key {
			distinct[last].existenceOnly = distinct[last].existenceOnly && r.existenceOnly
		} else {
			distinct = append(distinct, r)
		}
	}
	return distinct
}

// missingReads returns what must be loaded before c can run.
func (g *group) missingReads(c *Call) (reads []keyRead) {
	for _, key := range c.keys {
		if it := g.items[key]; it == nil || (it.stored.isPartial && !c.existenceOnly()) {
			reads = append(reads, keyRead{key, c.existenceOnly()})
		}
	}
	return distinctReads(reads)
}

// loadMore performs the reads from [group.missingReads], and returns the size of the response.
func (g *group) loadMore(reads []keyRead) (bytes int, err error) {
	res, err := g.read(reads)
	if err != nil {
		return 0, err
	}

	for i, r := range reads {
		stored := g.parse(r, res, i)
		stored.isLate = true
		if it := g.items[r.key]; it != nil {
			it.stored.complete(stored)
		} else {
			g.items[r.key] = newItem(r.key, stored)
		}
	}
	return res.Size(), nil
}

// read is [Engine.read] on behalf of the group.
func (g *group) read(reads []keyRead, more ...kv.Op) (res *kv.TxnResult, err error) {
	err = g.useCluster(func(ctx context.Context) error {
		res, err = g.engine.read(ctx, g.mapID, reads, more...)
		return err
	})
	return res, err
}

// useCluster calls read with the group's context, and records an error that affects all of its programs.
func (g *group) useCluster(read func(context.Context) error) error {
	err := read(g.ctx)
	if _, isFailure := errors.AsType[resp.Failure](err); err != nil && !isFailure && !resp.IsRejection(err) {
		g.err = err
	}
	return err
}
