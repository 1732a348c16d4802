package proxy

import (
	"context"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/client/redis/server"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// An application that has had a wrong password since 12:00 makes its proxy "rejecting" at 12:02. If it is stopped at 12:05,
// that state ends at 12:15.
const (
	// usageInterval is how often the clients' activity is sampled, and the relay's state is saved.
	usageInterval = 5 * time.Second
	// rejectionPeriod is the length of each of the two periods that must contain a rejection.
	rejectionPeriod = time.Minute
	// usageMemory is how long a rejection or a request counts after the client has left.
	usageMemory = 10 * time.Minute
)

// usage decides whether the application uses the proxy, and reports that in the headers of health checks. A proxy that can
// read its map is still of no use to an application that has gone back to its old Redis, or has a wrong password. It is
// safe for concurrent use.
type usage struct {
	activity func() server.Activity
	relay    *relayUsage // nil without a relay's socket

	mu      sync.Mutex // guards clients
	clients clientHistory
}

// run keeps the state current until ctx is done.
func (u *usage) run(ctx context.Context) {
	for ctx.Err() == nil {
		_ = wake.Sleep(ctx, usageInterval) // The last round saves the state before the proxy stops.
		u.sample()
		if u.relay != nil {
			u.relay.syncFile()
		}
	}
}

func (u *usage) sample() clientHistory {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.clients.observe(time.Now(), u.activity())
	return u.clients
}

// report sets [wire.HeaderUse] and [wire.HeaderClients].
func (u *usage) report(header http.Header) {
	clients := u.sample()
	switch {
	case u.relay != nil && u.relay.isUnused():
		header.Set(wire.HeaderUse, string(wire.ProxyUnused))
	case clients.isRejecting:
		header.Set(wire.HeaderUse, string(wire.ProxyRejecting))
	}

	if clients.hasClients(time.Now()) {
		header.Set(wire.HeaderClients, "true")
	}
}

// clientHistory summarizes the samples of the clients' activity. It performs no I/O.
type clientHistory struct {
	latest server.Activity
	usedAt time.Time

	// The current series of rejections, which a use or a long pause ends. Both are zero if there is none.
	firstRejection, lastRejection time.Time
	isRejecting                   bool
}

// observe adds a sample.
//
// The proxy is rejecting if each of the last two periods had a rejection, and neither had a use or an open connection that
// has used a key. A stranger's attempts beside a working application thus raise nothing, even if that is idle. The first
// period starts with the first rejection, because two typing errors in quick succession could otherwise fall into different
// periods.
func (h *clientHistory) observe(now time.Time, a server.Activity) {
	isUsed := a.KeyRequests != h.latest.KeyRequests || a.Waiting > 0
	isRejected := a.LoginRejections != h.latest.LoginRejections
	h.latest = a

	if isUsed {
		*h = clientHistory{latest: a, usedAt: now}
		return
	}
	if a.KeyUsers > 0 {
		*h = clientHistory{latest: a, usedAt: h.usedAt}
		return
	}

	if isRejected {
		if now.Sub(h.lastRejection) >= 2*rejectionPeriod {
			h.firstRejection = now
		}
		h.lastRejection = now
	}

	switch quiet := now.Sub(h.lastRejection); {
	case quiet >= usageMemory:
		h.isRejecting = false
	case quiet <= rejectionPeriod && now.Sub(h.firstRejection) >= 2*rejectionPeriod:
		h.isRejecting = true
	}
}

// hasClients reports whether a client is connected, or has recently used a key. PHP connects for each request.
func (h *clientHistory) hasClients(now time.Time) bool {
	return h.latest.Connected > 0 || now.Sub(h.usedAt) < usageMemory
}

// keyUsers is a [kv.Service] that counts the open HTTP and etcd connections that have used a key. It is safe for
// concurrent use.
type keyUsers struct {
	kv.Service
	connections sync.Map // has the context of each as a key
	count       atomic.Int64
}

// Range implements [kv.Service].
func (u *keyUsers) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	u.add(httpx.LifetimeFromContext(ctx))
	return u.Service.Range(ctx, r)
}

// Txn implements [kv.Service].
func (u *keyUsers) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	u.add(httpx.LifetimeFromContext(ctx))
	return u.Service.Txn(ctx, t)
}

func (u *keyUsers) add(connection context.Context) {
	if connection == nil {
		return
	}
	if _, isCounted := u.connections.LoadOrStore(connection, nil); isCounted {
		return
	}

	u.count.Add(1)
	context.AfterFunc(connection, func() {
		u.connections.Delete(connection)
		u.count.Add(-1)
	})
}

// activity returns the activity of the clients of all protocols.
func (p *proxy) activity() server.Activity {
	a := p.redis.Activity()
	a.KeyRequests += p.requests.Load()
	a.KeyUsers += p.keyUsers.count.Load()
	a.Waiting += p.ledger.Used(quota.Watches)
	return a
}
