package failover

import (
	"math"
	"slices"
	"sort"
	"time"

	"understudy.example/pkg/protocol"
)

// Lag is how far a copy is behind the last report of its primary. Age and Bytes are exact to a
// heartbeat interval if they are small, and else to about a tenth. If the monitor has started
// after the first missing record was written, Age is too low, and Bytes is an estimate.
type Lag struct {
	Records int64
	Bytes   int64         // of the missing records
	Age     time.Duration // of the oldest missing record
}

// trail remembers when a map's journal grew, and by how many bytes. The monitor keeps it, not the
// primary: so it outlasts failovers, and can say what a copy lacks when the primary is gone.
type trail struct {
	runs []run // the oldest first
	// writer is the primary that reported last, and written its count of bytes then.
	writer  protocol.ReplicaBoot
	written int64
}

// run is the records after those of the run before.
type run struct {
	last         protocol.Seq
	bytes        int64
	first, until time.Time // when the first and the last of them were reported
}

// maxRuns bounds a trail. Older runs are merged into longer ones.
const maxRuns = 128

// note handles a report of the primary.
func (t *trail) note(from protocol.ReplicaBoot, g protocol.MapReport, now time.Time) {
	next := run{last: g.Position.Seq, first: now, until: now}
	switch {
	case len(t.runs) == 0:
		next.bytes = g.Bytes // what was written before is not known
	case from == t.writer && g.Written < t.written:
		return // a late report
	case from == t.writer:
		next.bytes = g.Written - t.written
	}
	if i := t.after(next.last); from != t.writer && i < len(t.runs) { // the new primary lacks these records
		t.runs[i].last = next.last
		t.runs = t.runs[:i+1]
	}
	t.writer, t.written = from, g.Written
	if n := len(t.runs); n > 0 && next.last <= t.runs[n-1].last {
		t.runs[n-1].bytes += next.bytes // a record is counted when it is on the disk
		return
	}
	if t.runs = append(t.runs, next); len(t.runs) > maxRuns {
		t.merge(now)
	}
}

// merge joins the two runs that are shortest together, in relation to their age.
func (t *trail) merge(now time.Time) {
	best, least := 0, math.Inf(1)
	for i := range len(t.runs) - 1 {
		end := t.runs[i+1].until
		if share := float64(end.Sub(t.runs[i].first)) / float64(now.Sub(end)+1); share < least {
			best, least = i, share
		}
	}
	a, b := &t.runs[best], t.runs[best+1]
	a.last, a.until, a.bytes = b.last, b.until, a.bytes+b.bytes
	t.runs = slices.Delete(t.runs, best+1, best+2)
}

// after returns the index of the first run that has records after seq.
func (t *trail) after(seq protocol.Seq) int {
	return sort.Search(len(t.runs), func(i int) bool { return t.runs[i].last > seq })
}

// lag returns what a copy lacks that ends at have.
func (t *trail) lag(have protocol.Seq, now time.Time) Lag {
	i := t.after(have)
	if i == len(t.runs) {
		return Lag{}
	}
	r, before := t.runs[i], protocol.Seq(0)
	if i > 0 {
		before = t.runs[i-1].last
	}
	l := Lag{
		Records: int64(t.runs[len(t.runs)-1].last - have),
		Bytes:   int64(float64(r.bytes) * float64(r.last-have) / float64(r.last-before)),
		Age:     now.Sub(r.first),
	}
	for _, later := range t.runs[i+1:] {
		l.Bytes += later.bytes
	}
	return l
}

// Lag returns how far the copy of a map on a node is behind; nothing for the primary.
func (m *Monitor) Lag(id protocol.MapID, node string, now time.Time) Lag {
	g, w, rec := m.allMaps[id], m.nodes[node], m.reg.Maps[id]
	if g == nil || w == nil || w.entry.UUID == rec.Primary.UUID {
		return Lag{}
	}
	have := w.report.Map(id).Position.Seq
	if primary := m.byUUID(rec.Primary.UUID); primary != nil {
		// The primary's report has both ends at one moment, and the monitor may not hear the node.
		for _, p := range primary.report.Map(id).Peers {
			if p.UUID == w.entry.UUID && p.Connected {
				have = max(have, p.Durable)
			}
		}
	}
	return g.trail.lag(have, now)
}
