package server

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"slices"
	"sync/atomic"
	"time"

	"understudy.example/client/redis/engine"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// Clients send INFO when they connect, so it must neither wait nor fail. The map is therefore measured in the background.
const (
	// A measurement begins every measureInterval, or sooner after an INFO.
	measureInterval = 5 * time.Second
	minMeasurePause = time.Second
	// maxMeasurementAge is how long INFO reports a measurement. It outlasts a failover.
	maxMeasurementAge = 15 * time.Second
	// keyspaceTimeout limits the count that a lone INFO keyspace waits for.
	keyspaceTimeout = time.Second
)

// Machine is what INFO reports of the proxy's host.
type Machine struct {
	Port   int   // of the first TCP listener, or 0
	Memory int64 // in bytes, or 0 if it is unknown
}

// statistics holds the figures of INFO. It is safe for concurrent use.
type statistics struct {
	clients  *clientTable
	settings *settings
	engine   *engine.Engine
	mapSize  func(context.Context) (wire.MapSize, error)
	started  time.Time
	machine  Machine
	runID    string

	counters
	programs, loginRejections, keyUsers atomic.Int64 // see [Activity]

	requested wake.Notifier // notified by INFO
	keys      atomic.Pointer[measurement[keyCounts]]
	expiring  atomic.Pointer[measurement[[]int]] // see [wire.MapSize.Expiring]
	size      atomic.Pointer[measurement[wire.MapSize]]
	peakBytes atomic.Int64                       // the largest size so far; only [Server.Measure] writes it
	caches    atomic.Pointer[[]wire.CacheStatus] // as last reported, because a policy outlasts an outage
}

func newStatistics(clients *clientTable, settings *settings, o *Options) *statistics {
	var runID [20]byte
	_, _ = rand.Read(runID[:]) // It never returns an error.

	return &statistics{
		clients:   clients,
		settings:  settings,
		engine:    o.Engine,
		mapSize:   func(ctx context.Context) (wire.MapSize, error) { return o.MapSize(ctx, o.HomeMap) },
		started:   time.Now(),
		machine:   o.Machine,
		runID:     hex.EncodeToString(runID[:]),
		requested: wake.NewNotifier(),
	}
}

// keyCounts has the number of keys in each database.
type keyCounts [redisformat.NumDatabases]int

type measurement[T any] struct {
	value T
	time  time.Time
}

// isCurrent reports whether m, which may be nil, is recent enough to report.
func (m *measurement[T]) isCurrent() bool { return m != nil && time.Since(m.time) <= maxMeasurementAge }

// Measure keeps the keys and the memory in INFO current until ctx is done.
func (s *Server) Measure(ctx context.Context) {
	for ctx.Err() == nil {
		s.stats.sample()
		s.measure(ctx)
		_ = wake.Sleep(ctx, minMeasurePause)

		select {
		case <-ctx.Done():
		case <-s.stats.requested:
		case <-time.After(measureInterval - minMeasurePause):
		}
	}
}

// measure updates the figures that it can obtain. PING reports the outages in which it cannot.
func (s *Server) measure(ctx context.Context) {
	s.stats.countKeys(ctx)
	if size, err := s.stats.mapSize(ctx); err == nil {
		s.stats.noteExpiring(size)
		used, _ := memoryUsage(size)
		s.stats.peakBytes.Store(max(s.stats.peakBytes.Load(), used)) // first, so that no size exceeds it
		s.stats.size.Store(&measurement[wire.MapSize]{size, time.Now()})
		if size.Limit != nil || len(size.Caches) > 0 { // A monitor reports neither.
			s.stats.caches.Store(&size.Caches)
		}
	}
}

// countKeys updates the number of keys, unless the cluster does not respond.
func (s *statistics) countKeys(ctx context.Context) {
	if counts, err := s.engine.CountKeys(ctx); err == nil {
		s.keys.Store(&measurement[keyCounts]{counts, time.Now()})
	}
}

func (s *statistics) noteExpiring(size wire.MapSize) {
	if len(size.Expiring) == redisformat.NumDatabases { // A monitor does not report them.
		s.expiring.Store(&measurement[[]int]{size.Expiring, time.Now()})
	}
}

// memoryUsage returns used_memory and maxmemory, which meet when writes are rejected. The other maps of a node reduce the
// latter. limit is nil if it is unknown.
func memoryUsage(size wire.MapSize) (used int64, limit *int64) {
	if size.Capacity.Limit == 0 { // The map is unlimited.
		return size.Bytes, size.Limit
	}
	return size.Bytes, new(max(1, size.Bytes+max(0, size.Capacity.Free()))) // 0 would mean no limit.
}

func (s *statistics) knownCaches() []wire.CacheStatus {
	if caches := s.caches.Load(); caches != nil {
		return *caches
	}
	return nil
}

// evictionPolicy returns the policy of db. Job queues warn of any but noeviction, so one that is misplaced in a cache does.
func (s *statistics) evictionPolicy(db executor.Database) string {
	if slices.ContainsFunc(s.knownCaches(), func(c wire.CacheStatus) bool { return c.Database == int(db) }) {
		return "allkeys-lrm"
	}
	return "noeviction"
}
