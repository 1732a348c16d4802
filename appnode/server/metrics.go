package server

import (
	"github.com/prometheus/client_golang/prometheus"

	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/transport/wire"
)

// These are the counters among the status metrics; the rest are gauges.
const (
	journalBytesMetric = "journal_written_bytes_total"
	evictionsMetric    = "cache_evictions_total"
)

// statusMetrics lists the node's status gauges, without the "understudy_" prefix. Per-replica metrics have a map label,
// and metrics about another node are labeled with its name.
var statusMetrics = []struct {
	name, help string
	labels     []string
}{
	{"node_state", "1 for the node's current state, 0 for all others.", []string{"state"}},
	{"disk_unsynced_seconds", "Age of the oldest write that the disk has not completed.", nil},
	{"disk_full", "1 while the disk has no space for journal records.", nil},
	{"disk_repairing", "1 while this node is repairing a corrupt file.", nil},
	{"all_maps_bytes", "Memory used by all maps on this node, as counted toward --all-maps-bytes.", nil},
	{"all_maps_limit_bytes", "Effective value of --all-maps-bytes; absent if unlimited.", nil},
	{"monitors", "Monitors that this node sends heartbeats to.", nil},
	{"monitors_reachable", "Monitors that responded to this node's last heartbeat.", nil},
	{"peer_up", "1 while the peer is reachable from this node.", []string{"peer"}},
	{"peer_contact_age_seconds", "Time since the peer last responded to this node.", []string{"peer"}},

	{"is_primary", "1 while this node serves as primary.", []string{"map"}},
	{"epoch", "Highest epoch that this node has accepted.", []string{"map"}},
	{"in_sync_replicas", "Size of the in-sync set in the latest map configuration on this node.", []string{"map"}},
	{"maximal_in_sync_replicas", "On a primary: replicas that must store a record before it is acknowledged.", []string{"map"}},
	{"journal_seq", "Sequence number of the last journal record.", []string{"map"}},
	{"commit_seq", "Highest sequence number known to be committed.", []string{"map"}},
	{
		"scrub_completed_timestamp_seconds",
		"Unix time at which a scrub last found the journal intact; absent until the first scrub after startup.",
		[]string{"map"},
	},
	{"upstream_connected", "On a standby: 1 while it is streaming from the primary.", []string{"map"}},
	{"upstream_contact_age_seconds", "On a standby: time since the last message from the primary.", []string{"map"}},

	{"stream_connected", "On a primary: 1 while a standby is connected.", []string{"map", "standby"}},
	{"replication_lag_records", "On a primary: records that a standby has not acknowledged.", []string{"map", "standby"}},
	{
		"replication_lag_bytes",
		"On a primary: approximate journal bytes that a standby has not acknowledged.",
		[]string{"map", "standby"},
	},
	{
		"replication_lag_seconds",
		"On a primary: age of the oldest record that an in-sync standby has not acknowledged. " +
			"The monitors export it for all replicas.",
		[]string{"map", "standby"},
	},

	{"watchers", "Open watches on this node.", []string{"map"}},
	{"map_keys", "Number of keys in the map, including the internal keys of Redis data.", []string{"map"}},
	{"map_bytes", "Memory used by the map, as counted toward its limit.", []string{"map"}},
	{"map_limit_bytes", "The lowest of the map's limit and its members' --max-bytes; absent if unlimited.", []string{"map"}},
	{"cache_bytes", "Memory used by the Redis databases that are declared as caches.", []string{"map"}},
	{"dedup_cache_entries", "Sessions and idempotency keys in the deduplication cache.", []string{"map", "kind"}},
	{"dedup_cache_bytes", "Size of the deduplication cache.", []string{"map"}},
	{
		"dedup_cache_limit_entries",
		"Capacity of the deduplication cache. When it is full, the oldest sessions are evicted or new writes are rejected.",
		[]string{"map", "kind"},
	},
	{"dedup_cache_limit_bytes", "Maximum size of the deduplication cache. One client can use 60% of it.", []string{"map"}},
	{
		"dedup_quota_used_ratio",
		"On a primary: used fraction of the fullest client quota in the deduplication cache; 0 below 0.8, " +
			"and 1 if writes are rejected.",
		[]string{"map"},
	},
}

// statusCollector derives metrics from the node's status on each scrape. Ordinary gauges would leave stale series
// behind when a node is removed or a map is deleted.
type statusCollector struct {
	registry *registryCache
	monitors *monitorList
	replicas *replicaManager
	reporter *reporter

	desc map[string]*prometheus.Desc // keyed by unprefixed name
}

func newStatusCollector(
	registry *registryCache, monitors *monitorList, replicas *replicaManager, reporter *reporter,
) *statusCollector {
	c := &statusCollector{registry: registry, monitors: monitors, replicas: replicas, reporter: reporter}
	c.desc = map[string]*prometheus.Desc{}
	c.desc[journalBytesMetric] = prometheus.NewDesc("understudy_"+journalBytesMetric,
		"Record bytes written to the journal.", []string{"map"}, nil)
	c.desc[evictionsMetric] = prometheus.NewDesc("understudy_"+evictionsMetric,
		"Keys that this node has evicted from Redis caches as primary.", []string{"map"}, nil)
	for _, m := range statusMetrics {
		c.desc[m.name] = prometheus.NewDesc("understudy_"+m.name, m.help, m.labels, nil)
	}
	return c
}

// Describe implements [prometheus.Collector].
func (c *statusCollector) Describe(out chan<- *prometheus.Desc) {
	for _, d := range c.desc {
		out <- d
	}
}

// Collect implements [prometheus.Collector].
func (c *statusCollector) Collect(out chan<- prometheus.Metric) {
	s := scrape{c, out}
	hb := c.reporter.Status()
	s.addNode(hb)
	for _, report := range hb.Maps {
		s.gauge("is_primary", boolValue(report.Serving), report.Name)
		s.gauge("epoch", float64(report.Epoch), report.Name)
		s.gauge("journal_seq", float64(report.Position.Seq), report.Name)
		s.gauge("commit_seq", float64(report.Commit.Seq), report.Name)
		s.gauge("dedup_quota_used_ratio", float64(report.DedupQuota.Percent)/100, report.Name)
		if local, err := c.replicas.Lookup(report.Map); err == nil {
			s.gauge("in_sync_replicas", float64(local.InSyncCount()), report.Name)
			s.addReplica(report.Name, report.Role, local.Stats())
		}
	}
}

// scrape emits the metrics for one call to Collect.
type scrape struct {
	*statusCollector
	out chan<- prometheus.Metric
}

func (s scrape) gauge(name string, v float64, labels ...string) {
	s.out <- prometheus.MustNewConstMetric(s.desc[name], prometheus.GaugeValue, v, labels...)
}

// addNode emits the node-wide metrics.
func (s scrape) addNode(hb wire.Heartbeat) {
	for _, state := range protocol.States() {
		s.gauge("node_state", boolValue(hb.State == state), string(state))
	}
	s.gauge("disk_unsynced_seconds", float64(hb.Disk.OldestUnsyncedMS)/1000)
	s.gauge("disk_full", boolValue(hb.Disk.RejectsWrites()))
	s.gauge("disk_repairing", boolValue(hb.Disk.Repairing != ""))
	s.gauge("all_maps_bytes", float64(hb.Memory.Used))
	if hb.Memory.Maps > 0 {
		s.gauge("all_maps_limit_bytes", float64(hb.Memory.Maps))
	}
	s.gauge("monitors", float64(s.monitors.countActive()))
	s.gauge("monitors_reachable", float64(s.monitors.responsive.Load()))
	for name, state := range hb.PeerStatus {
		s.gauge("peer_up", boolValue(state == wire.PeerUp), name)
	}
	for name, ms := range hb.LastContactMS {
		s.gauge("peer_contact_age_seconds", float64(ms)/1000, name)
	}
}

// addReplica emits the metrics of the named map's replica.
func (s scrape) addReplica(name string, role protocol.Role, stats replica.Stats) {
	switch role {
	case protocol.RolePrimary:
		s.gauge("maximal_in_sync_replicas", float64(stats.MaximalSetSize), name)
	case protocol.RoleStandby:
		s.gauge("upstream_connected", boolValue(stats.Connected), name)
		if stats.ContactAge >= 0 {
			s.gauge("upstream_contact_age_seconds", stats.ContactAge.Seconds(), name)
		}
	case protocol.RoleNone:
	}
	for _, l := range stats.Lags {
		standby := s.registry.nodeName(l.UUID)
		s.gauge("stream_connected", boolValue(l.Connected), name, standby)
		s.gauge("replication_lag_records", float64(l.Records), name, standby)
		s.gauge("replication_lag_bytes", float64(l.Bytes), name, standby)
		if l.InMaximalSet {
			s.gauge("replication_lag_seconds", l.Age.Seconds(), name, standby)
		}
	}
	if !stats.LastScrub.IsZero() {
		s.gauge("scrub_completed_timestamp_seconds", float64(stats.LastScrub.Unix()), name)
	}
	s.gauge("watchers", float64(stats.Watchers), name)
	s.gauge("map_keys", float64(stats.Keys), name)
	s.gauge("map_bytes", float64(stats.StateBytes), name)
	if stats.StateLimit > 0 {
		s.gauge("map_limit_bytes", float64(stats.StateLimit), name)
	}
	s.gauge("dedup_cache_entries", float64(stats.Sessions), name, "session")
	s.gauge("dedup_cache_limit_entries", store.MaxSessions, name, "session")
	s.gauge("dedup_cache_entries", float64(stats.RequestKeys), name, "key")
	s.gauge("dedup_cache_limit_entries", float64(stats.DedupLimit/store.MinDedupEntryCost), name, "key")
	s.gauge("dedup_cache_bytes", float64(stats.DedupBytes), name)
	s.gauge("dedup_cache_limit_bytes", float64(stats.DedupLimit), name)
	s.out <- prometheus.MustNewConstMetric(s.desc[journalBytesMetric], prometheus.CounterValue,
		float64(stats.JournalBytes), name)

	s.gauge("cache_bytes", float64(stats.CacheBytes), name)
	s.out <- prometheus.MustNewConstMetric(s.desc[evictionsMetric], prometheus.CounterValue, float64(stats.Evictions), name)
}

func boolValue(b bool) float64 { return float64(protocol.BoolToInt(b)) }
