package readcache

import (
	"context"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/invalidation"
)

const (
	// reportInterval is the least time between two requests for the table. They carry the hits, and the web UI computes
	// its request rates every second.
	reportInterval = 100 * time.Millisecond
	// searchInterval is the same while there are only misses, which may mean that the node has a new table.
	searchInterval = time.Second
)

// Run keeps the cache usable until ctx is done. It sends nothing while nobody reads. If there is no table, it logs the
// reason once.
func (c *Cache) Run(ctx context.Context) {
	machine, err := c.options.SharedMemory.Machine()
	if err != nil {
		c.options.Log.Info().Err(err).Msg("read cache off")
		return
	}

	var renewer sync.WaitGroup
	defer renewer.Wait()
	renewer.Go(func() { c.renewReadLease(ctx) })

	aging := time.AfterFunc(searchInterval, func() { c.isSyncOld.Store(true) })
	defer aging.Stop()

	logged := map[problem.Code]bool{}
	for await(ctx, c.syncDue) {
		err := c.sync(ctx, machine)
		if err == nil {
			clear(logged)
		}
		if code := problem.CodeOf(err); err != nil && !logged[code] && ctx.Err() == nil {
			logged[code] = true
			c.options.Log.Info().Err(err).Msg("read cache off")
		}

		aging.Reset(searchInterval)
		_ = wake.Sleep(ctx, reportInterval)
	}
}

// sync reports the hits to the node, and attaches its table if that is new. After an error, there is no table.
func (c *Cache) sync(ctx context.Context, machine string) error {
	request := invalidation.Request{Map: kv.MapID(c.wantedMap.Load()), Machine: machine, Hits: c.unreported.Swap(0)}
	address, err := c.options.FindTable(ctx, request)

	// A busy node may miss a report. Its table stays safe to use, because the validity expires automatically.
	isTransient := err != nil && (problem.CodeOf(err) == "" || problem.CodeOf(err) == problem.Overloaded)
	if s := c.current.Load(); s != nil && (isTransient || s.table.Address() == address) {
		return nil
	}

	c.current.Store(nil)
	if err != nil {
		return err
	}
	table, err := invalidation.Open(c.options.SharedMemory, address)
	if err != nil {
		return err
	}
	c.current.Store(&source{mapID: request.Map, table: table, entries: newEntries(c.options.MaxBytes)})
	c.options.Log.Info().Str("node", address.Node).Msg("read cache on")
	return nil
}

// renewReadLease sends the real reads that hits have scheduled. They are empty, so the node counts them as no request. After
// a failure the hits stop, and the clients' own reads report the cause.
func (c *Cache) renewReadLease(ctx context.Context) {
	for await(ctx, c.renewalDue) {
		if s := c.current.Load(); s != nil {
			_, _ = c.fetch(ctx, &kv.Txn{Map: s.mapID, AllowReadLease: true})
		}
	}
}

// await waits for a notification, and returns false once ctx is done.
func await(ctx context.Context, due wake.Notifier) bool {
	select {
	case <-ctx.Done():
	case <-due:
	}
	return ctx.Err() == nil
}
