// Package readcache lets a proxy repeat the result of a Redis read, for as long as the node on its machine would give the
// same. It learns that from the node's invalidation table in shared memory, so a hit needs no request.
//
// A hit is a read under the node's read lease that takes effect when the proxy loads the table's state. [Cache.Lookup]
// proceeds in this order, on which its safety depends:
//
//  1. It collects the entries. Each was read from the table's own replica, at a known seq.
//  2. It loads the state, and then the uptime. If the state is still valid, every write that was visible anywhere at the
//     instant of that load has raised its keys' slots.
//  3. It checks that no key's slot exceeds its entry's seq. Slots only rise, so all entries were current at that one
//     instant, which makes MGET atomic.
//  4. It checks that no key is about to expire, because a deadline passes without any record.
//
// The caller must then apply the checks of any other leased read, which routing.Client.CachedTxn does. In particular, a
// machine whose clock has stopped must not go back behind a revision that it has seen. See "Cached reads" in
// PROTOCOL.md.
//
// entries.go stores the results, and housekeeping.go finds the table and renews the read lease.
//
// The package may import only pkg.
package readcache

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/invalidation"
)

const (
	// renewalInterval is how often the node gets a real read while keys are served from the cache. Only reads renew its read
	// lease, which lasts 12 ms.
	renewalInterval = 4 * time.Millisecond
	// maxUnconfirmed is how long after sending a successful read the proxy relies on its login, which may be revoked.
	maxUnconfirmed = 12 * time.Millisecond
	// expiryMargin exceeds the error of a table's expiry clock. Only the node serves a key that is due sooner.
	expiryMargin = 20 * time.Millisecond
	// minRenewedBytes is the size of entries from which an empty read costs far less than reading them again.
	minRenewedBytes = 128 << 10
)

// Options configures [New]. All fields but Log are required.
type Options struct {
	Service kv.Service // the cluster
	// FindTable sends a request to the node on this machine that serves the map's leased reads.
	FindTable    func(context.Context, invalidation.Request) (invalidation.Address, error)
	SharedMemory invalidation.SharedMemory
	Uptime       func() time.Duration // the same clock as the node's
	MaxBytes     int64                // for all entries
	Log          zerolog.Logger
}

// Cache is a [kv.Service] that keeps the results of leased reads of single keys, for [Cache.Lookup]. It serves one map at a
// time. [Cache.Run] must be running. It is safe for concurrent use.
type Cache struct {
	kv.Service
	options Options
	current atomic.Pointer[source] // nil while there is no table

	wantedMap  atomic.Uint64 // the map of the latest read
	unreported atomic.Uint32 // hits that the node has not counted
	isSyncOld  atomic.Bool   // the next miss should cause a request for the table
	syncDue    wake.Notifier
	renewalDue wake.Notifier
}

// source is a replica's table, with the results that the replica has served since the table was attached. Another table has
// not seen the changes to those keys, so it starts empty.
type source struct {
	mapID   kv.MapID
	table   *invalidation.Table
	entries *entries

	askedAt     atomic.Int64 // uptime at which a read was last sent, or a renewal scheduled
	confirmedAt atomic.Int64 // uptime at which a read was sent that the replica then served
	isSlow      atomic.Bool  // the latest read took too long for any hit to follow
}

// New returns an empty cache.
func New(o Options) *Cache {
	c := &Cache{Service: o.Service, options: o, syncDue: wake.NewNotifier(), renewalDue: wake.NewNotifier()}
	c.isSyncOld.Store(true)
	return c
}

// IsCacheable reports whether t allows a read lease, and only reads single keys with their deadlines.
func IsCacheable(t *kv.Txn) bool {
	isOther := func(op kv.Op) bool { return op != kv.Op{Kind: kv.OpRange, Key: op.Key, Precise: true} }
	return t.AllowReadLease && len(t.If) == 0 && len(t.Then) > 0 && !slices.ContainsFunc(t.Then, isOther)
}

// Lookup returns the result of a cacheable transaction, or nil if it must go to the cluster. The caller must not modify the
// result's entries.
func (c *Cache) Lookup(t *kv.Txn) *kv.TxnResult {
	s := c.current.Load()
	if s == nil || s.mapID != t.Map {
		return nil
	}
	found := s.entries.appendAll(make([]*entry, 0, 32), t.Then) // A constant size needs no allocation.
	if found == nil {
		return nil
	}

	state := s.table.State()
	uptime := c.options.Uptime()
	if uptime >= state.ValidUntil {
		return nil
	}
	if uptime-time.Duration(s.confirmedAt.Load()) >= maxUnconfirmed {
		return nil
	}

	now := state.ExpiryClock(uptime)
	results := make([]kv.OpResult, len(found))
	for i, e := range found {
		// A replica can serve a state just before it publishes that revision in its table.
		if s.table.ChangedAfter(t.Then[i].Key, e.seq) || e.revision > state.Revision {
			return nil
		}
		if e.deadline != 0 && e.deadline <= now.Add(expiryMargin) {
			return nil
		}
		results[i] = kv.OpResult{Count: len(e.value), Entries: e.value, Expiry: kv.Expiry{Deadline: e.deadline, Now: now}}
	}

	c.noteHit(s, uptime)
	return &kv.TxnResult{Revision: state.Revision, Succeeded: true, Ops: results}
}

// Renew may be called after [Cache.Lookup] has missed, and reports whether another call may hit. If the keys of t are large
// and unchanged, the cause is most likely a pause between reads, so it renews the read lease. Otherwise each GETBIT of an
// application that reads only now and then would transfer the whole bitmap. It waits for at most maxUnconfirmed.
func (c *Cache) Renew(t *kv.Txn) bool {
	s := c.current.Load()
	if s == nil || s.mapID != t.Map || s.isSlow.Load() {
		return false
	}

	var bytes int64
	for i, e := range s.entries.appendAll(nil, t.Then) {
		if s.table.ChangedAfter(t.Then[i].Key, e.seq) {
			return false
		}
		bytes += e.bytes
	}
	if bytes < minRenewedBytes {
		return false
	}

	// A deadline would be passed to the node, and its expiry taken for a sign of an outage.
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	defer time.AfterFunc(maxUnconfirmed, cancel).Stop()

	_, err := c.fetch(ctx, &kv.Txn{Map: t.Map, AllowReadLease: true})
	return err == nil
}

// noteHit schedules what the node would have done for a real read.
func (c *Cache) noteHit(s *source, uptime time.Duration) {
	if uptime-time.Duration(s.askedAt.Load()) >= renewalInterval {
		s.askedAt.Store(int64(uptime))
		c.renewalDue.Notify()
	}
	if c.unreported.Add(1) == 1 {
		c.syncDue.Notify()
	}
}

// Txn implements [kv.Service]. It always sends t to the cluster.
func (c *Cache) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if !t.AllowReadLease {
		return c.Service.Txn(ctx, t)
	}

	res, err := c.fetch(ctx, t)
	if err == nil && c.isSyncOld.CompareAndSwap(true, false) {
		c.wantedMap.Store(uint64(t.Map))
		c.syncDue.Notify()
	}
	return res, err
}

// fetch sends a read to the cluster, and keeps its results if the table's own replica has served it.
func (c *Cache) fetch(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	s := c.current.Load() // A table that is attached later may belong to a restarted node.
	if s == nil || s.mapID != t.Map {
		return c.Service.Txn(ctx, t)
	}

	sentAt := int64(c.options.Uptime())
	s.askedAt.Store(sentAt)
	res, err := c.Service.Txn(ctx, t)
	s.isSlow.Store(c.options.Uptime()-time.Duration(sentAt) > maxUnconfirmed)
	if err != nil || res.Node != s.table.Address().Node {
		return res, err
	}

	s.confirmedAt.Store(max(s.confirmedAt.Load(), sentAt)) // Losing a race only shortens the time.

	// Other reads, such as those of EXISTS, only make the existing entries usable again.
	if IsCacheable(t) {
		s.entries.addAll(t.Then, res)
	}
	return res, nil
}
