package redisformat

import (
	"encoding/binary"
	"encoding/hex"
	"regexp"
	"strconv"
	"strings"

	"github.com/cespare/xxhash/v2"

	"understudy.example/pkg/kv"
)

const (
	// ReservedPrefix begins all keys of the Redis layer, except the clients' own in database 0.
	ReservedPrefix = "understudy-redis/"
	// PresencePrefix begins the keys in which running proxies record their subscribers and named clients.
	PresencePrefix = ReservedPrefix + "presence/"
	// IntentPrefix begins the keys with which proxies take turns. See [IntentsOf].
	IntentPrefix = ReservedPrefix + "reservation/"
	// LockKey is the lock on all Redis writes to a map. It has the form of the oldest intent on the empty key.
	LockKey = IntentPrefix + "ef46db3751d8e999/!"
	// AssertionPrefix begins keys that never exist. A transaction updates one in order to fail.
	AssertionPrefix = ReservedPrefix + "assertion/"
	// NumDatabases is the number of databases.
	NumDatabases = 16
	// DatabasesPrefix begins every [Folder].
	DatabasesPrefix = ReservedPrefix + "db"
)

// The subfolders of a [Folder]. Except in KeyFolder, names begin with a scope; see [IsScope].
const (
	KeyFolder   = "key/"   // clients' keys
	PageFolder  = "page/"  // the parts of collections that do not fit in their roots
	OwnerFolder = "owner/" // for each scope, the name of the root or guard that owns its pages
	GuardFolder = "guard/" // expiring keys that own pages until their root is written
)

const (
	idPattern     = `([0-9a-f]{16})`
	scopePattern  = idPattern + `(/` + idPattern + `)?`
	folderPattern = `^(` + DatabasesPrefix + `\d+/)`
)

var (
	scopeSyntax      = regexp.MustCompile(`^` + scopePattern + `$`)
	pagePrefixSyntax = regexp.MustCompile(folderPattern + PageFolder + scopePattern + `$`)
	pageSyntax       = regexp.MustCompile(folderPattern + PageFolder + idPattern + `/` + idPattern + `([0-9a-f]{1,8})$`)
	partSyntax       = regexp.MustCompile(folderPattern + `(` + PageFolder + `|` + OwnerFolder + `)`)
)

// IsScope reports whether name is a scope, which names the pages of a collection (ID) or of one commit (ID/BATCH).
func IsScope(name string) bool { return scopeSyntax.MatchString(name) }

// Folder is the prefix of a database's keys under [ReservedPrefix].
type Folder string

var folders = func() (all [NumDatabases]Folder) {
	for number := range all {
		all[number] = Folder(DatabasesPrefix + strconv.Itoa(number) + "/")
	}
	return all
}()

// DatabaseFolder returns the folder of a database, whose number must be valid.
func DatabaseFolder(number int) Folder { return folders[number] }

// DatabaseOf returns the database that has key. ok is false if key is internal.
func DatabaseOf(key string) (number int, ok bool) {
	if !strings.HasPrefix(key, ReservedPrefix) {
		return 0, true
	}

	for i, prefix := range keyPrefixes {
		if strings.HasPrefix(key, prefix) {
			return i + 1, true
		}
	}
	return 0, false
}

// FolderOf returns the folder of the database that has key, or "" if key is internal.
func FolderOf(key string) Folder {
	if number, ok := DatabaseOf(key); ok {
		return folders[number]
	}
	return ""
}

// KeyPrefix returns what precedes the names that the database's clients use.
func (f Folder) KeyPrefix() string {
	if f == folders[0] {
		return ""
	}
	return string(f) + KeyFolder
}

// OwnerPrefix returns the prefix of the database's owner records.
func (f Folder) OwnerPrefix() string { return string(f) + OwnerFolder }

// OwnerKey returns the key of a scope's owner record.
func (f Folder) OwnerKey(scope string) string { return string(f) + OwnerFolder + scope }

// GuardKey returns the key of a scope's guard.
func (f Folder) GuardKey(scope string) string { return string(f) + GuardFolder + scope }

// PagePrefix returns the prefix of the keys of a scope's pages.
func (f Folder) PagePrefix(scope string) string { return string(f) + PageFolder + scope }

// DeleteOps returns the operations that delete a scope's pages and its owner record.
func (f Folder) DeleteOps(scope string) []kv.Op {
	pages := f.PagePrefix(scope)
	return []kv.Op{
		{Kind: kv.OpDelete, Key: pages, End: kv.PrefixEnd(pages)},
		{Kind: kv.OpDelete, Key: f.OwnerKey(scope)},
	}
}

// PageKey returns the key of a page.
func (f Folder) PageKey(id, batch uint64, index uint32) string {
	key := append(append(make([]byte, 0, 128), f...), PageFolder...)
	key = append(appendHex(key, id), '/')
	key = appendHex(key, batch)
	return string(strconv.AppendUint(key, uint64(index), 16))
}

// appendHex appends 16 digits. A commit names each of its pages several times, for which package fmt is too slow.
func appendHex(b []byte, n uint64) []byte {
	var raw [8]byte
	binary.BigEndian.PutUint64(raw[:], n)
	return hex.AppendEncode(b, raw[:])
}

// ParsePageKey is the inverse of [Folder.PageKey].
func ParsePageKey(key string) (f Folder, id, batch uint64, index uint32, ok bool) {
	parts := pageSyntax.FindStringSubmatch(key)
	if parts == nil {
		return "", 0, 0, 0, false
	}

	f = Folder(parts[1])
	id, _ = strconv.ParseUint(parts[2], 16, 64)
	batch, _ = strconv.ParseUint(parts[3], 16, 64)
	number, _ := strconv.ParseUint(parts[4], 16, 32)
	index = uint32(number)
	return f, id, batch, index, f.PageKey(id, batch, index) == key
}

// IsPageRange reports whether the range [key, end) is exactly the pages of one collection, or of one of its batches.
func IsPageRange(key, end string) bool {
	return pagePrefixSyntax.MatchString(key) && end == kv.PrefixEnd(key)
}

// IsCollectionPart reports whether key is among the pages or owner records of a database.
func IsCollectionPart(key string) bool { return partSyntax.MatchString(key) }

// SkipInternal returns the first possible key at or after key that is not internal.
func SkipInternal(key string) string {
	if !strings.HasPrefix(key, ReservedPrefix) {
		return key
	}

	next := kv.PrefixEnd(ReservedPrefix)
	for _, prefix := range keyPrefixes {
		if strings.HasPrefix(key, prefix) {
			return key
		}
		if prefix > key {
			next = min(next, prefix)
		}
	}
	return next
}

// keyPrefixes begin the clients' keys in all databases but the first.
var keyPrefixes = func() (prefixes []string) {
	for number := 1; number < NumDatabases; number++ {
		prefixes = append(prefixes, folders[number].KeyPrefix())
	}
	return prefixes
}()

// IsInternal reports whether key is under [ReservedPrefix], and is not a client's key in one of the databases.
func IsInternal(key string) bool { return SkipInternal(key) != key }

// IntentsOf returns the prefix of a key's intents, each of which ends with its priority. Only those with a
// deadline count.
func IntentsOf(key string) string {
	return IntentPrefix + strconv.FormatUint(xxhash.Sum64String(key), 16) + "/"
}
