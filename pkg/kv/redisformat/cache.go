package redisformat

import (
	"strconv"
	"strings"

	"understudy.example/pkg/kv"
)

// CachePrefix begins the keys that declare caches. It sorts before all other keys under [ReservedPrefix].
const CachePrefix = ReservedPrefix + "cache/"

// CacheKey returns the key whose value is the limit of a database.
func CacheKey(database int) string { return CachePrefix + strconv.Itoa(database) }

// ParseCache returns the database and the limit in bytes that an entry declares. ok is false unless key is the [CacheKey]
// of database 1 to 15, and value is a positive decimal integer. Any other entry declares nothing.
func ParseCache(key, value string) (database int, limit int64, ok bool) {
	number, found := strings.CutPrefix(key, CachePrefix)
	if !found {
		return 0, 0, false
	}

	database, _ = strconv.Atoi(number)
	limit, isInteger := kv.ParseInteger(value)
	if database < 1 || database >= NumDatabases || key != CacheKey(database) || !isInteger || limit <= 0 {
		return 0, 0, false
	}
	return database, limit, true
}
