package replica

import (
	"errors"
	"io"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// transferBuckets are the histogram buckets for whole-map operations, from 10 ms to 10 min.
var transferBuckets = []float64{.01, .03, .1, .3, 1, 3, 10, 30, 60, 120, 300, 600}

// Values of the "result" label.
const (
	resultOK     = "ok"
	resultFailed = "failed"
)

// removalLabels returns the values of the label "reason".
func removalLabels() (labels []string) {
	for _, cause := range protocol.RemovalCauses {
		labels = append(labels, string(cause))
	}
	return labels
}

// Metrics holds a replica's counters and histograms. It is safe for concurrent use. The server derives the gauges that
// mirror replica state from [Stats].
type Metrics struct {
	syncDuration  prometheus.Histogram
	duplicates    prometheus.Counter
	barredOffers  *prometheus.CounterVec
	offerPanics   prometheus.Counter
	removals      *prometheus.CounterVec
	streamedBytes prometheus.Counter
	relayedBytes  prometheus.Counter
	corruptions   prometheus.Counter

	primaryReads, standbyReads readLeaseCounters

	// Snapshots written to the local disk.
	snapshotWrites        *prometheus.CounterVec
	snapshotWriteDuration prometheus.Histogram

	// Snapshots fetched from the primary.
	fetches         *prometheus.CounterVec
	fetchesInFlight prometheus.Gauge
	fetchDuration   prometheus.Histogram
	fetchBytes      prometheus.Counter

	// Snapshots sent to standbys.
	sends         *prometheus.CounterVec
	sendsInFlight prometheus.Gauge
	sentBytes     prometheus.Counter

	collectors []prometheus.Collector // all of the above, for NewMetrics to register
}

// readLeaseCounters counts one role's reads that allowed a read lease.
type readLeaseCounters struct{ local, roundTrip prometheus.Counter }

func newReadLeaseCounters(vec *prometheus.CounterVec, role string) readLeaseCounters {
	return readLeaseCounters{vec.WithLabelValues(role, "local"), vec.WithLabelValues(role, "round_trip")}
}

// NewMetrics creates a replica's metrics and registers them with reg.
func NewMetrics(reg prometheus.Registerer) (*Metrics, error) {
	m := &Metrics{}
	m.syncDuration = m.histogram("journal_sync_duration_seconds",
		"Latency of writing and fsyncing a batch of journal records.",
		prometheus.ExponentialBuckets(50e-6, 2, 18)) // 50 µs to 6.5 s
	m.duplicates = m.counter("dedup_cache_hits_total",
		"Retried writes served from the deduplication cache.")
	m.barredOffers = m.counterVec("offers_barred_total",
		"Requests with Redis commands that this primary has left to their proxy without trying them, by reason.",
		"reason", string(protocol.DeclineDisabled), string(protocol.DeclineNoStandby), string(protocol.DeclineRecentCrash))
	m.offerPanics = m.counter("offer_panics_total",
		"Requests with Redis commands that this primary has left to their proxy after a bug.")
	m.removals = m.counterVec("standby_removals_total",
		"Standbys removed from the in-sync set at this primary's request, by reason.",
		"reason", removalLabels()...)
	m.corruptions = m.counter("corruptions_total",
		"Corrupt journals and state files detected on this node.")

	reads := addCollector(m, prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "understudy_read_lease_reads_total",
		Help: "Reads that allowed a read lease, by the replica's role and by path: local if served immediately under " +
			"a read lease, or round_trip after waiting for another replica. A primary without a standby counts none.",
	}, []string{"role", "path"}))
	m.primaryReads = newReadLeaseCounters(reads, "primary")
	m.standbyReads = newReadLeaseCounters(reads, "standby")

	m.snapshotWrites = m.counterVec("snapshots_written_total",
		"Snapshots written to the local disk, by result.",
		"result", resultOK, resultFailed)
	m.snapshotWriteDuration = m.histogram("snapshot_write_duration_seconds",
		"Latency of writing a snapshot to the local disk.",
		transferBuckets)

	m.fetches = m.counterVec("resyncs_total",
		"Resyncs from a snapshot of the primary, by result.",
		"result", resultOK, resultFailed)
	m.fetchesInFlight = m.gauge("resync_in_progress",
		"Number of replicas currently resyncing from a snapshot of the primary.")
	m.fetchDuration = m.histogram("resync_duration_seconds",
		"Duration of fetching and installing a snapshot of the primary, including failed attempts.",
		transferBuckets)
	m.fetchBytes = m.counter("resync_received_bytes_total",
		"Snapshot bytes received from the primary.")

	m.sends = m.counterVec("snapshot_sends_total",
		"Snapshots sent to standbys, by result.",
		"result", resultOK, resultFailed)

	m.streamedBytes = m.counter("stream_sent_bytes_total",
		"Bytes streamed to standbys as primary.")
	m.relayedBytes = m.counter("stream_relayed_bytes_total",
		"Record bytes relayed to the next standby in a chain.")

	m.sendsInFlight = m.gauge("snapshot_sends_in_progress",
		"Number of snapshots currently being sent to standbys.")
	m.sentBytes = m.counter("snapshot_sent_bytes_total",
		"Snapshot bytes sent to standbys.")

	var errs []error
	for _, c := range m.collectors {
		errs = append(errs, reg.Register(c))
	}
	return m, errors.Join(errs...)
}

func (m *Metrics) counter(name, help string) prometheus.Counter {
	return addCollector(m, prometheus.NewCounter(prometheus.CounterOpts{Name: "understudy_" + name, Help: help}))
}

func (m *Metrics) gauge(name, help string) prometheus.Gauge {
	return addCollector(m, prometheus.NewGauge(prometheus.GaugeOpts{Name: "understudy_" + name, Help: help}))
}

func (m *Metrics) histogram(name, help string, buckets []float64) prometheus.Histogram {
	opts := prometheus.HistogramOpts{Name: "understudy_" + name, Help: help, Buckets: buckets}
	return addCollector(m, prometheus.NewHistogram(opts))
}

// counterVec creates a counter vector and initializes it for every label value, so that the first event appears as an
// increase from 0.
func (m *Metrics) counterVec(name, help, label string, values ...string) *prometheus.CounterVec {
	vec := prometheus.NewCounterVec(prometheus.CounterOpts{Name: "understudy_" + name, Help: help}, []string{label})
	for _, v := range values {
		vec.WithLabelValues(v)
	}
	return addCollector(m, vec)
}

func addCollector[C prometheus.Collector](m *Metrics, c C) C {
	m.collectors = append(m.collectors, c)
	return c
}

// ObserveSync records the duration of one journal sync.
func (m *Metrics) ObserveSync(d time.Duration) { m.syncDuration.Observe(d.Seconds()) }

// CountCorruption counts one corrupt journal or state file.
func (m *Metrics) CountCorruption() { m.corruptions.Inc() }

// observeSnapshotWrite records the outcome of a local snapshot write.
func (m *Metrics) observeSnapshotWrite(start time.Time, err error) {
	m.snapshotWrites.WithLabelValues(resultLabel(err)).Inc()
	if err == nil {
		m.snapshotWriteDuration.Observe(time.Since(start).Seconds())
	}
}

// beginFetch records the start of a snapshot fetch. The caller must pass the outcome to the returned function.
func (m *Metrics) beginFetch() func(error) {
	start := time.Now()
	m.fetchesInFlight.Inc()
	return func(err error) {
		m.fetchesInFlight.Dec()
		m.fetches.WithLabelValues(resultLabel(err)).Inc()
		m.fetchDuration.Observe(time.Since(start).Seconds())
	}
}

// beginSend records the start of a snapshot send. The caller must pass the outcome to the returned function.
func (m *Metrics) beginSend() func(error) {
	m.sendsInFlight.Inc()
	return func(err error) {
		m.sendsInFlight.Dec()
		m.sends.WithLabelValues(resultLabel(err)).Inc()
	}
}

func resultLabel(err error) string {
	if err != nil {
		return resultFailed
	}
	return resultOK
}

// countRemovals counts and returns the standbys that are in sync in prev but not in config. It returns nil unless
// config immediately follows the version on which this primary based its proposal.
func (m *Metrics) countRemovals(
	proposal protocol.ChangeInSync, prev, config protocol.MapConfig,
) (standbys []protocol.UUID) {
	if proposal.Version != prev.Version || config.Version != prev.Version+1 || config.Epoch != proposal.Epoch {
		return nil
	}
	reason := string(proposal.Cause)
	for _, u := range prev.InSync {
		if !config.IsInSync(u) {
			m.removals.WithLabelValues(reason).Inc()
			standbys = append(standbys, u)
		}
	}
	return standbys
}

// countingReader and countingWriter add the number of bytes transferred to a counter.
type (
	countingReader struct {
		io.Reader
		bytes prometheus.Counter
	}
	countingWriter struct {
		io.Writer
		bytes prometheus.Counter
	}
)

// Read implements [io.Reader].
func (c countingReader) Read(b []byte) (int, error) {
	n, err := c.Reader.Read(b)
	c.bytes.Add(float64(n))
	return n, err
}

// Write implements [io.Writer].
func (c countingWriter) Write(b []byte) (int, error) {
	n, err := c.Writer.Write(b)
	c.bytes.Add(float64(n))
	return n, err
}

// Stats is a point-in-time summary of a replica's size and load.
type Stats struct {
	MaximalSetSize int           // size of the primary's maximal in-sync set; 0 in other roles
	Lags           []Lag         // one per standby; set only on a primary
	Connected      bool          // whether this standby has a stream from its primary
	ContactAge     time.Duration // time since the primary's last frame; -1 if there was none
	LastScrub      time.Time     // last scrub that found the journal intact; zero if none since startup

	Watchers               int
	Keys                   int
	StateBytes, StateLimit int64 // a limit of 0 means unlimited
	Sessions, RequestKeys  int   // sessions and idempotency keys in the deduplication cache
	DedupBytes, DedupLimit int64 // the cache's usage, and the budget left to it by other maps
	JournalBytes           int64 // journal growth since the snapshot loaded at startup

	CacheBytes int64  // memory used by Redis caches
	Evictions  uint64 // keys that this replica has evicted as a primary
}

// Lag describes a standby's replication lag as seen by its primary.
type Lag struct {
	UUID         protocol.UUID
	Connected    bool
	InMaximalSet bool
	Records      uint64
	Bytes        int64         // estimated journal bytes
	Age          time.Duration // age of the oldest unacknowledged record; known only in the maximal in-sync set
}

// Stats returns the replica's current statistics. It never blocks on disk I/O.
func (r *Replica) Stats() Stats {
	view := r.published.view.Load()
	stats := Stats{
		ContactAge: -1, Connected: r.standby.connected.Load(), Watchers: int(r.published.notifier.watchers.Load()),
		Keys: view.Len(), StateBytes: view.Bytes(), StateLimit: r.published.memory.maxBytes(),
		JournalBytes: r.records.writtenBytes.Load(), LastScrub: r.scrubber.lastScrub.load(),
	}
	stats.Sessions, stats.RequestKeys = view.RequestIDCounts()
	stats.CacheBytes = view.CacheBytes()
	stats.Evictions = r.primary.evicted.total()
	stats.DedupBytes = view.DedupBytes()
	stats.DedupLimit = max(store.MinDedupEntryCost, r.published.memory.dedupBudget().Remaining())
	now := time.Now()
	if _, at := r.PrimaryLastContact(); !at.IsZero() {
		stats.ContactAge = now.Sub(at)
	}
	core := r.core.lock()
	last, peers := core.Last().Seq, core.Primary().Peers(now)
	if core.Role() == protocol.RolePrimary {
		stats.MaximalSetSize = core.Primary().MaximalSetSize()
	}
	core.unlock()
	for _, p := range peers {
		stats.Lags = append(stats.Lags, Lag{
			UUID: p.UUID, Connected: p.Connected, InMaximalSet: p.InMaximalSet, Records: uint64(last - min(p.Durable, last)),
			Bytes: r.opts.Journal.BytesAfter(p.Durable), Age: p.Lag,
		})
	}
	return stats
}
