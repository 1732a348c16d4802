package lua

import (
	"fmt"
	"math"
	"math/bits"
)

// This file implements https://bitop.luajit.org/api.html.

func bitLibrary() Fields {
	return Fields{
		"tobit":   func(c Call) { c.returnBits(c.bits(1)) },
		"bnot":    func(c Call) { c.returnBits(^c.bits(1)) },
		"bswap":   func(c Call) { c.returnBits(bits.ReverseBytes32(c.bits(1))) },
		"band":    folding(func(a, b uint32) uint32 { return a & b }),
		"bor":     folding(func(a, b uint32) uint32 { return a | b }),
		"bxor":    folding(func(a, b uint32) uint32 { return a ^ b }),
		"lshift":  shifting(func(x uint32, n int) uint32 { return x << n }),
		"rshift":  shifting(func(x uint32, n int) uint32 { return x >> n }),
		"arshift": shifting(func(x uint32, n int) uint32 { return uint32(int32(x) >> n) }),
		"rol":     shifting(bits.RotateLeft32),
		"ror":     shifting(func(x uint32, n int) uint32 { return bits.RotateLeft32(x, -n) }),
		"tohex":   bitToHex,
	}
}

// bits returns an argument modulo 2^32. The addition rounds it, and moves it to the low bits of the mantissa.
func (c Call) bits(i int) uint32 { return uint32(math.Float64bits(c.Number(i) + (1<<52 + 1<<51))) }

func (c Call) returnBits(x uint32) { c.Return(float64(int32(x))) }

func folding(combine func(a, b uint32) uint32) func(Call) {
	return func(c Call) {
		result := c.bits(1)
		for i := 2; i <= c.count; i++ {
			result = combine(result, c.bits(i))
		}
		c.returnBits(result)
	}
}

func shifting(shift func(x uint32, n int) uint32) func(Call) {
	return func(c Call) { c.returnBits(shift(c.bits(1), int(c.bits(2)%32))) }
}

func bitToHex(c Call) {
	format, digits := "%08x", int64(8)
	if c.count > 1 {
		digits = int64(int32(c.bits(2)))
	}
	if digits < 0 {
		format, digits = "%08X", -digits
	}
	c.Return(fmt.Sprintf(format, c.bits(1))[8-min(digits, 8):])
}
