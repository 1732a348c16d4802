package executor

import (
	"math"
	"sync"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/resp"
)

// PageID identifies a page in the map.
type PageID struct {
	Owner  uint64 // see [Workspace.Owner]
	Folder redisformat.Folder
	ID     collection.ID
	Name   collection.PageName
}

// Key returns the key that stores the page.
func (p PageID) Key() string { return collection.Scope{Folder: p.Folder, ID: p.ID}.PageKey(p.Name) }

// PageCache holds the most recently used pages. They never change, so it needs no invalidation. It is safe for concurrent
// use.
type PageCache struct {
	limit int64

	mu     sync.Mutex // guards the fields below
	pages  *simplelru.LRU[PageID, *collection.Page]
	memory int64
}

// NewPageCache returns a cache of at most limit bytes.
func NewPageCache(limit int64) *PageCache {
	c := &PageCache{limit: limit}
	onEvict := func(_ PageID, p *collection.Page) { c.memory -= cachedBytes(p) }
	c.pages, _ = simplelru.NewLRU(math.MaxInt, onEvict) // It fails only for an invalid size.
	return c
}

func cachedBytes(p *collection.Page) int64 {
	const overhead = 200 // of an entry in the cache
	return int64(overhead + p.Memory())
}

// Get returns a page, or nil.
func (c *PageCache) Get(id PageID) *collection.Page {
	c.mu.Lock()
	defer c.mu.Unlock()
	p, _ := c.pages.Get(id)
	return p
}

// Add decodes and stores a page, and returns it. A malformed page is as good as missing, and gives nil.
func (c *PageCache) Add(id PageID, value string) *collection.Page {
	p, err := collection.DecodePage(value)
	if err != nil {
		return nil
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.pages.Remove(id)
	c.pages.Add(id, p)
	c.memory += cachedBytes(p)
	for c.memory > c.limit {
		c.pages.RemoveOldest()
	}
	return p
}

// Drop removes the pages that a committed change has deleted.
func (c *PageCache) Drop(owner uint64, change *collection.Change) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, name := range change.Dropped {
		c.pages.Remove(PageID{owner, change.Scope.Folder, change.Scope.ID, name})
	}
}

// Apply is like [PageCache.Drop], but also adds the new pages.
func (c *PageCache) Apply(owner uint64, change *collection.Change) {
	c.Drop(owner, change)

	scope := change.Scope
	for i, value := range change.Pages {
		c.Add(PageID{owner, scope.Folder, scope.ID, change.Name(i)}, value)
	}
}

// pageSource is the [collection.Source] of one key in a command.
type pageSource struct {
	x        *Execution
	database Database
	key      string
}

func (s *pageSource) idOf(ref collection.Ref) PageID {
	return PageID{s.x.workspace.Owner, s.database.Folder(), ref.ID, ref.Name}
}

// Cached implements [collection.Source].
func (s *pageSource) Cached(ref collection.Ref) *collection.Page {
	if page := s.x.workspace.Pages.Get(s.idOf(ref)); page != nil && ref.Matches(page) {
		return page
	}
	return nil
}

// Fetch implements [collection.Source].
func (s *pageSource) Fetch(refs []collection.Ref) *collection.Page {
	x := s.x
	pages := x.Source.LoadPages(s.database.Folder(), refs)

	// A collection that exceeds the cache is decoded again by each command that scans it.
	for _, page := range pages {
		if page != nil {
			x.Spend(int64(page.Memory() / copiedBytesPerStep))
		}
	}
	x.raiseIfAborted()

	if pages[0] == nil || !refs[0].Matches(pages[0]) {
		x.workspace.Log.Error().Str("key", kv.KeyText(s.key)).Str("page", s.idOf(refs[0]).Key()).Msg("Redis collection is corrupt")
		x.Abort(resp.Failuref(resp.CodeUnavailable,
			"key %s has a missing or corrupt page: delete the key, or restore it from a backup",
			kv.Quote(s.database.NameOf(s.key))))
		x.raiseIfAborted()
	}
	return pages[0]
}

// BeginOverflow implements [collection.Source].
func (s *pageSource) BeginOverflow(bytes int) {
	if bytes > s.x.Limits.Bytes {
		Raise(ErrProgramTooLarge)
	}
	s.x.beginLarge()
}

// Spend implements [collection.Source].
func (s *pageSource) Spend(steps int) { s.x.spendOrRaise(steps) }

// Charge implements [collection.Source].
func (s *pageSource) Charge(bytes int) {
	s.x.Written += int64(bytes)
	if s.x.Written > s.x.maxWritten() {
		Raise(ErrProgramTooLarge)
	}
}
