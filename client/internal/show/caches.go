package show

import (
	"io"
	"strconv"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Caches prints the Redis databases of a map that evict keys.
func Caches(w io.Writer, caches []wire.CacheStatus) error {
	t := newTable(w, "DB", "SIZE", "USED", "KEYS", "EVICTED")
	for _, c := range caches {
		size, used := protocol.FormatSize(c.Limit), protocol.FormatSize(c.Bytes)
		t.row(strconv.Itoa(c.Database), size, used, strconv.Itoa(c.Keys), num(c.Evicted))
	}
	return t.flush()
}
