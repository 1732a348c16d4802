package proxy

import (
	"context"

	"understudy.example/client/redis/readcache"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/invalidation"
)

// readCacheRatio is the ratio of [Options.Memory] to the size of the read cache.
const readCacheRatio = 16

// newReadCache returns the cache in front of service, or nil if the options rule one out.
func (p *proxy) newReadCache(service kv.Service) *readcache.Cache {
	if p.SharedMemory == nil {
		return nil
	}
	if p.StrictReads {
		p.Log.Info().Str("reason", "--strict-reads").Msg("read cache off")
		return nil
	}

	return readcache.New(readcache.Options{
		Service:      service,
		FindTable:    p.findInvalidationTable,
		SharedMemory: p.SharedMemory,
		Uptime:       p.Uptime,
		MaxBytes:     p.Memory / readCacheRatio,
		Log:          p.Log,
	})
}

func (p *proxy) findInvalidationTable(ctx context.Context, r invalidation.Request) (invalidation.Address, error) {
	var address invalidation.Address
	err := p.cluster.CallLocalNode(ctx, r.Map, invalidation.Path, r, &address)
	return address, err
}

// cachedTxn returns the result of t from the read cache, or nil.
func (p *proxy) cachedTxn(t *kv.Txn) *kv.TxnResult {
	if p.cache == nil || !readcache.IsCacheable(t) {
		return nil
	}

	router := p.cluster.Map(t.Map).Router
	res := router.CachedTxn(t, p.cache.Lookup)
	if res == nil && p.cache.Renew(t) {
		res = router.CachedTxn(t, p.cache.Lookup)
	}

	if res == nil {
		p.metrics.cacheMisses.Add(float64(len(t.Then)))
	} else {
		p.metrics.cacheHits.Add(float64(len(t.Then)))
	}
	return res
}
