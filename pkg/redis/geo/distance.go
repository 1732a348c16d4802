package geo

import "math"

const (
	earthRadius      = 6372797.560856 // in meters, of the sphere that Redis assumes
	radiansPerDegree = math.Pi / 180
)

func radians(degrees float64) float64 { return float64(degrees * radiansPerDegree) }

// Distance returns the great-circle distance in meters.
//
// Redis uses the C library, whose trigonometric functions almost always round correctly. Those of package math often miss
// by a bit, which would show in a stored distance, and grows to centimeters between antipodes. Distance therefore computes
// them with twice the precision.
func Distance(from, to Point) float64 {
	return haversine(from, to, preciseSin, preciseCos, preciseAsin)
}

// roughDistance is like [Distance], but faster. Its last digits can differ from Redis's, and between machines.
func roughDistance(from, to Point) float64 { return haversine(from, to, math.Sin, math.Cos, math.Asin) }

func haversine(from, to Point, sin, cos, asin func(float64) float64) float64 {
	fromLatitude, toLatitude := radians(from.Latitude), radians(to.Latitude)
	east := sin((radians(to.Longitude) - radians(from.Longitude)) / 2)
	if east == 0 {
		return earthRadius * math.Abs(toLatitude-fromLatitude)
	}

	north := sin((toLatitude - fromLatitude) / 2)
	square := float64(north*north) + float64(cos(fromLatitude)*cos(toLatitude)*east*east)
	return 2 * earthRadius * asin(math.Sqrt(min(square, 1))) // Rounding can exceed 1 between antipodes.
}

func preciseSin(x float64) float64 { return taylorSeries(x, x, 1).high }

func preciseCos(x float64) float64 { return taylorSeries(x, 1, 0).high }

// preciseAsin refines an estimate with one step of Newton's method.
func preciseAsin(x float64) float64 {
	angle := math.Asin(x)
	sine := taylorSeries(angle, angle, 1)
	return angle + (x-sine.high-sine.low)/math.Cos(angle)
}

// taylorSeries returns the sine or the cosine of x, given the series' first term and the power of x in it. x must be
// between -π and π.
func taylorSeries(x, first, power float64) doubleDouble {
	const negligible = 0x1p-80

	term := doubleDouble{high: first}
	sum := term
	for ; math.Abs(term.high) > negligible*math.Abs(sum.high); power += 2 {
		term = term.times(x).times(-x).dividedBy((power + 1) * (power + 2))
		sum = sum.plus(term)
	}
	return sum
}

// doubleDouble is a rounded number and its rounding error (Dekker, 1971).
type doubleDouble struct{ high, low float64 }

func exactSum(a, b float64) doubleDouble {
	sum := a + b
	fromB := sum - a
	return doubleDouble{high: sum, low: (a - (sum - fromB)) + (b - fromB)}
}

func (d doubleDouble) plus(other doubleDouble) doubleDouble {
	sum := exactSum(d.high, other.high)
	return exactSum(sum.high, sum.low+d.low+other.low)
}

func (d doubleDouble) times(x float64) doubleDouble {
	product := float64(d.high * x)
	return exactSum(product, math.FMA(d.high, x, -product)+float64(d.low*x))
}

func (d doubleDouble) dividedBy(x float64) doubleDouble {
	quotient := d.high / x
	return exactSum(quotient, (math.FMA(-quotient, x, d.high)+d.low)/x)
}
