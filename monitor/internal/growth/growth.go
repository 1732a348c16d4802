// Package growth keeps each map's smallest size of each day, and estimates from that when the map is full.
//
// The minimum ignores backlogs and bulk loads that come and go. Each monitor has a file of its own, because the history is
// not worth a registry change per day, and losing it loses nothing else.
//
// The package may import pkg, but no other package in monitor.
package growth

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"math"
	"slices"
	"sort"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

const (
	// sampleInterval is how often the sizes are measured.
	sampleInterval = time.Minute
	// minSpanDays is how far the measurements must be apart before they give a rate.
	minSpanDays = 3
	// maxDaysLeft is how far a node's growth is projected.
	maxDaysLeft = 100 * 365
	// unknown is the size on a day without a measurement.
	unknown = -1
)

// Options configures [New]. All fields are required.
type Options struct {
	// File in Files holds the history across restarts.
	Files disk.FS
	File  string
	// Status returns the cluster's status.
	Status func() wire.Cluster
	Log    zerolog.Logger
}

// Tracker measures the maps. It is safe for concurrent use.
type Tracker struct {
	opts    Options
	history atomic.Pointer[history]
}

// history is the content of the file. It is immutable.
type history struct {
	Day   int64                      `json:"day"`   // of each map's last size, in days since the Unix epoch
	Sizes map[protocol.MapID][]int64 `json:"sizes"` // see [wire.Growth.Daily]

	rates map[protocol.MapID]int64 // in bytes per day
}

// New returns a tracker with the history in its file. Call [Tracker.Run] to continue that.
func New(o Options) *Tracker {
	h := new(history)
	data, err := disk.ReadFile(o.Files, "growth", o.File)
	if err == nil {
		err = json.Unmarshal(data, h)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		o.Log.Warn().Err(err).Msg("failed to read the maps' past sizes, so their growth is measured anew")
		h = new(history)
	}

	t := &Tracker{opts: o}
	t.history.Store(h.withRates())
	return t
}

// Run measures the maps until ctx is done. It always returns nil.
func (t *Tracker) Run(ctx context.Context) error {
	var saved []byte
	for wake.Sleep(ctx, wake.Until(sampleInterval)) == nil {
		// Without a leader, the list of maps may be incomplete, and the missing ones would lose their history.
		status := t.opts.Status()
		if status.Leader == "" {
			continue
		}
		h := t.history.Load().record(time.Now(), status.Maps)
		t.history.Store(h)

		data, err := json.Marshal(h)
		if err == nil && !slices.Equal(data, saved) {
			err = disk.WriteFile(t.opts.Files, "growth", t.opts.File, data)
		}
		if err != nil {
			t.opts.Log.Warn().Func(logs.Sampled()).Err(err).Msg("failed to save the maps' sizes")
			continue
		}
		saved = data
	}
	return nil
}

// record returns h with a measurement of maps. It forgets all other maps.
func (h *history) record(now time.Time, maps []wire.MapStatus) *history {
	next := &history{Day: now.Unix() / (24 * 60 * 60), Sizes: map[protocol.MapID][]int64{}}
	for _, m := range maps {
		sizes := shift(h.Sizes[m.Map], next.Day-h.Day)

		// An empty map is waiting for its data, whose import is no growth.
		size, today := m.Size.UncachedBytes(), &sizes[len(sizes)-1]
		if m.Serving && m.Size.ClientKeys() > 0 && (*today == unknown || size < *today) {
			*today = size
		}

		if first := slices.IndexFunc(sizes, func(size int64) bool { return size != unknown }); first >= 0 {
			next.Sizes[m.Map] = sizes[first:]
		}
	}
	return next.withRates()
}

// shift returns [wire.GrowthDays] sizes that end that many days after those given. days is negative if the clock was set
// back.
func shift(sizes []int64, days int64) []int64 {
	shifted := slices.Repeat([]int64{unknown}, wire.GrowthDays)
	for i, size := range sizes {
		if at := int64(wire.GrowthDays-len(sizes)+i) - days; 0 <= at && at < wire.GrowthDays {
			shifted[at] = size
		}
	}
	return shifted
}

// withRates computes the rates, and returns h.
//
// A rate is the median of the slopes between all pairs of days (Theil-Sen), so that one import or cleanup is not taken for
// a trend.
func (h *history) withRates() *history {
	h.rates = map[protocol.MapID]int64{}
	for id, sizes := range h.Sizes {
		var slopes []int64
		span := 0
		for later := range sizes {
			for earlier := range later {
				if sizes[earlier] != unknown && sizes[later] != unknown {
					slopes = append(slopes, (sizes[later]-sizes[earlier])/int64(later-earlier))
					span = max(span, later-earlier)
				}
			}
		}

		if span >= minSpanDays {
			slices.Sort(slopes)
			h.rates[id] = slopes[(len(slopes)-1)/2]
		}
	}
	return h
}

// AddTo sets the growth of the maps in c.
func (t *Tracker) AddTo(c wire.Cluster) {
	h := t.history.Load()

	nodeDays := map[string]*int64{}
	for _, n := range c.Nodes {
		nodeDays[n.Name] = h.daysUntilFull(n, c.Maps)
	}

	for i, m := range c.Maps {
		g := &c.Maps[i].Growth
		g.Daily = h.Sizes[m.Map]
		rate, isKnown := h.rates[m.Map]
		if !isKnown {
			continue
		}

		g.BytesPerDay = &rate
		if m.Size.MaxBytes > 0 && rate > 0 {
			g.DaysLeft = new(headroom(m) / rate)
		}
		for _, node := range m.Members {
			if days := nodeDays[node]; days != nil && (g.DaysLeft == nil || *days < *g.DaysLeft) {
				g.DaysLeft = days
			}
		}
	}
}

// daysUntilFull returns when the maps on n have used up its budget together, or nil if they never do. Each stops growing at
// its own limit.
func (h *history) daysUntilFull(n wire.NodeStatus, maps []wire.MapStatus) *int64 {
	growing := slices.DeleteFunc(slices.Clone(maps), func(m wire.MapStatus) bool {
		return h.rates[m.Map] <= 0 || !slices.Contains(m.Members, n.Name)
	})
	if n.Memory.Maps == 0 || len(growing) == 0 {
		return nil
	}

	days := sort.Search(maxDaysLeft, func(days int) bool {
		used := n.Memory.Used - n.Memory.Cached
		for _, m := range growing {
			used += min(h.rates[m.Map]*int64(days+1), headroom(m))
		}
		return used > n.Memory.Maps
	})
	if days == maxDaysLeft {
		return nil
	}
	return new(int64(days))
}

// headroom returns how many bytes a map can add before it reaches its own limit.
func headroom(m wire.MapStatus) int64 {
	return max(0, cmp.Or(m.Size.MaxBytes, math.MaxInt64)-m.Size.UncachedBytes())
}
