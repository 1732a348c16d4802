// Package geo has the geometry of Redis's geospatial commands, which store places as the members of a sorted set.
//
// A score is a geohash: it interleaves the bits of a column and a row in a grid (a Z-order curve). Each cell of a coarser
// grid is therefore one range of scores, and a search reads only the few cells around its center.
//
// Scores must not depend on the machine. Go fuses a multiplication and an addition on arm64, which rounds differently, so
// such products are wrapped in float64(), which prevents that.
//
// The package may import only pkg.
package geo

import "math"

const (
	maxLongitude = 180
	maxLatitude  = 85.05112878 // that of the Web Mercator projection

	// finestLevel is the number of bits that a score has for each coordinate.
	finestLevel = 26
)

// Point is a position in degrees.
type Point struct{ Longitude, Latitude float64 }

// IsValid reports whether p has a score, which the regions around the poles do not.
func (p Point) IsValid() bool {
	return math.Abs(p.Longitude) <= maxLongitude && math.Abs(p.Latitude) <= maxLatitude
}

// Score returns the score of a valid point.
func (p Point) Score() float64 { return float64(cellAt(p, finestLevel).hash()) }

// FromScore returns the center of the cell that score identifies. Any score gives a valid point, because ZADD can store any.
func FromScore(score float64) Point {
	southWest, northEast := cellOf(Hash(score)).corners()
	return Point{
		Longitude: max(-maxLongitude, min((southWest.Longitude+northEast.Longitude)/2, maxLongitude)),
		Latitude:  max(-maxLatitude, min((southWest.Latitude+northEast.Latitude)/2, maxLatitude)),
	}
}

// Hash converts a score to an integer. Outside the range of one, the result is that of Redis on x86.
func Hash(score float64) uint64 {
	switch {
	case score < 0:
		return uint64(int64(max(score, math.MinInt64)))
	case score >= 1<<64:
		return 0
	}
	return uint64(score)
}

// Geohash returns the standard text form of p, whose grid extends to the poles. A score has too few bits for the eleventh
// character, so that is always 0.
func (p Point) Geohash() string {
	const alphabet, characterBits = "0123456789bcdefghjkmnpqrstuvwxyz", 5

	hash := cell{column: indexOf(p.Longitude, maxLongitude, finestLevel), row: indexOf(p.Latitude, 90, finestLevel)}.hash()
	var text []byte
	for shift := 2*finestLevel - characterBits; shift >= 0; shift -= characterBits {
		text = append(text, alphabet[hash>>shift%(1<<characterBits)])
	}
	return string(text) + "0"
}

// cell is a part of the grid that has 2^level columns and rows, counted from the southwest. As in Redis, a point exactly on
// the eastern or northern edge is in a further column or row.
type cell struct {
	column, row uint32
	level       int
}

func cellAt(p Point, level int) cell {
	return cell{column: indexOf(p.Longitude, maxLongitude, level), row: indexOf(p.Latitude, maxLatitude, level), level: level}
}

// indexOf returns the column or row of a coordinate, on an axis from -limit to limit.
func indexOf(degrees, limit float64, level int) uint32 {
	return uint32((degrees + limit) / (2 * limit) * float64(int(1)<<level))
}

// edgeOf returns the coordinate at which a column or row begins.
func edgeOf(index uint32, limit float64, level int) float64 {
	return float64(float64(index)/float64(int(1)<<level)*(2*limit)) - limit
}

func cellOf(hash uint64) cell {
	c := cell{level: finestLevel}
	for bit := range 32 {
		c.row |= uint32(hash>>(2*bit)&1) << bit
		c.column |= uint32(hash>>(2*bit+1)&1) << bit
	}
	return c
}

func (c cell) hash() (hash uint64) {
	for bit := range 32 {
		hash |= uint64(c.row>>bit&1)<<(2*bit) | uint64(c.column>>bit&1)<<(2*bit+1)
	}
	return hash
}

func (c cell) corners() (southWest, northEast Point) {
	southWest = Point{edgeOf(c.column, maxLongitude, c.level), edgeOf(c.row, maxLatitude, c.level)}
	northEast = Point{edgeOf(c.column+1, maxLongitude, c.level), edgeOf(c.row+1, maxLatitude, c.level)}
	return southWest, northEast
}

// neighbor returns the cell that is east columns and north rows away. Both axes wrap around.
func (c cell) neighbor(east, north int) cell {
	last := uint32(1)<<c.level - 1
	if east != 0 {
		c.column = (c.column + uint32(east)) & last
	}
	if north != 0 {
		c.row = (c.row + uint32(north)) & last
	}
	return c
}

// ScoreRange holds the scores from From up to, but not including, To.
type ScoreRange struct{ From, To float64 }

func (c cell) scores() ScoreRange {
	shift := 2 * (finestLevel - c.level)
	return ScoreRange{From: float64(c.hash() << shift), To: float64((c.hash() + 1) << shift)}
}
