// Package fakemap provides an in-memory map for tests. [Map] implements [kv.Service] on top of package store, a node's
// real data model, but has no replication or journal. Package understudytest builds a cluster from these maps.
//
// The package is for tests. It may import the rest of pkg, except the library.
package fakemap

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/wake"
)

// MaxStep is the maximum step for callers that drive [Map.Advance] from a real clock. Leases start MaxStep late so that
// they never expire early, because the next step also covers time from before the lease was granted.
const MaxStep = 200 * time.Millisecond

const (
	sampleInterval  = 30 * time.Second // how often Advance samples the revision
	maxHistoryBytes = 256 << 20        // a larger history is compacted regardless of age
)

// runsPerFetch is the number of runs of changes that a watcher fetches from the history at a time.
const runsPerFetch = 256

// Map implements [kv.Service] and is safe for concurrent use. It has its own lease clock, which only [Map.Advance]
// advances; leases expire and revisions are compacted only when it does. Deadlines are measured in real time. A due key
// is deleted before a request can observe it, or else by Advance.
type Map struct {
	// Fail, if set, is called with the map's mutex held before each transaction. A non-nil error fails the transaction.
	Fail func(*kv.Txn) error
	// Bind, if set, is called likewise for a call, and returns what runs it. Without that, all calls are declined.
	Bind func(*kv.Txn) store.Call

	created time.Time
	changed wake.Signal // signaled after a write and when watchErr changes

	mu       sync.Mutex // guards the fields below
	primary  string     // node name reported in responses
	level    protocol.FeatureLevel
	data     *store.Map
	view     *store.ReadView // current state of data
	watchErr error           // if non-nil, all watches fail with it
	now      time.Duration   // the map's clock: the sum of all Advance steps
	// unrecorded is the portion of now that was lost in failovers. Lease checkpoints exclude it.
	unrecorded time.Duration
	leases     map[kv.LeaseID]lease
	samples    []revisionSample                 // oldest first
	evicted    [redisformat.NumDatabases]uint64 // keys, by database

	isAlone    bool
	clockError time.Duration
}

// lease holds a lease's timing, measured on the map's clock.
type lease struct {
	ttl, startedAt time.Duration
	lock           bool // may guard a lock, which extends its lifetime; see store.LeaseLifetime
}

// revisionSample samples the map's revision at a point in time, to determine which revisions are old enough to compact.
type revisionSample struct {
	at       time.Duration
	revision kv.Revision
}

// New returns an empty map whose primary is the named node.
func New(name string) *Map {
	m := &Map{created: time.Now(), data: store.NewMap(), leases: map[kv.LeaseID]lease{}}
	m.level = protocol.MaxSupportedLevel
	m.data.LimitTombstoneBytes(store.MaxTombstoneBytes)
	m.TakeOver(name)
	return m
}

// TakeOver starts the next epoch with the named node as primary. As after a crash, leases that were never renewed
// resume from the last lease checkpoint, and all others restart their TTL.
func (m *Map) TakeOver(name string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	at := m.data.Position()
	if err := m.data.ApplyEpochStart(protocol.Position{Epoch: at.Epoch + 1, Seq: at.Seq + 1}, nil); err != nil {
		panic(fmt.Sprintf("start epoch after %s: %v", at, err)) // fails only for an invalid position
	}
	m.primary, m.view = name, m.data.ReadView()
	m.unrecorded = m.now - m.data.LeaseClock()
	m.restartLeases()
}

// LimitBytes rejects writes that grow the map beyond n bytes, like a node's --max-bytes.
func (m *Map) LimitBytes(n int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.data.LimitBytes(n, "--max-bytes")
}

// SetReserve lets the writes that claim it exceed [Map.LimitBytes] by n bytes. There is initially no reserve.
func (m *Map) SetReserve(n int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.data.SetReserve(store.Reserve{Bytes: n})
}

// SetLevel sets the feature level that responses report, which is initially the highest.
func (m *Map) SetLevel(level protocol.FeatureLevel) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.level = level
}

// SetAlone sets whether the primary lacks its standby.
func (m *Map) SetAlone(isAlone bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.isAlone = isAlone
}

func (m *Map) replicas() int { return 2 - protocol.BoolToInt(m.isAlone) }

// SetClockError sets how far the primary's wall clock is ahead.
func (m *Map) SetClockError(d time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.clockError = d
}

func (m *Map) wallClock() time.Time { return time.Now().Add(m.clockError) }

// FailWatches makes all watches fail with err. A nil err clears the error.
func (m *Map) FailWatches(err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.watchErr = err
	m.changed.Broadcast()
}

// State returns the current read view and the primary's name.
func (m *Map) State() (_ *store.ReadView, primary string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.view, m.primary
}

// header returns a response header. The caller must hold mu.
func (m *Map) header() kv.Header {
	h := m.view.Header()
	h.Node = m.primary
	return h
}

// Range implements [kv.Service].
func (m *Map) Range(_ context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	if err := r.Check(); err != nil {
		return nil, err
	}

	m.mu.Lock()
	now := m.expiryClock()
	if r.WaitsForExpiry() {
		m.expireDueKeys(now)
	}
	view, name := m.view, m.primary
	m.mu.Unlock()

	res, err := view.Metered(nil).WithClock(now).Range(r)
	if err != nil {
		return nil, err
	}
	res.Node = name
	res.SetPageReader(r, m.Range)
	return res, nil
}

// Txn implements [kv.Service].
func (m *Map) Txn(_ context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	if err := t.Check(); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	// A new client sends its first write without a StartSeq, only to learn one from the rejection. Hide that attempt
	// from Fail.
	noStartSeq := t.ID.HasSession() && t.ID.StartSeq == 0
	if m.Fail != nil && !noStartSeq {
		if err := m.Fail(t); err != nil {
			return nil, err
		}
	}
	if t.Writes() {
		defer m.evict()
		return m.write(t)
	}

	now := m.expiryClock()
	m.expireDueKeys(now)
	out, err := m.view.Metered(new(store.Meter)).WithClock(now).Read(t)
	if err != nil {
		return nil, err
	}
	res := &kv.TxnResult{Header: m.header(), Outcome: out, Level: uint32(m.level)}
	if t.WantsStatus {
		res.Replicas = m.replicas()
		res.WallClock = m.wallClock()
	}
	return res, nil
}

// write executes a transaction that may modify the map. The caller must hold mu.
func (m *Map) write(t *kv.Txn) (*kv.TxnResult, error) {
	next := store.NextRecord{
		Time:      m.created.UnixNano() + int64(time.Since(m.created)),
		WallClock: m.wallClock(),
		Clock:     m.expiryClock(),
	}
	if t.IsCall() && m.Bind != nil {
		next.Call = m.Bind(t)
	}
	if m.data.NeedsFirstCheckpoint(t) {
		m.checkpointLeases()
	}

	result := store.Evaluation{Retry: true}
	for result.Retry {
		var err error
		next.Position = m.next()
		if result, _, err = m.data.ExecuteMetered(new(store.Meter), t, next, nil); err != nil {
			return nil, fmt.Errorf("execute transaction: %w", err)
		}
	}

	m.view = m.data.ReadView()
	m.changed.Broadcast()
	m.updateLeases(&result.Applied)
	if result.Err != nil {
		return nil, result.Err
	}
	res := &kv.TxnResult{Header: m.header(), Outcome: result.Outcome, Replicas: m.replicas(), Duplicate: result.Duplicate}
	if t.IsCall() && !result.Wrote() {
		res.Replicas = 0
	}
	res.Revision = result.Revision
	res.Level = uint32(m.level)
	return res, nil
}

// evict shrinks the caches to their limits. Unlike a primary, it has no standby to pace itself for. The caller must hold mu.
func (m *Map) evict() {
	for {
		before := m.data.CacheBytes()
		for _, eviction := range m.data.Evictions(store.EvictionBudget{}) {
			if res, err := m.write(&kv.Txn{Then: eviction.Ops}); err == nil {
				m.evicted[eviction.Database] += uint64(eviction.Keys(&res.Outcome))
			}
		}

		if m.data.CacheBytes() == before {
			return
		}
	}
}

// Evicted returns how many keys have been evicted from a Redis database.
func (m *Map) Evicted(database int) uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.evicted[database]
}

// expiryClock returns the time on which deadlines are measured. As in a real cluster, it runs through outages.
func (m *Map) expiryClock() kv.Instant { return kv.Instant(1).Add(time.Since(m.created)) }

// expireDueKeys deletes all keys that are due at now. The caller must hold mu.
func (m *Map) expireDueKeys(now kv.Instant) {
	for m.data.HasDueKeys(now) {
		next := store.NextRecord{Position: m.next(), Clock: now}
		_, _, _ = m.data.Expire(m.data.EarliestDueKeys(now), next, nil) // Fails only for an invalid position.
		m.view = m.data.ReadView()
		m.changed.Broadcast()
	}
}

// next returns the position of the next record. The caller must hold mu.
func (m *Map) next() protocol.Position {
	at := m.data.Position()
	return protocol.Position{Epoch: at.Epoch, Seq: at.Seq + 1}
}

// checkpointLeases applies a lease checkpoint. The caller must hold mu.
func (m *Map) checkpointLeases() {
	elapsed := m.now - m.unrecorded
	checkpoint := store.LeaseCheckpoint{Elapsed: elapsed, Start: elapsed + MaxStep, AckedSeq: m.data.Position().Seq}
	_ = m.data.ApplyLeaseClock(m.next(), store.AppendLeaseClock(nil, checkpoint)) // Fails only after 146 years.
	m.view = m.data.ReadView()
}

// renew restarts a lease's TTL and marks it as renewed. The caller must hold mu.
func (m *Map) renew(l kv.Lease) {
	m.startLease(l.ID, l.TTL, true)
	if m.data.LeaseTime(l.ID).Unrenewed {
		_ = m.data.ApplyRenewal(m.next(), store.AppendRenewal(nil, l.ID)) // Fails only for an invalid position.
		m.view = m.data.ReadView()
	}
}

// Advance advances the lease clock by d, deletes due keys, revokes expired leases and compacts the history.
func (m *Map) Advance(d time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.expireDueKeys(m.expiryClock())

	m.now += d
	var expired []kv.LeaseID
	for id, l := range m.leases {
		if m.now-l.startedAt >= store.LeaseLifetime(l.ttl, l.lock) {
			expired = append(expired, id)
		}
	}
	for _, id := range expired {
		m.writeInternal(kv.Op{Kind: kv.OpRevoke, Lease: id})
	}
	if m.data.IsCheckpointDue(m.now - m.unrecorded) {
		m.checkpointLeases()
	}
	m.compact()
}

// compact discards revisions that exceed the retention period or the memory limit. The caller must hold mu.
func (m *Map) compact() {
	if n := len(m.samples); n == 0 || m.now-m.samples[n-1].at >= sampleInterval {
		m.samples = append(m.samples, revisionSample{m.now, m.data.Revision()})
	}
	var compactTo kv.Revision
	for m.now-m.samples[0].at > store.HistoryRetention {
		compactTo, m.samples = m.samples[0].revision, m.samples[1:]
	}
	from, bytes := m.data.History()
	if bytes > maxHistoryBytes {
		compactTo = max(compactTo, m.data.RevisionToFree(bytes/4))
	}
	if compactTo > from {
		m.writeInternal(kv.Op{Kind: kv.OpCompact, At: compactTo, Auto: true})
	}
}

// writeInternal executes an operation on the map's own behalf. The caller must hold mu.
func (m *Map) writeInternal(op kv.Op) {
	_, _ = m.write(&kv.Txn{Then: []kv.Op{op}}) // The lease may already have been revoked.
}

// startLease starts a lease with its full TTL. The caller must hold mu.
func (m *Map) startLease(id kv.LeaseID, ttl time.Duration, lock bool) {
	m.leases[id] = lease{ttl: ttl, startedAt: m.now + MaxStep, lock: lock}
}

// restartLeases resets every lease to its full TTL, except those timed from a checkpoint. It treats every lease as a
// lock, because a new primary cannot tell which ones are. The caller must hold mu.
func (m *Map) restartLeases() {
	clear(m.leases)
	m.data.Leases(func(id kv.LeaseID, l store.LeaseTime) bool {
		m.startLease(id, l.TTL, true)
		if l.Started {
			m.leases[id] = lease{ttl: l.TTL, startedAt: l.Start + m.unrecorded, lock: true}
		}
		return true
	})
}

// updateLeases updates lease timing after a transaction. The caller must hold mu.
func (m *Map) updateLeases(a *store.Applied) {
	if a.Swapped {
		m.restartLeases()
	}
	for _, l := range a.Granted {
		m.startLease(l.ID, l.TTL, false)
	}
	for _, id := range a.Locks {
		if l, ok := m.leases[id]; ok {
			l.lock = true
			m.leases[id] = l
		}
	}
	for _, id := range a.Revoked {
		delete(m.leases, id)
	}
}

// Lease implements [kv.Service].
func (m *Map) Lease(_ context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	if err := r.Check(); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	ids := []kv.LeaseID{r.ID}
	if r.ID == 0 {
		ids = slices.Sorted(maps.Keys(m.leases))
	}
	res := &kv.LeaseResult{Header: m.header()}
	for _, id := range ids {
		found, ok := m.view.Lease(id, r.Keys)
		if !ok {
			return nil, kv.LeaseNotFound(id)
		}
		if r.Renew {
			m.renew(found)
		}
		found.Remaining = max(0, found.TTL-(m.now+MaxStep-m.leases[id].startedAt))
		res.Leases = append(res.Leases, found)
	}
	return res, nil
}

// Watch implements [kv.Service].
func (m *Map) Watch(_ context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	if err := w.Check(); err != nil {
		return nil, err
	}
	view, _ := m.State()
	if now := view.Revision(); w.After > now {
		return nil, problem.Errorf(problem.FutureRevision, "revision %s is in the future: the map is at %s", w.After, now)
	}
	seen, err := view.Metered(nil).Resume(w, max(w.After, kv.Empty))
	if err != nil {
		return nil, err
	}
	request := *w
	request.Resumed = true
	return &watcher{m: m, request: request, seen: seen, reported: seen}, nil
}

// watcher implements [kv.Watcher] by reading the map's history.
type watcher struct {
	m        *Map
	request  kv.WatchRequest
	pending  []kv.Event  // fetched but not yet returned
	seen     kv.Revision // last revision fetched from the history
	reported kv.Revision // revision of the last event returned
	runs     []*store.Run
}

// Close implements [kv.Watcher].
func (w *watcher) Close() {}

// Next implements [kv.Watcher]. Like a replica with few watchers, it reports new progress within a second.
func (w *watcher) Next(ctx context.Context, progressInterval time.Duration) (kv.Event, error) {
	deadline := time.Now().Add(progressInterval)
	timer := time.NewTimer(progressInterval)
	defer timer.Stop()
	for len(w.pending) == 0 {
		changed := w.m.changed.Next() // Subscribe before reading the state, so that no change is missed.
		w.m.mu.Lock()
		view, watchErr := w.m.view, w.m.watchErr
		w.m.mu.Unlock()
		if watchErr != nil {
			return kv.Event{}, watchErr
		}
		if w.seen < view.Revision() {
			if err := w.fetch(view); err != nil {
				return kv.Event{}, err
			}
			continue
		}
		if w.seen > w.reported && time.Until(deadline) > time.Second {
			deadline = time.Now().Add(time.Second)
			timer.Reset(time.Second)
		}
		select {
		case <-changed:
		case <-timer.C:
			w.reported = w.seen
			return kv.Event{Revision: w.seen}, nil
		case <-ctx.Done():
			return kv.Event{}, ctx.Err()
		}
	}
	next := w.pending[0]
	w.pending = w.pending[1:]
	w.request.Advance(&next)
	w.reported = next.Revision
	return next, nil
}

// fetch reads the next changes from the history into pending.
func (w *watcher) fetch(view *store.ReadView) error {
	if w.seen > w.request.After {
		w.request.After, w.request.Delivered = w.seen, 0
	}
	events, err := view.Watch(&w.request, runsPerFetch, &w.runs)
	if err == nil {
		w.pending, w.seen = events.Items, events.ScannedRev
	}
	return err
}
