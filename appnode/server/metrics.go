package server

import (
	"github.com/prometheus/client_golang/prometheus"

	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/transport/wire"
)

// journalBytes is the only counter among the status metrics.
const journalBytes = "journal_written_bytes_total"

// statusMetrics are the metrics of a node's status. Those of a replica have the label map;
// those about another node have a label for its name.
var statusMetrics = []struct {
	name, help string
	labels     []string
}{
	{"node_state", "1 for the node's state.", []string{"state"}},
	{"disk_unsynced_seconds", "Age of the oldest write that the disk has not completed.", nil},
	{"disk_full", "1 while the disk has no room for records.", nil},
	{"monitors", "Monitors that this node sends heartbeats to.", nil},
	{"monitors_answering", "Monitors that answered this node's last heartbeat.", nil},
	{"peer_up", "1 while this node reaches the peer.", []string{"peer"}},
	{"peer_heard_age_seconds", "Time since the peer last answered this node.", []string{"peer"}},

	{"is_primary", "1 while this node serves as primary.", []string{"map"}},
	{"epoch", "The highest epoch that this node has accepted.", []string{"map"}},
	{"in_sync_replicas", "Replicas in the in-sync set of the newest record held.", []string{"map"}},
	{"view_replicas", "At a primary: replicas that must hold a record before it is acknowledged.", []string{"map"}},
	{"journal_seq", "The seq of the newest record in the journal.", []string{"map"}},
	{"commit_seq", "The highest seq known to be committed.", []string{"map"}},
	{"upstream_connected", "At a standby: 1 while records come from the primary.", []string{"map"}},
	{"upstream_heard_age_seconds", "At a standby: time since the last message of the primary's stream.", []string{"map"}},

	{"stream_connected", "At a primary: 1 while a standby is connected.", []string{"map", "standby"}},
	{"replication_lag_records", "At a primary: records that a standby has not acknowledged.", []string{"map", "standby"}},
	{"replication_lag_bytes", "At a primary: about how many bytes of the journal a standby has not acknowledged.", []string{"map", "standby"}},
	{"replication_lag_seconds", "At a primary: age of the oldest record that a standby in sync has not acknowledged. The monitors have it for all copies.", []string{"map", "standby"}},

	{"watchers", "Watches of committed changes that are open at this node.", []string{"map"}},
	{"state_keys", "Keys of the map.", []string{"map"}},
	{"state_bytes", "Memory that the map takes, as -max-bytes counts it.", []string{"map"}},
	{"state_limit_bytes", "The limit of -max-bytes; absent if there is none.", []string{"map"}},
	{"remembered_requests", "Sessions and idempotency keys whose answers are kept, so that each request is applied once.", []string{"map", "kind"}},
	{"remembered_requests_limit", "The limit of remembered requests. Beyond it new sessions replace the oldest ones, and new keys are refused.", []string{"map", "kind"}},
}

// statusCollector reads the metrics from the node's status at each scrape. So no metrics remain
// of removed nodes.
type statusCollector struct {
	n    *node
	desc map[string]*prometheus.Desc
}

func newStatusCollector(n *node) *statusCollector {
	c := &statusCollector{n: n, desc: map[string]*prometheus.Desc{journalBytes: prometheus.NewDesc(
		"understudy_"+journalBytes, "Bytes of records written to the journal since the start.", []string{"map"}, nil)}}
	for _, m := range statusMetrics {
		c.desc[m.name] = prometheus.NewDesc("understudy_"+m.name, m.help, m.labels, nil)
	}
	return c
}

// Describe implements prometheus.Collector.
func (c *statusCollector) Describe(out chan<- *prometheus.Desc) {
	for _, d := range c.desc {
		out <- d
	}
}

// Collect implements prometheus.Collector.
func (c *statusCollector) Collect(out chan<- prometheus.Metric) {
	r := reading{c, out}
	hb := c.n.Status()
	r.ofNode(hb)
	for _, g := range hb.Maps {
		r.gauge("is_primary", flag(g.Serving), g.Name)
		r.gauge("epoch", float64(g.Epoch), g.Name)
		r.gauge("journal_seq", float64(g.Position.Seq), g.Name)
		r.gauge("commit_seq", float64(g.Commit.Seq), g.Name)
		if own, err := c.n.replicaOf(g.Map); err == nil {
			r.gauge("in_sync_replicas", float64(own.InSync()), g.Name)
			r.ofReplica(g.Name, g.Role, own.Measures())
		}
	}
}

// reading is one scrape.
type reading struct {
	*statusCollector
	out chan<- prometheus.Metric
}

func (r reading) gauge(name string, v float64, labels ...string) {
	r.out <- prometheus.MustNewConstMetric(r.desc[name], prometheus.GaugeValue, v, labels...)
}

func (r reading) ofNode(hb wire.Heartbeat) {
	for _, s := range protocol.States() {
		r.gauge("node_state", flag(hb.State == s), string(s))
	}
	r.gauge("disk_unsynced_seconds", float64(hb.Disk.OldestUnsyncedMS)/1000)
	r.gauge("disk_full", flag(hb.Disk.Full))
	r.gauge("monitors", float64(r.n.monitors.inUse()))
	r.gauge("monitors_answering", float64(r.n.answering.Load()))
	for name, sees := range hb.Sees {
		r.gauge("peer_up", flag(sees == wire.SeesUp), name)
	}
	for name, ms := range hb.SeenMS {
		r.gauge("peer_heard_age_seconds", float64(ms)/1000, name)
	}
}

func (r reading) ofReplica(name string, role protocol.Role, m replica.Measures) {
	switch role {
	case protocol.RolePrimary:
		r.gauge("view_replicas", float64(m.View), name)
	case protocol.RoleStandby:
		r.gauge("upstream_connected", flag(m.Streams), name)
		if m.Heard >= 0 {
			r.gauge("upstream_heard_age_seconds", m.Heard.Seconds(), name)
		}
	case protocol.RoleNone:
	}
	for _, l := range m.Lags {
		standby := r.n.known.nameOf(l.UUID)
		r.gauge("stream_connected", flag(l.Connected), name, standby)
		r.gauge("replication_lag_records", float64(l.Records), name, standby)
		r.gauge("replication_lag_bytes", float64(l.Bytes), name, standby)
		if l.InView {
			r.gauge("replication_lag_seconds", l.Age.Seconds(), name, standby)
		}
	}
	r.gauge("watchers", float64(m.Watchers), name)
	r.gauge("state_keys", float64(m.Keys), name)
	r.gauge("state_bytes", float64(m.StateBytes), name)
	if m.StateLimit > 0 {
		r.gauge("state_limit_bytes", float64(m.StateLimit), name)
	}
	r.gauge("remembered_requests", float64(m.Sessions), name, "session")
	r.gauge("remembered_requests_limit", store.MaxSessions, name, "session")
	r.gauge("remembered_requests", float64(m.RequestKeys), name, "key")
	r.gauge("remembered_requests_limit", store.MaxKeys, name, "key")
	r.out <- prometheus.MustNewConstMetric(r.desc[journalBytes], prometheus.CounterValue, float64(m.JournalBytes), name)
}

func flag(b bool) float64 {
	if b {
		return 1
	}
	return 0
}
