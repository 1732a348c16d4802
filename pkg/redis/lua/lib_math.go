package lua

import (
	"math"
	"math/big"
	"math/rand/v2"
)

// This file implements https://www.lua.org/manual/5.1/manual.html#5.6.

func mathLibrary() Fields {
	const radiansPerDegree = math.Pi / 180

	library := Fields{
		"huge":       math.Inf(1),
		"pi":         math.Pi,
		"frexp":      mathFrexp,
		"ldexp":      func(c Call) { c.Return(math.Ldexp(c.Number(1), c.integer(2))) },
		"log10":      func(c Call) { c.Return(c.machine.log10(c.Number(1))) },
		"atan2":      func(c Call) { c.Return(math.Atan2(c.Number(1), c.Number(2))) },
		"pow":        func(c Call) { c.Return(c.machine.power(c.Number(1), c.Number(2))) },
		"fmod":       mathRemainder,
		"mod":        mathRemainder,
		"max":        extreme(func(a, b float64) bool { return a > b }),
		"min":        extreme(func(a, b float64) bool { return a < b }),
		"modf":       mathModf,
		"random":     mathRandom,
		"randomseed": func(c Call) { c.machine.random.seed(int32(c.integer(1))) },
	}

	for name, f := range map[string]func(float64) float64{
		"abs": math.Abs, "ceil": math.Ceil, "floor": math.Floor, "sqrt": math.Sqrt,
		"exp": math.Exp, "log": math.Log,
		"cos": math.Cos, "sin": math.Sin, "tan": math.Tan,
		"acos": math.Acos, "asin": math.Asin, "atan": math.Atan,
		"cosh": math.Cosh, "sinh": math.Sinh, "tanh": math.Tanh,
		"deg": func(x float64) float64 { return x / radiansPerDegree },
		"rad": func(x float64) float64 { return x * radiansPerDegree },
	} {
		library[name] = func(c Call) { c.Return(f(c.Number(1))) }
	}
	return library
}

// log10 is exact for powers of ten, unlike [math.Log10]. Scripts count digits with it.
func (m *Machine) log10(x float64) float64 {
	result := math.Log10(x)
	if rounded := math.Round(result); isFinite(result) && m.power(10, rounded) == x {
		return rounded
	}
	return result
}

// power rounds correctly for integer exponents, as C's pow does. The error of [math.Pow] grows with the exponent.
func (m *Machine) power(x, y float64) float64 {
	m.spend(callSteps)
	result := math.Pow(x, y)
	isExact := x == 2 || y == 2 || (x == math.Trunc(x) && y >= 0 && math.Abs(result) < 1<<53)
	if isExact || y != math.Trunc(y) || math.Abs(y) > 1<<31 || result == 0 || !isFinite(result) || !isFinite(x) {
		return result
	}

	const precision = 128
	m.spend(4 * objectSteps)
	product := big.NewFloat(1).SetPrec(precision)
	square := big.NewFloat(x).SetPrec(precision)
	for exponent := int64(math.Abs(y)); exponent > 0; exponent /= 2 {
		m.spend(3 * objectSteps)
		if exponent%2 == 1 {
			product.Mul(product, square)
		}
		square.Mul(square, square)
	}

	if y < 0 {
		product.Quo(big.NewFloat(1), product)
	}
	result, _ = product.Float64()
	return result
}

func extreme(isBetter func(a, b float64) bool) func(Call) {
	return func(c Call) {
		best := c.Number(1)
		for i := 2; i <= c.count; i++ {
			if n := c.Number(i); isBetter(n, best) {
				best = n
			}
		}
		c.Return(best)
	}
}

func mathRemainder(c Call) {
	x, y := c.Number(1), c.Number(2)
	if y != 0 { // It finds the quotient bit by bit.
		c.machine.spendOnExponent(min(max(1, math.Abs(x/y)), math.MaxFloat64))
	}
	c.Return(math.Mod(x, y))
}

func mathFrexp(c Call) {
	fraction, exponent := math.Frexp(c.Number(1))
	c.Return(fraction, float64(exponent))
}

func mathModf(c Call) {
	integer, fraction := math.Modf(c.Number(1))
	if math.IsInf(integer, 0) {
		fraction = math.Copysign(0, integer)
	}
	c.Return(integer, fraction)
}

// random is the generator of math.random. After math.randomseed it is POSIX's lrand48, as in Redis, so that a seed gives
// the same sequence everywhere.
//
// Until then it needs more state. Redis continues one sequence from script to script, but each run here starts at a
// random point. Among the 48 bits of lrand48, two of some million runs would pick the same, and build the same ID.
type random struct {
	unseeded rand.PCG
	isSeeded bool
	lrand48  uint64
}

func (r *random) seed(seed int32) {
	r.isSeeded = true
	r.lrand48 = uint64(uint32(seed))<<16 | 0x330e
}

// next returns a number in [0, 1).
func (r *random) next() float64 {
	if !r.isSeeded {
		return float64(r.unseeded.Uint64()>>11) / (1 << 53)
	}

	r.lrand48 = (r.lrand48*0x5deece66d + 0xb) & (1<<48 - 1)
	return float64(r.lrand48>>17%math.MaxInt32) / math.MaxInt32
}

func mathRandom(c Call) {
	fraction := c.machine.random.next()
	low := 1
	switch c.count {
	case 0:
		c.Return(fraction)
		return
	case 1:
	case 2:
		low = c.integer(1)
	default:
		c.errorf("wrong number of arguments")
	}

	high := c.integer(c.count)
	c.check(low <= high, c.count, "interval is empty")
	c.Return(math.Floor(fraction*float64(int32(high-low+1))) + float64(low))
}
