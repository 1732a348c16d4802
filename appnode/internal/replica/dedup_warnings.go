package replica

import (
	"cmp"
	"maps"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/transport/access"
)

const (
	// maxDedupWarnings bounds the number of clients that a [dedupWarnings] tracks.
	maxDedupWarnings = 64
	// dedupLogInterval is how often the log repeats a warning about the same client.
	dedupLogInterval = time.Minute
)

// dedupWarnings tracks the clients that are near their quota in a map's deduplication cache.
//
// It records the results of admission rather than inspecting the cache, because the cache knows only hashes of its
// clients, and because a quota depends on the kind of write and on other maps. A warning lasts until the client's next
// write shows that it has recovered, or until the responses that caused it have expired.
//
// The zero value is ready to use. Only the writer may call observe, but fullest is safe for concurrent use.
type dedupWarnings struct {
	mu       sync.Mutex // guards changes to byClient, and reads by goroutines other than the writer
	byClient map[uint32]dedupWarning
}

// dedupWarning is the latest known state of one client's quota.
type dedupWarning struct {
	protocol.DedupQuota
	observedAt      time.Time
	loggedAt        time.Time
	loggedRejection bool // the line at loggedAt reported a rejection
}

func (w dedupWarning) isActive(now time.Time) bool {
	return w.Percent > 0 && now.Sub(w.observedAt) <= store.DedupRetention
}

// isTracked reports whether client has had a warning. Only the writer may call it.
func (d *dedupWarnings) isTracked(client uint32) bool {
	_, found := d.byClient[client]
	return found
}

// observe records the state of a client's quota, and reports whether to log it.
func (d *dedupWarnings) observe(client uint32, quota protocol.DedupQuota, now time.Time) (shouldLog bool) {
	d.mu.Lock()
	defer d.mu.Unlock()

	w, found := d.byClient[client]
	if !found {
		maps.DeleteFunc(d.byClient, func(_ uint32, old dedupWarning) bool { return !old.isActive(now) })
		if len(d.byClient) >= maxDedupWarnings {
			return false
		}
	}
	w.DedupQuota = quota
	w.observedAt = now

	// A client at its limit alternates between accepted and rejected writes, so only the first rejection is urgent.
	rejected := quota.Percent == 100
	shouldLog = quota.Percent > 0 && (now.Sub(w.loggedAt) >= dedupLogInterval || (rejected && !w.loggedRejection))
	if shouldLog {
		w.loggedAt = now
		w.loggedRejection = rejected
	}

	if d.byClient == nil {
		d.byClient = map[uint32]dedupWarning{}
	}
	d.byClient[client] = w
	if quota.Percent == 0 && now.Sub(w.loggedAt) >= dedupLogInterval {
		delete(d.byClient, client) // Its writes need not take the mutex any longer.
	}
	return shouldLog
}

// fullest returns the quota with the highest use, or the zero value if no client is near its quota.
func (d *dedupWarnings) fullest(now time.Time) (quota protocol.DedupQuota) {
	d.mu.Lock()
	defer d.mu.Unlock()

	var fullestClient uint32 // breaks ties, so that the status does not alternate between clients
	for client, w := range d.byClient {
		if w.isActive(now) && cmp.Or(cmp.Compare(w.Percent, quota.Percent), cmp.Compare(client, fullestClient)) > 0 {
			quota = w.DedupQuota
			fullestClient = client
		}
	}
	return quota
}

// observeDedupUse updates the status and the log after w was admitted to the deduplication cache, or rejected.
func (e *primaryEpoch) observeDedupUse(w *write, use store.DedupUse) {
	if !use.Checked || w.ctx == nil || (use.Percent == 0 && !e.dedupWarnings.isTracked(use.Client)) {
		return
	}

	quota := protocol.DedupQuota{User: dedupUser(w.ctx), Percent: use.Percent, Keys: isIdempotencyKey(w.txn.ID)}
	if !e.dedupWarnings.observe(use.Client, quota, time.Now()) {
		return
	}

	line := e.opts.sampledLog(zerolog.WarnLevel).
		Str("user", quota.User).Int("percent", quota.Percent).Bool("idempotency_keys", quota.Keys)
	if address := access.ClientKey(w.ctx); quota.User == protocol.RootUser && address != "" {
		line = line.Str("address", address)
	}

	if quota.Percent == 100 {
		line.Msg("deduplication quota exhausted, rejecting writes")
	} else {
		line.Msg("deduplication quota nearly exhausted")
	}
}
