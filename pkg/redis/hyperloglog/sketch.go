// Package hyperloglog estimates the number of distinct elements in a set (Flajolet et al., 2007). Its hash function, its
// estimator and its stored format are those that Redis specifies, so either server can continue the other's count.
//
// The package imports only the standard library.
package hyperloglog

import (
	"encoding/binary"
	"math"
	"math/bits"
)

const (
	indexBits    = 14
	numRegisters = 1 << indexBits
	maxRank      = 64 - indexBits + 1
)

// Sketch is a decoded HyperLogLog. The zero value is empty.
//
// The low bits of an element's hash select a register. The position of the lowest 1 among the other bits is the element's
// rank, and each register keeps the highest rank that it has seen.
type Sketch struct {
	registers [numRegisters]uint8
	isDense   bool // a dense value was merged, so the sparse encoding is not worth trying
}

// Add adds an element, and reports whether that changed the sketch.
func (s *Sketch) Add(element string) bool {
	register, rank := locate(element)
	if rank <= s.registers[register] {
		return false
	}

	s.registers[register] = rank
	return true
}

// locate returns an element's register and rank.
func locate(element string) (register int, rank uint8) {
	hash := murmur64A(element)
	return int(hash % numRegisters), uint8(min(bits.TrailingZeros64(hash>>indexBits)+1, maxRank))
}

// Count returns the estimated number of distinct elements. It implements algorithm 6 of Otmar Ertl's "New cardinality
// estimation algorithms for HyperLogLog sketches" (arXiv:1702.01284), and uses that paper's names.
func (s *Sketch) Count() int64 {
	const m, alpha = numRegisters, 1 / (2 * math.Ln2)

	var histogram [1 << registerBits]int
	for _, rank := range &s.registers {
		histogram[rank]++
	}

	z := m * tau(1-float64(histogram[maxRank])/m)
	for rank := maxRank - 1; rank > 0; rank-- {
		z = (z + float64(histogram[rank])) / 2
	}
	z += m * sigma(float64(histogram[0])/m)

	estimate := math.Round(alpha * m * m / z)
	if estimate >= math.MaxInt64 { // only for a forged value
		return math.MaxInt64
	}
	return int64(estimate)
}

// sigma corrects the estimate for the fraction x of registers that are empty.
func sigma(x float64) float64 {
	if x == 1 {
		return math.Inf(1)
	}

	for sum, weight := x, 1.0; ; weight *= 2 {
		x *= x
		next := sum + x*weight
		if next == sum {
			return sum
		}
		sum = next
	}
}

// tau corrects the estimate for the fraction 1-x of registers that are saturated.
func tau(x float64) float64 {
	if x == 0 {
		return 0
	}

	for sum, weight := 1-x, 0.5; ; weight /= 2 {
		x = math.Sqrt(x)
		next := sum - (1-x)*(1-x)*weight
		if next == sum {
			return sum / 3
		}
		sum = next
	}
}

// murmur64A is Austin Appleby's public-domain MurmurHash64A, with the format's seed.
func murmur64A(text string) uint64 {
	const seed, multiplier, shift = 0xadc83b19, 0xc6a4a7935bd1e995, 47

	hash := seed ^ uint64(len(text))*multiplier
	for ; len(text) >= 8; text = text[8:] {
		word := littleEndian(text) * multiplier
		word = (word ^ word>>shift) * multiplier
		hash = (hash ^ word) * multiplier
	}
	if text != "" {
		hash = (hash ^ littleEndian(text)) * multiplier
	}

	hash = (hash ^ hash>>shift) * multiplier
	return hash ^ hash>>shift
}

// littleEndian returns the first eight bytes of text as a number. Missing bytes are zero.
func littleEndian(text string) uint64 {
	var word [8]byte
	copy(word[:], text)
	return binary.LittleEndian.Uint64(word[:])
}
