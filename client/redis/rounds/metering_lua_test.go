package rounds_test

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/rounds"
	"understudy.example/pkg/redis/commands"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/testkit/testsize"
)

// See metering_test.go.
func TestMetering_CoversLuaLibrary(t *testing.T) { meterLuaLibrary(newMeter(t, work.checkCounters)) }

func BenchmarkMetering_LuaLibrary(b *testing.B) {
	for b.Loop() {
		meterLuaLibrary(newMeter(b, work.checkTime))
	}
}

func TestMetering_CoversWideScripts(t *testing.T) {
	testsize.FullOnly(t)
	meterWideScripts(t, work.checkCounters)
}

func BenchmarkMetering_WideScripts(b *testing.B) {
	for b.Loop() {
		meterWideScripts(b, work.checkTime)
	}
}

// meterWideScripts runs scripts with so many keys that they take the write lock.
func meterWideScripts(tb testing.TB, check func(work) error) {
	for _, commands := range []string{
		`redis.call('set', 'key:' .. i, 1)`,
		`redis.call('hset', 'key:' .. i, 'field', 1)`,
		`redis.call('set', 'key:' .. i, 1); redis.call('del', 'key:' .. i)`,
		`redis.call('del', 'key:' .. i)`,
	} {
		script := fmt.Sprintf("for i = 1, %d do %s end", 3*rounds.MaxUndeclaredKeys, commands)
		newMeter(tb, check).verify(script, func() work {
			m := newMeter(tb, check) // After a wide program has failed, an engine pauses before it takes the lock again.
			_, m.weighs = tb.(*testing.T)

			w := m.measureScript(script)
			require.NoError(tb, w.err, script)
			return w
		})
	}
}

// luaVariables define the variables of testdata/metered_functions.txt.
var luaVariables = map[string]string{
	"text":   `('a'):rep(5e4)`,
	"digits": `('0'):rep(2e4) .. 1`,
	"binary": `('\255\1"\0'):rep(500)`,
	"list":   `{}; for i = 1, 1000 do list[i] = 1 / i end`,
	"fields": `{}; for i = 1, 300 do fields['f' .. i] = i end`,
	"holes":  `{}; for i = 1, 2000 do holes[i] = i end; for i = 1, 1999 do holes[i] = nil end`,
	"nested": `{}; for i = 1, 500 do nested = {nested} end`,
}

// awkwardValues replace each argument of a case in turn.
var awkwardValues = []string{
	"text", "digits", "binary", "list", "fields", "holes", "nested",
	`''`, `('\255'):rep(5e4)`, `(' '):rep(5e4)`, `('9'):rep(5e4)`, `'1e-320'`, `{err = ('a'):rep(5e4)}`,
	"nil", "-1", "2^31 - 1", "-2^31", "1e308", "5e-324", "0/0",
}

const listFunctions = `local names = {}
for name, value in pairs(_G) do
	if type(value) == 'function' then names[#names + 1] = name end
	if type(value) == 'table' and value ~= _G then
		for field, f in pairs(value) do
			if type(f) == 'function' then names[#names + 1] = name .. '.' .. field end
		end
	end
end
return names`

func meterLuaLibrary(m *meter) {
	cases := readCases(m.tb, "metered_functions.txt")
	for _, name := range m.measureScript(listFunctions).reply.([]resp.Reply) {
		wanted := strings.Replace(name.(string), "server.", "redis.", 1)
		if !slices.ContainsFunc(cases, func(words []string) bool { return strings.TrimPrefix(words[0], "!") == wanted }) {
			m.tb.Errorf("%s has no case in testdata/metered_functions.txt", name)
		}
	}

	dataset{members: 100, prefix: "m"}.fill(m)
	m.table.Add("Tests", &commands.Entry{Name: "heap", Arity: 1, Run: liveHeapBytes})

	for _, words := range cases {
		function, mustFail := strings.CutPrefix(words[0], "!")
		args := words[1:]

		m.engine.Rounds().SetMaxSteps(rounds.DefaultMaxSteps)
		w := m.measureScript(luaCase(function, args, "return (%s)"))
		require.Equal(m.tb, mustFail, w.reply == nil, "%v: %v %v", words, w.reply, w.err)

		if testsize.Full(m.tb) && !mustFail {
			m.verifyResults(function, args)
		}

		m.verifyFunction(function, args)
		for i := range testsize.Choose(m.tb, 0, len(args)) {
			for _, awkward := range awkwardValues {
				m.verifyFunction(function, slices.Concat(args[:i], []string{awkward}, args[i+1:]))
			}
		}
	}
}

// verifyFunction calls a function until the script's steps are spent, so that building its arguments counts for little.
func (m *meter) verifyFunction(function string, args []string) {
	m.engine.Rounds().SetMaxSteps(testsize.Choose[int64](m.tb, 5e5, 1e6))
	script := luaCase(function, args, "while true do %s end")
	m.verify(fmt.Sprint(function, args), func() work { return m.measureScript(script) })
}

// verifyResults keeps the results of several calls, but not their arguments. The interpreter must count their memory.
func (m *meter) verifyResults(function string, args []string) {
	script := `local kept, heap, counted = {}, redis.call('heap'), collectgarbage('count')
for call = 1, 20 do ` + luaCase(function, args, "kept[call] = {%s}") + ` end
return {redis.call('heap') - heap, (collectgarbage('count') - counted) * 1024}`

	m.verify(fmt.Sprint("results of ", function, args), func() work {
		growth := m.measureScript(script).reply.([]resp.Reply)
		return work{retainedBytes: growth[0].(int64), bytes: growth[1].(int64)}
	})
}

func liveHeapBytes(*executor.Call) resp.Reply {
	var stats runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

// luaCase returns a script that evaluates the arguments once, and ends with a statement that contains the protected call.
func luaCase(function string, args []string, statement string) string {
	var script strings.Builder
	for name, definition := range luaVariables {
		if slices.ContainsFunc(args, func(arg string) bool { return strings.Contains(arg, name) }) {
			fmt.Fprintf(&script, "local %s = %s\n", name, definition)
		}
	}

	call := "pcall(" + function
	for i, arg := range args {
		fmt.Fprintf(&script, "local a%d = %s\n", i, arg)
		call += fmt.Sprint(", a", i)
	}
	return script.String() + fmt.Sprintf(statement, call+")")
}

func (m *meter) measureScript(script string) work {
	args := []string{"EVAL", script, "0"}
	cmd, _, rejection := m.scripts.Bind("eval", args)
	require.Nil(m.tb, rejection, script)

	return m.measure([]string{"list"}, 0, func(c *executor.Call) resp.Reply {
		c.Args = args
		return cmd.Run(c)
	})
}
