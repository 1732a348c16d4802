package wire

import (
	"math"

	"understudy.example/pkg/protocol"
)

// Capacity is a memory limit and what counts toward it, in bytes. Writes are rejected when Used would exceed Limit. The
// zero value means that there is no limit, or that it is unknown.
type Capacity struct {
	// Node names the member whose budget for all maps is the limit. It is empty if the limit is [MapSize.MaxBytes].
	Node    string `json:"node,omitempty"`
	Limit   int64  `json:"limit"`
	Used    int64  `json:"used"`
	Cached  int64  `json:"cached,omitempty"`  // part of Used that is in Redis caches
	Deleted int64  `json:"deleted,omitempty"` // part of Used that deleted keys occupy until the next write to their maps
}

// Percent returns Used as a rounded percentage of Limit, which must not be 0.
func (c Capacity) Percent() int { return int(math.Round(100 * c.fraction())) }

func (c Capacity) fraction() float64 { return float64(c.Used) / float64(c.Limit) }

// Free returns how many bytes can still be added. It is negative while the reserve is in use.
func (c Capacity) Free() int64 { return c.Limit - c.Used }

// Budget is a member's budget for all maps, as a primary enforces it. The member's own [Memory] is no substitute,
// because its limit applies even while it is down or behind.
type Budget struct {
	UUID protocol.UUID `json:"uuid"`
	Capacity
}

// MapSize returns the size of a map whose primary sent hb. Its capacity is the limit that leaves the fewest free bytes.
func (hb *Heartbeat) MapSize(config protocol.MapConfig) MapSize {
	report := hb.Map(config.Map)

	var tightest Capacity
	if report.MaxBytes > 0 {
		tightest = Capacity{Limit: report.MaxBytes, Used: report.Bytes, Cached: report.CachedBytes}
	}
	for _, budget := range hb.Budgets {
		applies := budget.UUID == hb.UUID || config.IsMember(budget.UUID)
		if applies && (tightest.Limit == 0 || budget.Free() < tightest.Free()) {
			tightest = budget.Capacity
		}
	}

	return MapSize{
		Keys: report.Keys, InternalKeys: report.InternalKeys, Writes: report.Position.Seq, ClientWrites: report.ClientWrites,
		Bytes: report.Bytes, CachedBytes: report.CachedBytes, MaxBytes: report.MaxBytes, Capacity: tightest,
	}
}

// GrowthDays is how many days of a map's size a monitor keeps.
const GrowthDays = 30

// Growth describes how a map's size develops, without its caches.
type Growth struct {
	// Daily holds the smallest size of each day in bytes, and ends with today. It is -1 for a day without a measurement.
	Daily []int64 `json:"daily"`
	// BytesPerDay is nil until the measurements span three days.
	BytesPerDay *int64 `json:"bytes_per_day,omitempty"`
	// DaysLeft is when the map reaches its limit or a node's budget at the current rates. It is nil if it never does.
	DaysLeft *int64 `json:"days_left,omitempty"`
}

// FullestCapacity returns the capacity with the highest usage in percent, or the zero value if no map has one. scope
// describes what it covers, such as "map shop" or "all maps on app1".
func FullestCapacity(maps []MapStatus) (fullest Capacity, scope string) {
	for _, m := range maps {
		c := m.Size.Capacity
		if c.Limit > 0 && (fullest.Limit == 0 || c.fraction() > fullest.fraction()) {
			fullest, scope = c, "map "+m.Name
		}
	}

	if fullest.Node != "" {
		scope = "all maps on " + fullest.Node
	}
	return fullest, scope
}
