package uiserver

import (
	"context"
	"slices"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/protocol"
)

// Cache is a Redis database that evicts keys.
type Cache struct {
	Database int    `json:"database"`
	Limit    int64  `json:"limit"`           // in bytes
	Bytes    *int64 `json:"bytes,omitempty"` // nil if the primary did not report it
}

// caches returns the declared caches by database, without their usage.
func (r staleReader) caches(ctx context.Context) (caches []Cache, _ error) {
	// The delimiter bounds the size of the response, in case a client has stored other values there.
	res, err := r.Range(ctx, &kv.RangeRequest{
		Map: r.id, Key: redisformat.CachePrefix, End: kv.PrefixEnd(redisformat.CachePrefix), Limit: maxRows,
		Prefix: redisformat.CachePrefix, Delimiter: "/", Consistency: kv.Stale, Uncounted: true,
	})
	if err != nil {
		return nil, err
	}
	defer res.Close()

	for _, e := range res.Entries {
		if database, limit, ok := redisformat.ParseCache(e.Key, e.Value); ok {
			caches = append(caches, Cache{Database: database, Limit: limit})
		}
	}
	slices.SortFunc(caches, func(a, b Cache) int { return a.Database - b.Database })
	return caches, nil
}

// addUsage adds the usage to a map's caches, if the primary responds in time. Heartbeats do not carry it.
func (d *DataReader) addUsage(ctx context.Context, id protocol.MapID, name string, caches []Cache) {
	if len(caches) == 0 || d.MapSize == nil {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, detailTimeout)
	defer cancel()
	size, err := d.MapSize(ctx, id, name)
	if err != nil {
		return
	}

	for _, status := range size.Caches {
		if i := slices.IndexFunc(caches, func(c Cache) bool { return c.Database == status.Database }); i >= 0 {
			caches[i].Bytes = &status.Bytes
		}
	}
}
