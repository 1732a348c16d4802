package trials

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"understudy.example/pkg/transport/wire"
)

// verify compares the map's contents with the acknowledged writes.
func (t *trial) verify(items []wire.Item) {
	t.Lost, t.Duplicated, t.Stale = []string{}, []string{}, []string{}
	stored := make(map[string]wire.Item, len(items))
	for _, it := range items {
		stored[it.Key] = it
	}
	for _, w := range t.writers {
		w.expect(func(key string, want int, etag string) {
			it, exists := stored[key]
			delete(stored, key)
			switch {
			case !exists:
				t.Lost = append(t.Lost, fmt.Sprintf("%s: value %d was acknowledged, but the key is missing", key, want))
			case it.Value == nil || *it.Value != strconv.Itoa(want):
				t.Lost = append(t.Lost, fmt.Sprintf("%s: value %d was acknowledged, but found %s", key, want, text(it)))
			case etag != "" && it.ETag != etag:
				t.Duplicated = append(t.Duplicated, fmt.Sprintf("%s: value %d was written as %s, and again as %s",
					key, want, etag, it.ETag))
			}
		})
	}
	for _, key := range slices.Sorted(maps.Keys(stored)) {
		t.Duplicated = append(t.Duplicated, key+" exists, but no write to it was acknowledged")
	}
}

func text(it wire.Item) string {
	if it.Value == nil {
		return "no text"
	}
	return strconv.Quote(*it.Value)
}

// sum aggregates the workers' results.
func (t *trial) sum() {
	t.Codes = map[string]int{}
	var writes []time.Time
	for i, w := range t.workers {
		t.BaselinePause = max(t.BaselinePause, longestPause(w.successes, time.Time{}, t.injectedAt))
		pause := longestPause(w.successes, t.injectedAt, time.Time{})
		t.RejoinPause = max(t.RejoinPause, longestPause(w.successes, t.revertedAt, time.Time{}))
		t.Pauses = append(t.Pauses, pause)
		if i < len(t.writers) { // writers come first
			t.WritePause = max(t.WritePause, pause)
			t.Writes += len(w.successes)
			writes = append(writes, w.successes...)
		} else {
			t.ReadPause = max(t.ReadPause, pause)
			t.Reads += len(w.successes)
		}
		t.Replays += w.replays
		for code, n := range w.codes {
			t.Codes[code] += n
			t.Failed += n
		}
		t.Examples = append(t.Examples, w.examples...)
		t.Lost = append(t.Lost, w.lost...)
		t.Duplicated = append(t.Duplicated, w.duplicated...)
		t.Stale = append(t.Stale, w.stale...)
	}
	slices.SortFunc(writes, time.Time.Compare)
	t.Outage = longestPause(writes, t.injectedAt, time.Time{})
	slices.Sort(t.Examples)
	t.Examples = t.Examples[:min(len(t.Examples), maxTrialExamples)]
}

// maxTrialExamples limits the failures per trial that are reported in full.
const maxTrialExamples = 3

// longestPause returns the longest gap in milliseconds between consecutive successes, among gaps that end in (from,
// until]. A zero time means unbounded.
func longestPause(successes []time.Time, from, until time.Time) float64 {
	result := time.Duration(0)
	for i := 1; i < len(successes); i++ {
		if at := successes[i]; at.After(from) && (until.IsZero() || !at.After(until)) {
			result = max(result, at.Sub(successes[i-1]))
		}
	}
	return float64(result.Microseconds()) / 1e3
}
