package executor

import (
	"math"
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/resp"
)

// maxPrefixedName limits the names in databases 1 to 15, in bytes. Clients use names, and the map stores keys.
// See [redisformat.Folder].
const maxPrefixedName = kv.MaxKey - len(redisformat.DatabasesPrefix+"15/"+redisformat.KeyFolder)

// OverlongKey stands for every name that is empty or too long. It is never written, so commands find such a key missing.
const OverlongKey = redisformat.ReservedPrefix + "overlong-key"

// Database is the number of a database.
type Database int

// ParseDatabase parses the argument of SELECT.
func ParseDatabase(text string) (Database, resp.Reply) {
	number, ok := resp.ParseInteger(text)
	switch {
	case !ok:
		return 0, resp.ReplyNotInteger
	case number != int64(int32(number)):
		return 0, resp.Errorf("value is out of range, value must between %d and %d", math.MinInt32, math.MaxInt32)
	case number < 0 || number >= redisformat.NumDatabases:
		return 0, resp.Errorf("DB index is out of range")
	}
	return Database(number), nil
}

// Folder returns where d stores its keys and pages.
func (d Database) Folder() redisformat.Folder { return redisformat.DatabaseFolder(int(d)) }

// KeyPrefix returns what precedes the names in d's keys.
func (d Database) KeyPrefix() string { return d.Folder().KeyPrefix() }

// NameOf returns what clients call a key of d.
func (d Database) NameOf(key string) string { return key[len(d.KeyPrefix()):] }

// Hides reports whether a key that begins with d's prefix nevertheless does not belong to d.
func (d Database) Hides(key string) bool {
	return d == 0 && strings.HasPrefix(key, redisformat.ReservedPrefix)
}

func (d Database) maxName() int {
	if d == 0 {
		return kv.MaxKey
	}
	return maxPrefixedName
}

// CheckName returns a [resp.Failure] if d cannot have a key with that name, and nil otherwise.
func (d Database) CheckName(name string) error {
	switch limit := d.maxName(); {
	case name == "":
		return resp.Failuref(resp.CodeLimit, "key is empty: must be 1 to %d bytes", limit)
	case len(name) > limit:
		return resp.Failuref(resp.CodeLimit, "key %s is too long: %d bytes, limit %d", kv.Quote(name), len(name), limit)
	case d.Hides(name):
		return resp.Failuref(resp.CodeNoPermission,
			"key %s begins with the reserved prefix %s", kv.Quote(name), redisformat.ReservedPrefix)
	}
	return nil
}

// KeysOf returns the keys that store the names, or a [resp.Failure] if one is reserved. The result may be names
// itself, so the caller must not modify it.
func (d Database) KeysOf(names []string) ([]string, error) {
	isSpecial := func(name string) bool { return name == "" || len(name) > d.maxName() || d.Hides(name) }
	if d == 0 && !slices.ContainsFunc(names, isSpecial) {
		return slices.Clip(names), nil
	}

	prefix := d.KeyPrefix()
	keys := make([]string, len(names))
	for i, name := range names {
		if name == "" || len(name) > d.maxName() {
			keys[i] = OverlongKey
			continue
		}

		if err := d.CheckName(name); err != nil {
			return nil, err
		}
		keys[i] = prefix + name
	}
	return keys, nil
}

// keysOf is like [Database.KeysOf] for the names that [Command.Keys] has returned.
func (c *Call) keysOf(names []string) ([]string, error) {
	last := len(names) - 1
	other := c.keyDatabase(last, len(names))
	if other == c.database {
		return c.database.KeysOf(names)
	}

	keys, err := c.database.KeysOf(names[:last])
	if err != nil {
		return nil, err
	}
	lastKey, err := other.KeysOf(names[last:])
	return append(keys, lastKey...), err
}

// keyDatabase returns the database of the ith of the call's count keys.
func (c *Call) keyDatabase(i, count int) Database {
	db := c.database
	if i == count-1 && c.Command.LastKeyDatabase != nil {
		catch(func() { db = c.Command.LastKeyDatabase(c.Args, c.database) }) // [Command.Run] reports a bad argument.
	}
	return db
}

// DatabaseOf returns the database that stores key.
func DatabaseOf(key string) Database {
	number, _ := redisformat.DatabaseOf(key)
	return Database(number)
}

// checkOverlongKeys raises a [resp.Failure] if the command has created [OverlongKey].
func (c *Call) checkOverlongKeys() {
	for i, it := range c.Items {
		if it.Exists && it.Key == OverlongKey {
			Raise(resp.ReplyForError(c.keyDatabase(i, len(c.Items)).CheckName(c.Command.Keys(c.Args)[i])))
		}
	}
}
