package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/rdb"
	"understudy.example/pkg/redis/resp"
)

// An export is the map at one revision, as an RDB file, while clients keep writing.
//
// A small node's history is too short for that. Like a backup, the export therefore reads its keys from the state that a
// node keeps for a paginated read. The pages of collections never change, so it reads those from the current state, which
// allows many in one request, and needs the old state only for those that have been deleted since.

const (
	// maxExports limits the concurrent exports of one proxy, because each can hold a value of the largest size.
	maxExports = 2
	// exportCacheBytes is the memory for the pages of one export. It must hold the largest response.
	exportCacheBytes = 2 * kv.MaxRead
	// A read also gets the pages that are needed next, up to these limits.
	exportBatchPages = 256
	exportBatchBytes = 1 << 20
	// renewalInterval is how often the state is renewed. A node drops it after 10 s without a full page.
	renewalInterval = 2 * time.Second
)

var errExportOutdated = errors.New("the cluster no longer has the state at which the export began, " +
	"because the file was read too slowly, a node is short of memory, or the primary has changed: try again")

// ExportTarget is the connection that receives an export. All fields are required.
type ExportTarget struct {
	// Request calls send, which makes one request to the cluster, and repeats it during an outage.
	Request func(send func() error) error
	// Write blocks until the client has accepted a chunk of the file.
	Write func(chunk []byte) error
}

// export is the state of one call of [Conn.Export]. It is the [collection.Source] of all collections, so its methods report
// errors by panicking with an [exportFailure].
type export struct {
	ExportTarget
	ctx    context.Context
	engine *Engine

	state     kv.RangeRequest // selects the state, and nothing else
	renewedAt time.Time

	database executor.Database
	name     string // of the key that is being written
	pages    *executor.PageCache
	upcoming []collection.Ref // the pages that are probably needed next
}

type exportFailure struct{ error }

func (x *export) check(err error) {
	if problem.CodeOf(err) == problem.Compacted {
		err = errExportOutdated
	}
	if err != nil {
		panic(exportFailure{err})
	}
}

// Export writes all databases. After an error, what it has written is not a valid file.
func (c *Conn) Export(ctx context.Context, target ExportTarget) (err error) {
	defer c.engine.exports.Add(-1)
	if c.engine.exports.Add(1) > maxExports {
		return resp.Failuref(resp.CodeLimit, "this proxy is already sending %d RDB files: try again later", maxExports)
	}

	defer func() {
		switch r := recover().(type) {
		case nil:
		case exportFailure:
			err = r.error
		default:
			panic(r)
		}
	}()

	x := &export{ExportTarget: target, ctx: ctx, engine: c.engine, pages: executor.NewPageCache(exportCacheBytes)}
	x.check(x.Request(func() (err error) {
		if x.state.Map, err = c.FindMap(ctx); err != nil {
			return err
		}
		return c.engine.syncClock(ctx, x.state.Map)
	}))
	x.renew()

	file := rdb.NewWriter(func(chunk []byte) {
		x.check(x.Write(chunk))
		x.renew() // Sending one large value can take longer than a node waits.
	})
	x.writeRange(file, "", redisformat.ReservedPrefix)
	x.writeRange(file, kv.PrefixEnd(redisformat.ReservedPrefix), kv.NoEnd)
	for x.database = 1; x.database < redisformat.NumDatabases; x.database++ {
		x.writeRange(file, x.database.KeyPrefix(), kv.PrefixEnd(x.database.KeyPrefix()))
	}
	file.Finish()
	return nil
}

// renew makes a node keep the state, by reading the first page of the whole map. The first call chooses the state.
func (x *export) renew() {
	if time.Since(x.renewedAt) < renewalInterval {
		return
	}

	x.renewedAt = time.Now()
	page := x.read("", kv.NoEnd)
	if x.state.At == 0 {
		x.state.Consistency, x.state.At, x.state.MinRevision = kv.Session, page.Revision, page.Revision
		x.state.Node = page.Node
	}
}

// read returns the first page of a range of the state, or a single key if end is empty.
func (x *export) read(key, end string) (page *kv.RangeResult) {
	request := x.state
	request.Key, request.End, request.WithTTLs = key, end, true
	x.check(x.Request(func() (err error) {
		page, err = x.engine.options.Service.Range(x.ctx, new(request))
		return err
	}))

	page.Close() // The entries stay valid, and a stalled client must not hold the memory for other responses.

	// Another node has only the history, in which a key has its latest TTL, and so may seem to have expired.
	if x.state.Node != "" && page.Node != x.state.Node {
		x.check(errExportOutdated)
	}
	return page
}

// writeRange writes a range of the current database.
func (x *export) writeRange(file *rdb.Writer, key, end string) {
	for {
		x.renew()
		page := x.read(key, end)
		now := x.engine.now()

		values := make([]collection.Value, len(page.Entries))
		x.upcoming = nil
		for i, e := range page.Entries {
			var err error
			if values[i], err = collection.Decode(e.Key, e.Value); err != nil {
				x.check(executor.DecodeFailure(e.Key, err))
			}
			if c := values[i].Collection; c != nil {
				x.upcoming = append(x.upcoming, c.Refs()...)
			}
		}

		for i, e := range page.Entries {
			x.writeKey(file, e, values[i], now, page.Details.TTLs[i])
		}
		if !page.More {
			return
		}
		key = kv.After(page.Entries[len(page.Entries)-1].Key)
	}
}

// writeKey writes a key that had the given TTL at the time now, unless it was due.
func (x *export) writeKey(file *rdb.Writer, e *kv.Entry, v collection.Value, now time.Time, ttl time.Duration) {
	var expiresAt int64
	switch {
	case ttl > 0:
		expiresAt = now.UnixMilli() + ttl.Milliseconds()
	case e.Lease != 0:
		return
	}

	if v.Collection != nil {
		v.Collection = v.Collection.Open(x, x.engine.options.Geometry)
	}
	x.name = x.database.NameOf(e.Key)
	x.checkKey(file.Add(int(x.database), x.name, expiresAt, v))
}

// checkKey is like [export.check] for a fault of the key that is being written.
func (x *export) checkKey(err error) {
	if err != nil {
		x.check(fmt.Errorf("key %s in database %d: %w", kv.Quote(x.name), x.database, err))
	}
}

func (x *export) idOf(ref collection.Ref) executor.PageID {
	return executor.PageID{Folder: x.database.Folder(), ID: ref.ID, Name: ref.Name}
}

// Cached implements [collection.Source].
func (x *export) Cached(ref collection.Ref) *collection.Page {
	if page := x.pages.Get(x.idOf(ref)); page != nil && ref.Matches(page) {
		return page
	}
	return nil
}

// Fetch implements [collection.Source].
func (x *export) Fetch(refs []collection.Ref) *collection.Page {
	x.renew()
	x.readPages(x.withUpcoming(refs))
	if x.Cached(refs[0]) == nil {
		x.addPage(refs[0], x.read(x.idOf(refs[0]).Key(), "").Entries)
	}
	page := x.Cached(refs[0])
	if page == nil {
		x.checkKey(fmt.Errorf("%w: the page %s is missing or malformed", collection.ErrCorrupt, x.idOf(refs[0]).Key()))
	}

	// Inner nodes are left to the tree, whose request for them is what reveals their children here.
	var children []collection.Ref
	for _, ref := range refs {
		if parent := x.Cached(ref); parent != nil {
			children = append(children, parent.Refs(ref.ID)...)
		}
	}
	leaves := slices.DeleteFunc(children, func(ref collection.Ref) bool { return ref.LeafBytes() == 0 })
	x.upcoming = slices.Insert(x.upcoming, 0, leaves...)
	return page
}

// withUpcoming fills a batch. A tree itself asks only for the children of one node, which in a stream are few and small.
func (x *export) withUpcoming(refs []collection.Ref) []collection.Ref {
	var bytes int64
	for _, ref := range refs {
		bytes += ref.LeafBytes()
	}

	batch := slices.Clone(refs)
	for ; len(x.upcoming) > 0 && len(batch) < exportBatchPages && bytes < exportBatchBytes; x.upcoming = x.upcoming[1:] {
		if ref := x.upcoming[0]; x.Cached(ref) == nil && !slices.Contains(refs, ref) {
			batch = append(batch, ref)
			bytes += ref.LeafBytes()
		}
	}
	return batch
}

// readPages caches those of the pages that still exist. If they exceed a response, it omits the later ones.
func (x *export) readPages(refs []collection.Ref) {
	ops := make([]kv.Op, len(refs))
	for i, ref := range refs {
		ops[i] = kv.Op{Kind: kv.OpRange, Key: x.idOf(ref).Key()}
	}

	var res *kv.TxnResult
	err := x.Request(func() (err error) {
		res, err = x.engine.txn(x.ctx, &kv.Txn{Map: x.state.Map, Then: ops, AllowReadLease: !x.engine.options.StrictReads})
		return err
	})
	if problem.CodeOf(err) == problem.TooLarge && len(refs) > 1 {
		x.readPages(refs[:len(refs)/2])
		return
	}
	x.check(err)

	for i, ref := range slices.Backward(refs) { // The cache evicts the last ones first.
		x.addPage(ref, res.Op(i).Entries)
	}
}

func (x *export) addPage(ref collection.Ref, entries []*kv.Entry) {
	if len(entries) > 0 {
		x.pages.Add(x.idOf(ref), strings.Clone(entries[0].Value)) // The original would pin the response.
	}
}

// BeginOverflow implements [collection.Source].
func (x *export) BeginOverflow(bytes int) {
	if bytes > x.engine.maxProgramBytes() {
		x.checkKey(fmt.Errorf("a value of %d bytes exceeds an eighth of the proxy's --memory: raise that", bytes))
	}
}

// Charge implements [collection.Source]. Only writes call it.
func (*export) Charge(int) {}

// Spend implements [collection.Source]. No other command waits for an export, so its work is not limited.
func (*export) Spend(int) {}
