package geo

import (
	"math"
	"slices"
)

// Area is a circle or a box to search. Its sizes are in meters.
type Area struct {
	Center Point
	IsBox  bool
	// HalfWidth and HalfHeight are the distances from the center to the sides. In a circle, both are the radius.
	HalfWidth, HalfHeight float64
}

// Locate reports whether p is in the area, and if so returns its distance from the center, precise enough for sorting.
func (a Area) Locate(p Point) (meters float64, isInside bool) {
	if !a.IsBox {
		meters = roughDistance(a.Center, p)
		return meters, meters <= a.HalfWidth
	}

	// The width is measured at the latitude of p, so a box spans more degrees on the side of the nearer pole.
	abreast := Point{Longitude: a.Center.Longitude, Latitude: p.Latitude}
	if roughDistance(a.Center, abreast) > a.HalfHeight || roughDistance(p, abreast) > a.HalfWidth {
		return 0, false
	}
	return roughDistance(a.Center, p), true
}

// searchOrder lists a cell and its neighbors.
var searchOrder = []struct{ east, north int }{{0, 0}, {0, 1}, {0, -1}, {1, 0}, {-1, 0}, {1, 1}, {-1, 1}, {1, -1}, {-1, -1}}

// Cover returns the scores of at most nine cells that together cover the area.
//
// The cells and their order must be those of Redis, because they determine the order of an unsorted reply, and which
// members COUNT with ANY finds.
func (a Area) Cover() (ranges []ScoreRange) {
	low, high := a.bounds()
	middle := cellAt(a.Center, a.estimateLevel())
	if middle.level > 1 && !middle.neighborsReach(low, high) {
		middle = cellAt(a.Center, middle.level-1)
	}

	southWest, northEast := middle.corners()
	for _, to := range searchOrder {
		isBeyond := (to.east < 0 && southWest.Longitude < low.Longitude) ||
			(to.east > 0 && northEast.Longitude > high.Longitude) ||
			(to.north < 0 && southWest.Latitude < low.Latitude) ||
			(to.north > 0 && northEast.Latitude > high.Latitude)

		// The coarsest grid has only four cells, so neighbors repeat. It needs all, because the area may cross a pole.
		scores := middle.neighbor(to.east, to.north).scores()
		if (!isBeyond || middle.level == 1) && !slices.Contains(ranges, scores) {
			ranges = append(ranges, scores)
		}
	}
	return ranges
}

// bounds returns the lowest and highest coordinates in the area. They do not wrap around.
func (a Area) bounds() (low, high Point) {
	north := a.HalfHeight / earthRadius / radiansPerDegree
	widestLatitude := math.Abs(a.Center.Latitude) + north
	east := a.HalfWidth / earthRadius / math.Cos(radians(widestLatitude)) / radiansPerDegree

	low = Point{a.Center.Longitude - east, a.Center.Latitude - north}
	high = Point{a.Center.Longitude + east, a.Center.Latitude + north}
	return low, high
}

// estimateLevel returns the level of a grid whose cells are usually wider than the area's radius.
func (a Area) estimateLevel() int {
	const halfEquator = 20037726.37 // in meters

	radius := a.HalfWidth
	if a.IsBox {
		radius = math.Hypot(a.HalfWidth, a.HalfHeight)
	}

	// A tiny radius could be doubled a thousand times, so stop where even a pole would get the finest level.
	level := -1
	for ; radius < halfEquator && level < finestLevel+2; radius *= 2 {
		level++
	}

	// Cells narrow toward the poles.
	switch latitude := math.Abs(a.Center.Latitude); {
	case latitude > 80:
		level -= 2
	case latitude > 66:
		level--
	}
	return max(1, min(level, finestLevel))
}

// neighborsReach reports whether the cells around c extend to the bounds of an area.
func (c cell) neighborsReach(low, high Point) bool {
	southWest, _ := c.neighbor(-1, -1).corners()
	_, northEast := c.neighbor(1, 1).corners()
	return southWest.Longitude <= low.Longitude && southWest.Latitude <= low.Latitude &&
		northEast.Longitude >= high.Longitude && northEast.Latitude >= high.Latitude
}
