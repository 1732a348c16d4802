package uiserver

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/requeststats"
	"understudy.example/pkg/webui"
)

const (
	// maxChanges is how many primary changes a monitor retains.
	maxChanges = 50
	// sameChangeWindow is the maximum gap between promotions that are grouped into one change. A failed node is usually
	// the primary of many maps.
	sameChangeWindow = 2 * time.Second
	// reportTimeout is how long to wait for a promotion's report, which never arrives if the new primary fails before
	// serving.
	reportTimeout = 15 * time.Second
	// minWait is the shortest wait displayed. The Go library does not report shorter requests.
	minWait = 10 * time.Millisecond
	// possibleLoss is the [webui.Change.Loss] text when the amount is unknown.
	possibleLoss = "Acknowledged writes may have been lost."
)

// Requests provides a monitor's client request counters.
type Requests interface {
	// During returns the counts for requests that completed between from and to. known is false if there is no data for
	// that interval.
	During(from, to time.Time) (count requeststats.Count, known bool)
	// ReportDelay returns the maximum delay before a completed request is counted.
	ReportDelay() time.Duration
}

// Changes extracts primary changes from the history and measures how long clients waited during each.
//
// The history has two events per map: the promotion and, up to a second later, a report with the timeline. The timeline
// does not show how long clients waited. It starts at the last heartbeat, when the primary was still serving, and
// requests also wait in other processes or in the Go library, which report their longest request later.
//
// The wait is therefore taken as the longest request that completed around the change, once all those reports are due.
// That request may have been slow for another reason, and clients that cannot report may have waited longer. The wait is
// measured once and cached, so that the web UI, the CLI and the launcher show the same number.
//
// The zero value is ready to use. Changes is safe for concurrent use.
type Changes struct {
	mu      sync.Mutex // guards the fields below
	cluster string
	lastID  uint64           // the latest event processed
	changes []*trackedChange // newest first
	earlier Waits            // from before the monitor started
}

// Waits holds the measurements of changes, which unlike their other properties are not in the history.
type Waits struct {
	ByChange map[uint64]Wait `json:"by_change"` // by [webui.Change.ID]
}

// Wait holds [webui.Change.Wait] and WaitMS.
type Wait struct {
	Text string `json:"text"`
	MS   int64  `json:"ms"`
	// At is the change's Unix time in milliseconds. A rebuilt or restored registry reuses the IDs.
	At int64 `json:"at"`
}

// SetWaits supplies the result of [Changes.Waits] in an earlier run. It must be called before Update.
func (c *Changes) SetWaits(w Waits) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.earlier = w
}

// Waits returns the measurements of the retained changes. Until the history is known, those are the earlier run's.
func (c *Changes) Waits() Waits {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.changes) == 0 {
		return c.earlier
	}

	w := Waits{ByChange: map[uint64]Wait{}}
	for _, t := range c.changes {
		if t.Wait != "" {
			w.ByChange[t.ID] = Wait{Text: t.Wait, MS: t.WaitMS, At: t.At.UnixMilli()}
		}
	}
	return w
}

// trackedChange is a [webui.Change] and the state needed to complete it.
type trackedChange struct {
	webui.Change
	promotions       map[protocol.MapID]promotion
	promotedAt       time.Time // time of the last promotion
	unreported       int       // promotions still awaiting a report
	start, servingAt time.Time // earliest start and latest end of the timelines
}

type promotion struct {
	epoch protocol.Epoch
	at    time.Time
}

// Update processes the new events in h and returns all changes, newest first.
func (c *Changes) Update(h registry.History, requests Requests) []webui.Change {
	c.mu.Lock()
	defer c.mu.Unlock()
	if h.Cluster != c.cluster { // A different registry restarts its event IDs.
		c.cluster, c.lastID, c.changes = h.Cluster, 0, nil
	}
	for _, e := range h.Events {
		if e.ID <= c.lastID {
			continue
		}
		c.lastID = e.ID
		switch {
		case e.TimelineMS != nil:
			c.addReport(e)
		case e.Kind == registry.KindPromoted || e.Kind == registry.KindForcedFailover:
			c.addPromotion(e)
		case e.Kind == registry.KindRebuilt && describeLoss(e) != "":
			c.begin(webui.Change{Kind: string(e.Kind), To: []string{e.Node}, Maps: 1, Loss: possibleLoss}, e) // No report follows.
		}
	}
	var all []webui.Change
	for _, t := range c.changes {
		t.measure(requests)
		all = append(all, t.Change)
	}
	return all
}

// addPromotion adds a promotion to its change, or starts a new change. Each forced failover is a separate change
// because each has its own loss. mu must be held.
func (c *Changes) addPromotion(e registry.HistoryEvent) {
	from := e.FormerPrimary
	i := slices.IndexFunc(c.changes, func(t *trackedChange) bool {
		_, dup := t.promotions[e.Map]
		return t.From == from && t.Loss == "" && !dup && e.At.Sub(t.promotedAt) < sameChangeWindow
	})
	if i < 0 || e.Kind == registry.KindForcedFailover {
		change := webui.Change{From: from}
		if e.Kind == registry.KindForcedFailover {
			change.Kind, change.From, change.Loss = string(e.Kind), "", describeLoss(e)
		}
		c.begin(change, e)
		i = 0
	}
	t := c.changes[i]
	if !slices.Contains(t.To, e.Node) {
		t.To = append(slices.Clip(t.To), e.Node) // Earlier results of Update share the array.
	}
	t.promotions[e.Map] = promotion{e.Epoch, e.At}
	t.Maps, t.promotedAt, t.Measuring = len(t.promotions), e.At, true
	t.unreported++
}

// begin prepends a change whose first event is e. mu must be held.
func (c *Changes) begin(change webui.Change, e registry.HistoryEvent) {
	change.ID, change.At, change.Map = e.ID, e.At, cmp.Or(e.MapName, protocol.DefaultMapName)
	if w, ok := c.earlier.ByChange[e.ID]; ok && w.At == e.At.UnixMilli() {
		change.Wait = w.Text
		change.WaitMS = w.MS
	}
	tracked := &trackedChange{Change: change, promotions: map[protocol.MapID]promotion{}}
	c.changes = slices.Insert(c.changes[:min(len(c.changes), maxChanges-1)], 0, tracked)
}

// addReport adds a timeline to the change that contains its promotion. mu must be held.
func (c *Changes) addReport(e registry.HistoryEvent) {
	i := slices.IndexFunc(c.changes, func(t *trackedChange) bool { return t.promotions[e.Map].epoch == e.Epoch })
	if i < 0 {
		return
	}
	t := c.changes[i]
	step := func(name string) time.Duration { return time.Duration(e.TimelineMS[name] * float64(time.Millisecond)) }
	start := t.promotions[e.Map].at.Add(-step("committed"))
	if t.FirstReport == 0 || start.Before(t.start) {
		t.start = start
	}
	t.servingAt = protocol.MaxTime(start.Add(step("serving")), t.servingAt)
	t.Kind, t.From = string(e.Kind), cmp.Or(t.From, e.FormerPrimary)
	t.FirstReport, t.LastReport, t.Measuring = cmp.Or(t.FirstReport, e.ID), e.ID, true
	t.unreported--

	// Some timelines start at the decision instead of a heartbeat, and would understate the outage.
	if step("suspected") > 0 {
		t.DurationMS = max(t.DurationMS, registry.DurationMS(e.TimelineMS))
	}
}

// measure sets the wait once the timelines and all processes' reports are due.
func (t *trackedChange) measure(requests Requests) {
	if !t.Measuring || (t.unreported > 0 && time.Since(t.promotedAt) < reportTimeout) {
		return
	}
	due := t.servingAt.Add(requests.ReportDelay())
	if time.Now().Before(due) {
		return
	}
	t.Measuring = false
	if t.FirstReport == 0 {
		return
	}
	switch count, known := requests.During(t.start, due); {
	case !known:
	case count == requeststats.Count{}:
		t.Wait, t.WaitMS = "no delayed request was measured", 0
	default:
		// Clients can forge their reports, so a change is charged with no more than the interval that was measured.
		limit := requeststats.Microseconds(due.Sub(t.start))
		isCapped := count.LongestUS > limit
		count.LongestUS = min(max(count.LongestUS, requeststats.Microseconds(minWait)), limit)

		t.Wait, t.WaitMS = count.WaitText(isCapped), count.LongestMS()
	}
}

// describeLoss returns the [webui.Change.Loss] text for e, or "" if no writes were lost.
func describeLoss(e registry.HistoryEvent) string {
	switch lost := e.MinLostRecords; {
	case !e.MayHaveLostWrites():
		return ""
	case lost == 0:
		return possibleLoss
	case lost == 1:
		return "At least 1 write was lost."
	default:
		return fmt.Sprintf("At least %d writes were lost.", lost)
	}
}
