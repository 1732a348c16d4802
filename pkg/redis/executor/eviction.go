package executor

import (
	"errors"
	"slices"

	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/resp"
)

// Applications do not expect a write to a cache to fail. They either crash, or ignore the error and keep reading the value
// that they meant to replace. They do expect any key to be evicted at any time. So if a cache cannot keep a large value or
// a long key, the write replies as usual, and its commit deletes the whole key. The primary performs all other evictions.

var (
	errKeyTooLong   = errors.New("the key is too long")
	errExceedsCache = errors.New("the value exceeds half of the cache")
)

// Eviction describes a key that a program has deleted instead of writing it.
type Eviction struct {
	Database Database
	Cause    error // does not quote the key or the value

	key string
}

// AdmitString returns the value to store for an unconditional write to the ith key. That is value itself, unless the key
// is in a cache that cannot keep it. It then returns "", and the key is deleted when the command returns.
func (c *Call) AdmitString(i int, value string) string {
	return c.admit(c.Items[i], value, IsLarge(value))
}

// AdmitField is like [Call.AdmitString] for a field of the hash in the first key.
func (c *Call) AdmitField(name, value string) string {
	return c.admit(c.Items[0], value, elementSize(name, value) > collection.MaxElement)
}

func (c *Call) admit(it *Item, value string, isLarge bool) string {
	if !isLarge && it.Key != OverlongKey {
		return value
	}

	var cause error
	switch limit := c.cacheLimit(c.database); {
	case limit == 0:
	case it.Key == OverlongKey:
		cause = errKeyTooLong
	case int64(len(value)) > limit/2:
		cause = errExceedsCache
	default:
		cause = c.checkLargeWrite()
	}
	if cause == nil {
		return value
	}

	if !slices.ContainsFunc(c.evictions, func(e Eviction) bool { return e.key == it.Key }) {
		c.evictions = append(c.evictions, Eviction{Database: c.database, Cause: cause, key: it.Key})
	}
	return ""
}

// applyEvictions deletes the keys that a successful command could not keep.
func (c *Call) applyEvictions() {
	x := c.execution
	for _, e := range c.evictions {
		x.item(e.key).Discard()
		x.program.Evictions = append(x.program.Evictions, e)
	}
}

// checkFitsCache raises a [resp.Failure] if to is in a cache that could not keep v. It would displace all
// other keys and then be evicted itself, after MOVE has deleted the original.
func (c *Call) checkFitsCache(v collection.Value, to *Item) {
	size := int64(len(v.Text))
	if v.Collection != nil {
		size = v.Collection.Bytes()
	}

	if limit := c.cacheLimit(DatabaseOf(to.Key)); limit != 0 && size > limit/2 {
		Raise(resp.Failuref(resp.CodeLimit, "the value exceeds half of the destination's cache: %d bytes, limit %d",
			size, limit/2))
	}
}

// cacheLimit returns the size of a database in bytes, or 0 if that is not a cache. The declaration joins the read
// set, so no write is evicted from a database that has ceased to be a cache.
func (c *Call) cacheLimit(db Database) int64 {
	if db == 0 {
		return 0
	}

	x, key := c.execution, redisformat.CacheKey(int(db))
	if x.workspace.Items[key] == nil {
		x.Source.Load(&Call{Command: &Command{ReadOnly: true}, keys: []string{key}})
		x.raiseIfAborted()
	}

	_, limit, _ := redisformat.ParseCache(key, x.item(key).Stored.Value.Text)
	return limit
}

// finishEvictions deletes the evicted keys again, because later commands of the program may have written to them. A hash
// would otherwise remain with only some of its fields.
func (x *Execution) finishEvictions() {
	for _, e := range x.program.Evictions {
		x.runCommand(&Call{Command: discardCommand, database: e.Database, keys: []string{e.key}})
	}
}

var discardCommand = &Command{
	ExistenceOnly: func([]string) bool { return true },
	Run: func(c *Call) resp.Reply {
		c.Items[0].Discard()
		return nil
	},
}
