package hyperloglog

import (
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// deploy/test/redis compares counts and values with those of Redis.

const sparseHeader, denseHeader = sparsePrefix + staleSuffix, densePrefix + staleSuffix

var examples = []struct {
	name, value string
	err         error
}{
	{"short header", sparseHeader[:headerSize-1], ErrInvalid},
	{"unknown encoding", "HYLL\x02" + staleSuffix + "\x7f\xff", ErrInvalid},
	{"no runs", sparseHeader, ErrCorrupt},
	{"truncated run", sparseHeader + "\x7f", ErrCorrupt},
	{"missing register", sparseHeader + "\x7f\xfe", ErrCorrupt},
	{"all registers", sparseHeader + "\x7f\xfe\x80", nil},
	{"extra register", sparseHeader + "\x7f\xfe\x81", ErrCorrupt},
	{"longest runs", sparseHeader + "\x3f\xff\xfc\x40\x40\x80\x7f\x78", nil},
	{"short dense", denseHeader + strings.Repeat("a", 12287), ErrInvalid},
	{"impossible ranks", denseHeader + strings.Repeat("\xff", 12288), nil},
	{"long dense", denseHeader + strings.Repeat("a", 12289), ErrInvalid},
}

func sketchOf(elements int) *Sketch {
	s := new(Sketch)
	for i := range elements {
		s.Add(strconv.Itoa(i))
	}
	return s
}

func TestMerge_ValidatesValue(t *testing.T) {
	for _, e := range examples {
		var s Sketch
		require.ErrorIs(t, s.Merge(e.value), e.err, e.name)
		if e.err == nil {
			require.Equal(t, e.value, s.Encode(), e.name)
		}
	}
}

func TestEncode_BecomesDenseBeyondLimits(t *testing.T) {
	for excess := -1; excess <= 1; excess++ {
		var high, long Sketch
		high.registers[0] = uint8(maxSparseRank + excess)
		require.Equal(t, excess > 0, IsDense(high.Encode()))

		// Each of these registers takes a byte, and the final gap takes two.
		for i := range maxSparseSize - headerSize - 2 + excess {
			long.registers[i] = uint8(1 + i%2)
		}
		require.Equal(t, excess > 0, IsDense(long.Encode()))
	}
}

func TestCount_IsWithinThreeStandardErrors(t *testing.T) {
	for _, n := range []int{0, 1, 1000, 100000} {
		require.InDelta(t, n, sketchOf(n).Count(), 3*0.0081*float64(n))
	}
}

func FuzzMerge(f *testing.F) {
	for _, e := range examples {
		f.Add(e.value)
	}
	f.Add(sketchOf(20).Encode())
	f.Add(sketchOf(5000).Encode())

	f.Fuzz(func(t *testing.T, value string) {
		CachedCount(value)
		var s, decoded Sketch
		if s.Merge(value) != nil {
			return
		}
		require.GreaterOrEqual(t, s.Count(), int64(0))

		s.Add(value)
		require.NoError(t, decoded.Merge(s.Encode()))
		require.Equal(t, s.registers[:], decoded.registers[:])
	})
}

// The three passes over the registers are what package commands charges to the budget of work.
func BenchmarkSketch_MergeCountEncode(b *testing.B) {
	for _, n := range []int{10, 1500, 100000} {
		b.Run(strconv.Itoa(n), func(b *testing.B) {
			value := sketchOf(n).Encode()
			for b.Loop() {
				var s Sketch
				require.NoError(b, s.Merge(value))
				s.Count()
				s.Encode()
			}
		})
	}
}
