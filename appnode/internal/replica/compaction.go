package replica

import (
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
)

// This file decides when the primary compacts the history.

const (
	// revisionSampleInterval is how often the writer samples the map's revision in order to determine the age of the
	// history later.
	revisionSampleInterval = 30 * time.Second
	// maxTailExcess is the history excess on a node, in bytes, above which a map also compacts its latest changes. They
	// are normally retained so that watchers can keep up, but they occupy up to a megabyte per map, and a node may host
	// many maps.
	maxTailExcess = 4 << 20
	// watcherGraceTime is how long watchers get to pass a very large revision.
	watcherGraceTime = 2 * time.Second
)

// revisionSample is the map's revision at a point in time.
type revisionSample struct {
	at       time.Time
	revision kv.Revision
}

// compactionTarget returns the revision up to which the history should be compacted now, or 0. History is compacted
// when it is too old or uses too much memory. Large compactions proceed in several steps.
func (e *primaryEpoch) compactionTarget(now time.Time) kv.Revision {
	from, bytes := e.latest.History()
	if n := len(e.revisionSamples); n == 0 || now.Sub(e.revisionSamples[n-1].at) >= revisionSampleInterval {
		e.revisionSamples = append(e.revisionSamples, revisionSample{now, e.latest.Revision()})
	}
	for now.Sub(e.revisionSamples[0].at) > store.HistoryRetention {
		e.compactTo, e.revisionSamples = e.revisionSamples[0].revision, e.revisionSamples[1:]
	}
	target := e.compactTo

	// The node's total shrinks only when a compaction is published, and must not trigger another one before then.
	publishedFrom, _ := e.published.view.Load().History()
	if nodeExcess, mapExcess := e.published.memory.excessHistory(bytes); publishedFrom == from && nodeExcess > 0 {
		if mapExcess > bytes/4 { // A node with less memory has joined. Compact in back-to-back steps.
			e.compactTo = max(e.compactTo, e.latest.RevisionToFree(mapExcess))
		}
		target = max(e.compactTo, e.latest.RevisionToFree(bytes/4))
		if target <= from && nodeExcess > maxTailExcess {
			target = e.latest.Revision() - (e.latest.Revision()-from)/2
		}
	}

	target = min(target, e.grace.limit(historyState{e.latest.Revision(), bytes, e.latest.Footprint()}, now))
	if target <= from {
		return 0
	}
	return e.latest.NextCompaction(target)
}

// mustDiscardLatestChanges reports whether only the latest revision is left in the history, is too old, and has previous
// values. An ordinary compaction retains that revision, so what a map's last write deleted would stay in every snapshot.
func (e *primaryEpoch) mustDiscardLatestChanges() bool {
	from, _ := e.latest.History()
	return e.compactTo == e.latest.Revision() && from == e.compactTo &&
		e.opts.Level() >= protocol.LevelApplications && e.latest.HasPreviousValues()
}

// watcherGrace delays the compaction of a revision that dominates the history, such as a flush.
//
// That revision exceeds the history's limit, so the next write would compact it, and its tombstones would be too many to
// keep. A watcher that had not yet passed it could then not prove that it had missed nothing, even if it watches other
// keys.
type watcherGrace struct {
	previous historyState // before the latest batch

	before   kv.Revision // the revision that precedes the large one
	until    time.Time
	maxBytes int64 // the grace ends early once the history and the keys together exceed it
}

// historyState describes a map between two batches.
type historyState struct {
	revision     kv.Revision
	historyBytes int64
	footprint    int64
}

// limit returns the latest revision up to which the history may be compacted. It must be called before each batch.
func (g *watcherGrace) limit(s historyState, now time.Time) kv.Revision {
	// The grace for a second revision does not protect the first, so repeated flushes cannot accumulate.
	growth := s.historyBytes - g.previous.historyBytes
	if g.previous.revision != 0 && growth > maxTailExcess && growth > s.historyBytes/3 {
		g.before = g.previous.revision
		g.until = now.Add(watcherGraceTime)
		g.maxBytes = s.historyBytes + s.footprint + growth/4
	}
	g.previous = s

	if now.Before(g.until) && s.historyBytes+s.footprint <= g.maxBytes {
		return g.before
	}
	return s.revision
}
