package collection

import (
	"cmp"
	"strconv"
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
)

// This file builds the proxy's operations on the key layout, which package redisformat defines.

// PageName identifies a page within its collection.
type PageName struct {
	Batch ID // random, and the same for the pages of one commit
	Index uint32
}

// Scope is a set of pages with one owner record, whose value is the name of a key. Once that key no longer has a root with
// the scope's ID, the pages are orphans, and the sweeper deletes them.
type Scope struct {
	Folder redisformat.Folder
	ID     ID
	Batch  ID // 0 for all pages of the collection
}

func (s Scope) name() string {
	if s.Batch == 0 {
		return s.ID.String()
	}
	return s.ID.String() + "/" + s.Batch.String()
}

// OwnerKey returns the key of the owner record.
func (s Scope) OwnerKey() string { return s.Folder.OwnerKey(s.name()) }

// PageKey returns the key of a page of the collection.
func (s Scope) PageKey(name PageName) string {
	return s.Folder.PageKey(uint64(s.ID), uint64(name.Batch), name.Index)
}

// ParsePageKey is the inverse of [Scope.PageKey]. The scope is that of the whole collection.
func ParsePageKey(key string) (_ Scope, _ PageName, ok bool) {
	folder, id, batch, index, ok := redisformat.ParsePageKey(key)
	return Scope{Folder: folder, ID: ID(id)}, PageName{Batch: ID(batch), Index: index}, ok
}

// ParseOwnerKey is the inverse of [Scope.OwnerKey] for the scopes in f.
func ParseOwnerKey(f redisformat.Folder, key string) (_ Scope, ok bool) {
	name := strings.TrimPrefix(key, f.OwnerPrefix())
	if !redisformat.IsScope(name) {
		return Scope{}, false
	}

	idText, batchText, _ := strings.Cut(name, "/")
	id, _ := strconv.ParseUint(idText, 16, 64)
	batch, _ := strconv.ParseUint(batchText, 16, 64)
	s := Scope{Folder: f, ID: ID(id), Batch: ID(batch)}
	return s, s.OwnerKey() == key
}

// IsOwnedBy returns the conditions that key has a root with the scope's ID, in any version of the format.
func (s Scope) IsOwnedBy(key string) []kv.Cond {
	prefix := rootPrefix(s.ID)
	return []kv.Cond{
		{Key: key, Target: kv.TargetValue, Operator: kv.Greater, Value: prefix},
		{Key: key, Target: kv.TargetValue, Operator: kv.Less, Value: kv.PrefixEnd(prefix)},
	}
}

// DeleteOps returns the operations that delete the pages and the owner record.
func (s Scope) DeleteOps() []kv.Op { return s.Folder.DeleteOps(s.name()) }

// guardTTL is how long staged pages outlive the last sign of their writer.
const guardTTL = 30 * time.Second

// GuardKey returns the key that owns the scope's pages while they are staged, which means written ahead of their root
// because they exceed one transaction. It expires, so that the sweeper finds what a dead writer leaves behind.
//
// Each transaction that stages pages must include [Scope.GuardOps]. All but the first, and the one that writes the root,
// must be conditional on this key's existence. The latter must delete it, and delete or replace the owner record.
func (s Scope) GuardKey() string { return s.Folder.GuardKey(s.name()) }

// GuardOps returns the operations that create or renew the key of [Scope.GuardKey].
func (s Scope) GuardOps() []kv.Op {
	return []kv.Op{
		{Kind: kv.OpPut, Key: s.GuardKey(), Value: rootPrefix(s.ID) + "guard", TTL: guardTTL, Precise: true},
		{Kind: kv.OpPut, Key: s.OwnerKey(), Value: s.GuardKey()},
	}
}

// pageFolder returns the folder that holds the pages of key. A large message belongs to no database, so it uses the folder
// of database 0, which every proxy sweeps and which is never a cache.
func pageFolder(key string) redisformat.Folder {
	return cmp.Or(redisformat.FolderOf(key), redisformat.DatabaseFolder(0))
}
