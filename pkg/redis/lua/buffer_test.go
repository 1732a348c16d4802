package lua

import (
	"runtime"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/tinylib/msgp/msgp"
)

func TestBuffer_JoinsChunks(t *testing.T) {
	const check = `local s, t = ARGV[1], {}
for i = 1, 5 do t[i] = i .. s end
local joined = t[1] .. '\n' .. t[2] .. '\n' .. t[3] .. '\n' .. t[4] .. '\n' .. t[5]
assert(table.concat(t, '\n') == joined, 'concat')
assert(joined:gsub('\n', '%0') == joined, 'gsub')
assert(joined:upper():lower():reverse():reverse() == joined, 'upper')
assert(table.concat(cmsgpack.unpack(cmsgpack.pack(t)), '\n') == joined, 'cmsgpack')

local decoded = cjson.decode(cjson.encode({joined, 'a', joined}))
assert(decoded[1] == joined and decoded[2] == 'a' and decoded[3] == joined, 'cjson')

local length = 2 * (#s + 1)
assert(#struct.pack('!4ssi4', s, s, 1) == length + -length % 4 + 4, 'struct')`

	for _, limit := range []int{minBufferGrowth, maxMovedBytes, 1 << 16} {
		for length := limit - 2; length <= limit+1; length++ {
			_, err := run(check, strings.Repeat("abc", length)[:length])
			require.NoError(t, err, length)
		}
	}
}

// A script is charged twice for each byte: once for the buffer, and once for the string. The buffer may have
// half as much again in reserve.
func TestBuffer_AllocatesAboutWhatIsCharged(t *testing.T) {
	const length = 1_500_000

	for _, call := range []string{"table.concat(t, ',')", "cmsgpack.pack(t)"} {
		for _, pieces := range []int{3, 30, 3000} {
			script := "local t = {}; for i = 1, ARGV[2] do t[i] = ARGV[1] end; return #" + call
			piece := strings.Repeat("a", length/pieces)

			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			got, err := run(script, piece, strconv.Itoa(pieces))
			runtime.ReadMemStats(&after)

			require.NoError(t, err)
			require.InEpsilon(t, length, got, 0.01)
			require.Less(t, int(after.TotalAlloc-before.TotalAlloc), length*3, "%s of %d", call, pieces)
		}
	}
}

// This growth decides which scripts fit into their memory.
func TestBuffer_CountsAsSliceThatGrowsByHalf(t *testing.T) {
	m := testEnvironment.NewMachine(Options{Memory: testMemory, Spend: func(int64) error { return nil }})
	b := &buffer{machine: m}

	length, capacity := 0, 0
	for i := range 100 {
		b.write(strings.Repeat("a", i*i))
		if length+i*i > capacity {
			capacity = length + max(i*i, length/2, minBufferGrowth)
		}
		length += i * i

		if i%30 == 0 {
			b.reset()
			length = 0
		}
		require.Equal(t, capacity, m.pinned)
		require.Equal(t, capacity, b.fullLength+cap(b.last))
	}
}

func TestPack_WritesStringsLikeMsgp(t *testing.T) {
	for _, length := range []int{0, 31, 32, 255, 256, 65535, 65536} {
		text := strings.Repeat("a", length)
		got, err := run("return cmsgpack.pack(ARGV[1])", text)
		require.NoError(t, err)
		require.Equal(t, string(msgp.AppendString(nil, text)), got)
	}
}
