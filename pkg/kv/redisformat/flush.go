package redisformat

import (
	"slices"
	"strconv"

	"understudy.example/pkg/kv"
)

// This file defines the deletions of whole databases. Clients send them, and the audit log recognizes them.

// FlushOps returns the operations of FLUSHDB. Database 0 includes the keys that other protocols have written to the map.
func FlushOps(database int) []kv.Op {
	folder := string(DatabaseFolder(database))
	ops := []kv.Op{{Kind: kv.OpDelete, Key: folder, End: kv.PrefixEnd(folder)}}
	if database == 0 {
		ops = append(ops, deleteUnreserved()...)
	}
	return ops
}

// FlushAllOps returns the operations of FLUSHALL. Caches stay declared, notifications stay on, and subscribers stay
// counted.
func FlushAllOps() []kv.Op {
	reserved := []kv.Op{
		{Kind: kv.OpDelete, Key: kv.PrefixEnd(CachePrefix), End: NotificationsKey},
		{Kind: kv.OpDelete, Key: kv.After(NotificationsKey), End: PresencePrefix},
		{Kind: kv.OpDelete, Key: kv.PrefixEnd(PresencePrefix), End: kv.PrefixEnd(ReservedPrefix)},
	}
	return append(reserved, deleteUnreserved()...)
}

func deleteUnreserved() []kv.Op {
	return []kv.Op{
		{Kind: kv.OpDelete, End: ReservedPrefix},
		{Kind: kv.OpDelete, Key: kv.PrefixEnd(ReservedPrefix), End: kv.NoEnd},
	}
}

// DescribeFlush returns a text such as "Redis database 1" if ops are those of a flush, and otherwise "".
func DescribeFlush(ops []kv.Op) string {
	if slices.Equal(ops, FlushAllOps()) {
		return "all Redis databases"
	}
	for database := range NumDatabases {
		if slices.Equal(ops, FlushOps(database)) {
			return "Redis database " + strconv.Itoa(database)
		}
	}
	return ""
}

// CacheEviction returns a transaction that empties a database if its [CacheKey] still has the value limit.
func CacheEviction(database int, limit string) *kv.Txn {
	// The key's existence would not suffice, because a value such as 0 declares nothing.
	isStillCache := kv.Cond{Key: CacheKey(database), Target: kv.TargetValue, Operator: kv.Equal, Value: limit}
	return &kv.Txn{If: []kv.Cond{isStillCache}, Then: FlushOps(database)}
}

// IsCacheEviction reports whether t is a [CacheEviction], which can delete nothing but the contents of a cache.
func IsCacheEviction(t *kv.Txn) bool {
	if len(t.If) != 1 || len(t.Else) != 0 {
		return false
	}

	c := &t.If[0]
	database, _, isDeclaration := ParseCache(c.Key, c.Value)
	requiresValue := c.End == "" && c.Target == kv.TargetValue && c.Operator == kv.Equal
	return isDeclaration && requiresValue && slices.Equal(t.Then, FlushOps(database))
}
