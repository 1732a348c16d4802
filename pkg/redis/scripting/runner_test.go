package scripting

import (
	"reflect"
	"strconv"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/redis/lua"
)

func TestFormatArgument_MatchesRedis(t *testing.T) {
	for _, want := range []string{
		"0", "-3", "0.1", "0.00001", "1e-7", "0.3333333333333333", "1700000000.123456", "3.000000065805273e+8",
		"271428571428571456", "142857142857142860000", "1e+21", "inf",
	} {
		n, err := strconv.ParseFloat(want, 64)
		require.NoError(t, err)
		require.Equal(t, want, formatArgument(n))
	}
}

func TestToScalarReply_CopiesTrimmedText(t *testing.T) {
	text := "short\x00 and a long remainder"
	for _, name := range []string{"ok", "err"} {
		script, err := lua.Compile(scriptName, "return {"+name+" = ARGV[1]}")
		require.NoError(t, err)
		m := newEnvironment().NewMachine(lua.Options{Memory: 1 << 20, Spend: func(int64) error { return nil }})
		m.SetStrings("ARGV", []string{text})
		value, err := m.Run(script)
		require.NoError(t, err)

		reply := reflect.ValueOf(toScalarReply(value)).String()
		require.Equal(t, "short", reply)
		require.NotSame(t, unsafe.StringData(text), unsafe.StringData(reply))
	}
}

func TestScriptCache_StaysWithinLimit(t *testing.T) {
	const limit = 32 << 10
	r := NewRunner(nil, Memory{Scripts: limit})
	for i := range 100 {
		require.IsType(t, "", r.Manage([]string{"SCRIPT", "LOAD", "return 10" + strconv.Itoa(i)}))
	}
	require.LessOrEqual(t, r.cache.memory, int64(limit))

	r.Manage([]string{"SCRIPT", "FLUSH"})
	require.Zero(t, r.cache.memory)
}
