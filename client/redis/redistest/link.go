package redistest

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/routing"
)

// Link carries a proxy's requests to the map. A test may reconfigure it at any time, because a proxy is not idle when its
// client has the reply: it may still be releasing a lock, sweeping pages or renewing a lease.
type Link struct {
	kv.Service

	Reads     atomic.Int64
	Commits   atomic.Int64
	BytesRead atomic.Int64

	mu       sync.Mutex // guards settings
	settings linkSettings
}

type linkSettings struct {
	backend     kv.Service
	latency     time.Duration
	intercept   func(context.Context, *kv.Txn) error
	beforeRange func()
	outageEnd   time.Time // of the current or the last outage
}

func newLink(service kv.Service, latency time.Duration) *Link {
	return &Link{Service: service, settings: linkSettings{backend: service, latency: latency}}
}

func (l *Link) current() linkSettings {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.settings
}

// reset ends all faults and delays.
func (l *Link) reset(service kv.Service) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.settings = linkSettings{backend: service}
}

// SetBackend sends transactions and range reads to service, which usually wraps the map.
func (l *Link) SetBackend(service kv.Service) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.settings.backend = service
}

// SetLatency sets the one-way delay of a transaction.
func (l *Link) SetLatency(d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.settings.latency = d
}

// Intercept calls fn before each transaction, which fails with its error. It replaces the previous fn, and nil removes
// that. Concurrent transactions call fn concurrently.
func (l *Link) Intercept(fn func(context.Context, *kv.Txn) error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.settings.intercept = fn
}

// BeforeRange calls fn before each range read.
func (l *Link) BeforeRange(fn func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.settings.beforeRange = fn
}

// StartOutage makes requests wait until d has passed.
func (l *Link) StartOutage(d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.settings.outageEnd = time.Now().Add(d)
}

// BeforeNextCommit calls fn once, between a program's read and its commit.
func (l *Link) BeforeNextCommit(fn func()) {
	once := sync.OnceFunc(fn)
	l.Intercept(func(_ context.Context, t *kv.Txn) error {
		if t.Writes() {
			once()
		}
		return nil
	})
}

// WaitForPrimary fails as a request does during an outage.
func WaitForPrimary(ctx context.Context) error {
	_ = wake.Sleep(ctx, Timeout)
	return problem.Errorf(problem.NoPrimary, "no primary")
}

// Txn implements [kv.Service].
func (l *Link) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := l.awaitPrimary(ctx); err != nil {
		return nil, err
	}
	if t.WantsStatus { // It belongs to no command, so tests neither count nor intercept it.
		return l.current().backend.Txn(ctx, t)
	}

	switch {
	case t.IsCall(): // Only its result tells.
	case t.Writes():
		l.Commits.Add(1)
	default:
		l.Reads.Add(1)
	}

	time.Sleep(l.current().latency)
	settings := l.current() // as of the request's arrival
	defer time.Sleep(settings.latency)
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if settings.intercept != nil {
		if err := settings.intercept(ctx, t); err != nil {
			return nil, err
		}
	}

	res, err := settings.backend.Txn(ctx, t)
	if err != nil {
		return nil, err
	}

	l.BytesRead.Add(int64(res.Size()))
	if t.IsCall() && res.Replicas > 0 {
		l.Commits.Add(1)
	} else if t.IsCall() {
		l.Reads.Add(1)
	}
	return res, nil
}

// Range implements [kv.Service].
func (l *Link) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := l.awaitPrimary(ctx); err != nil {
		return nil, err
	}

	settings := l.current()
	if settings.beforeRange != nil {
		settings.beforeRange()
	}
	return settings.backend.Range(ctx, r)
}

// awaitPrimary waits for the end of an outage and withdraws an unwanted request, as package routing does.
func (l *Link) awaitPrimary(ctx context.Context) error {
	end := l.current().outageEnd
	if wait := time.Until(end); wait > 0 && (wake.Sleep(ctx, min(wait, Timeout)) != nil || wait > Timeout) {
		return problem.Errorf(problem.NoPrimary, "no primary")
	}
	if isWanted := routing.WantedFuncFromContext(ctx); isWanted != nil && !isWanted(end) {
		return routing.ErrWithdrawn
	}
	return nil
}
