package lua

import (
	"errors"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const testMemory = 4 << 20

var testEnvironment = NewEnvironment(Fields{"ARGV": false})

var errOutOfSteps = errors.New("out of steps")

func runFor(budget int64, text string, args ...string) (Value, error) {
	script, err := Compile("test", text)
	if err != nil {
		return nil, err
	}

	spend := func(steps int64) error {
		budget -= steps
		if budget < 0 {
			return errOutOfSteps
		}
		return nil
	}
	m := testEnvironment.NewMachine(Options{Memory: testMemory, Spend: spend})
	m.SetStrings("ARGV", args)
	return m.Run(script)
}

func run(text string, args ...string) (Value, error) { return runFor(1e10, text, args...) }

// results has scripts and what they return. Package deploy/test/redis compares many more with the reference implementation.
var results = map[string]string{
	`local a, b = 1, 2; a, b = b, a; return a, b`:                                             "2 1",
	`local ok = true; local function no() return false end; ok = no() and ok; return ok`:      "false",
	`local n = 0; for i = 1, '3' do n = n + i end; return n, '010' + 0`:                       "6 10",
	`local n = 1; local function f() n = 5; return 1 end; return n + f()`:                     "6",
	`local f = {}; for i = 1, 2 do f[i] = function() return i end end; return f[1](), f[2]()`: "1 2",
	`local function f(n) if n == 0 then return 0 end return f(n - 1) end; return f(1e5)`:      "0",
	`local function f(...) return arg.n end; return f(1, nil)`:                                "2",
	`local seen = {}; seen[1e7] = true; return #seen, #{1, nil, 3}, unpack({nil, 2})`:         "0 3 nil 2",
	`local t = {1, 2, a = 3}; for k in pairs(t) do t[k] = nil end; return next(t)`:            "nil",
	`local t = {3, 1, 2, 5, 4}; table.sort(t); return table.remove(t, 1), table.concat(t)`:    "1 2345",
	`return setmetatable({}, {__index = function(_, k) return k .. 1 end}).a`:                 "a1",
	`return pcall(function() error('no') end)`:                                                "false test:1: no",
	`return xpcall(error, function() return 'handled' end)`:                                   "false handled",
	`return -5 % 3, 1 / 3, 1e15, 10 ^ 23 == 1e23, math.log10(1000)`:                           "1 0.33333333333333 1e+15 true 3",
	`math.randomseed(1); return math.random(1e6), math.random(1e6)`:                           "41631 454493",
	`return tonumber('0x10'), tonumber('z', 36), tonumber('1_0')`:                             "16 35 nil",
	`return ('key:12'):find('(%a+):()%d-$')`:                                                  "1 6 key 5",
	`return ('a (b (c)) d'):gsub('%b()', '<%0>')`:                                             "a <(b (c))> d 1",
	`return ('%05d %-3s| %.2f %#x %g'):format(-3, 'é', '2', 255, 1e6)`:                        "-0003 é | 2.00 0xff 1e+06",
	`return bit.tohex(bit.bxor(-1, 255)), bit.lshift(1, 31)`:                                  "ffffff00 -2147483648",
	`return cjson.encode(cjson.decode('[007, "/\\u00e9", null, {"a": []}]'))`:                 `[7,"\/é",null,{"a":{}}]`,
	`return cmsgpack.pack({200, 'a'}):byte(1, -1)`:                                            "146 204 200 161 97",
	`return cmsgpack.unpack(cmsgpack.pack({a = -1.5})).a, cmsgpack.unpack_one('\1\2')`:        "-1.5 1 1",
	`return struct.unpack('>hBc0', struct.pack('>hBc0', -2, 2, 'ab'))`:                        "-2 ab 6",
}

func TestRun_ComputesResults(t *testing.T) {
	const show = `local function show(...) local texts = {}; ` +
		`for i = 1, select('#', ...) do texts[i] = tostring((select(i, ...))) end; return table.concat(texts, ' ') end; `

	for script, want := range results {
		got, err := run(show + "return show((function() " + script + " end)())")
		require.NoError(t, err, script)
		require.Equal(t, want, got, script)
	}
}

func TestRun_LimitsMemory(t *testing.T) {
	for _, script := range []string{
		`local s = 'a'; while true do s = s .. s end`,
		`local t; while true do t = {t} end`,
		`local f; while true do local g = f; f = function() return g end end`,
		`for i = 1, 1e9 do ARGV[-i] = i end`,
		`local function f(n) return ('a'):rep(1e5) .. (n > 0 and #f(n - 1) or '') end; f(100)`,
		`local function f(...) return f(('a'):rep(1e4), ...) end; f()`,
		`local function f() return 1 + f() end; f()`,
		`local t = {}; for i = 1, 100 do t[i] = ('a'):rep(1e5):gmatch('a') end`,
		`local function f()
			local t, n = {1, ('x'):rep(1e6), 1, 1}, 0
			table.sort(t, function() n = n + 1; if n == 4 then t[3] = 1; return f() end end)
		end; f()`,
		`local s = ('a'):rep(1e4); s:gsub('', s)`,
		`local t = {}; for i = 1, 40 do t = {t, t} end; cjson.encode(t)`,
		`cjson.decode('[' .. ('[],'):rep(1e5) .. '1]')`,
		`cmsgpack.unpack('\221\255\255\255\255' .. ('\144'):rep(1e6))`,
	} {
		_, err := run("pcall(function() " + script + " end)")
		require.ErrorIs(t, err, ErrMemory, script)
	}
}

func TestRun_CountsOnlyLiveMemory(t *testing.T) {
	for _, script := range []string{
		`local s = ''; for i = 1, 5000 do s = s .. 'piece' end`,
		`local s, t = ('a'):rep(1e6), {}; for i = 1, 1e4 do t[i] = s; local garbage = {s:sub(1, 1000)} end`,
		`local t = {}; for i = 1, 1e5 do t[-i] = true; t[-i] = nil end`,
		`local s, t = ('a'):rep(33e3), {}; for i = 1, 58 do t[i] = s end; table.concat(t); cmsgpack.pack(t)`,
		`cjson.decode('[' .. ('"' .. (('a'):rep(999) .. '\\n'):rep(100) .. '",'):rep(18) .. '1]')`,
	} {
		_, err := run(script)
		require.NoError(t, err, script)
	}
}

func TestRun_LimitsWork(t *testing.T) {
	for _, script := range []string{
		`while true do end`,
		`repeat until false`,
		`for i = 1, 0, 0 do end`,
		`for _ in type, 1 do end`,
		`local function f() return f() end; f()`,
		`while true do pcall(function() while true do end end) end`,
		`('a'):rep(100):find(('a*'):rep(50) .. 'b')`,
		`('('):rep(1e6):find('%b()')`,
		`table.insert({}, -2e9, 1)`,
		`local u = 'a' .. ('b'):rep(31); while true do u:rep(6e4):find(u:rep(2e4) .. 'c', 1, true) end`,
	} {
		_, err := runFor(1e7, script)
		require.ErrorIs(t, err, errOutOfSteps, script)
	}
}

// The iterations alone are far within the budget, so each operation must spend for the size of its operands.
func TestRun_CountsSizeOfOperands(t *testing.T) {
	const loop = `local a, b, list, holes = ('1'):rep(2e5), ('1'):rep(2e5), {}, {}
for i = 1, 1e4 do list[i], holes[i] = i, i end
for i = 1, 1e4 do holes[i] = nil end
for i = 1, 3000 do local _ = `

	_, err := runFor(5e6, loop+"#a, a == a, a < '2', a:sub(1, 2) end")
	require.NoError(t, err)

	for _, operation := range []string{
		"a == b", "a < b", "a .. b", "a + 0", "string[a]", "({[a] = 1})[b]", "rawequal(a, b)", "a:upper()",
		"a:find('x')", "a:find('%d*')", "next(holes)", "table.maxn(holes)", "table.insert(list, 1, 1)", "table.sort(list)",
		"cjson.encode(holes)", "cjson.decode(a)", "cmsgpack.pack(holes)", "gcinfo()", "math.fmod(1e300, 3)", "'5e-324' + 0",
	} {
		_, err := runFor(1e7, loop+operation+" end")
		require.ErrorIs(t, err, errOutOfSteps, operation)
	}
}

func TestNesting_IsLimited(t *testing.T) {
	for name, script := range map[string]func(depth int) string{
		"parentheses": func(n int) string { return "return " + strings.Repeat("(", n) + "1" + strings.Repeat(")", n) },
		"blocks":      func(n int) string { return strings.Repeat("do ", n) + strings.Repeat("end ", n) },
		"sum":         func(n int) string { return "return 1" + strings.Repeat("+1", n-2) },
		"pattern":     func(n int) string { return "string.find('', '" + strings.Repeat("a?", n) + "')" },
		"MessagePack": func(n int) string { return "cmsgpack.unpack('" + strings.Repeat(`\145`, n) + "a')" },
	} {
		_, err := run(script(maxNesting))
		require.NoError(t, err, name)
		_, err = run(script(maxNesting + 1))
		require.ErrorIs(t, err, ErrTooDeep, name)
	}
}

func TestRun_CannotAffectOtherScripts(t *testing.T) {
	for _, script := range []string{
		`x = 1`, `_G.type = nil`, `rawset(_G, 'x', 1)`, `table.insert(math, 1)`, `setmetatable(string, {})`,
		`getmetatable('').__index = nil`, `getmetatable(_G).__index = nil`,
	} {
		_, err := run(script)
		require.ErrorContains(t, err, "readonly", script)
	}

	const script = `local text = cjson.encode(math.random()); cjson.encode_number_precision(1); return text`
	first, err := run(script)
	require.NoError(t, err)
	second, _ := run(script)
	require.Equal(t, first, second)
}

// If some bits of the seed did not count, runs would repeat each other's numbers sooner.
func TestRandom_DependsOnWholeSeed(t *testing.T) {
	script, err := Compile("test", "return math.random()")
	require.NoError(t, err)

	seen := map[Value]bool{}
	for bit := range 128 {
		o := Options{Memory: testMemory, Spend: func(int64) error { return nil }}
		o.Seed[bit/64] = 1 << (bit % 64)
		n, err := testEnvironment.NewMachine(o).Run(script)
		require.NoError(t, err)
		seen[n] = true
	}
	require.Len(t, seen, 128)
}

// requireBounded fails if a script panics, or takes far more than its memory from the operating system. The fuzzer itself
// detects a hang.
func requireBounded(t *testing.T, script string, args ...string) {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	_, _ = runFor(1e7, script, args...)
	runtime.ReadMemStats(&after)
	require.Less(t, after.Sys, before.Sys+32*testMemory)
}

func FuzzScript(f *testing.F) {
	for script := range results {
		f.Add(script)
	}
	f.Fuzz(func(t *testing.T, script string) { requireBounded(t, script) })
}

func FuzzDecoders(f *testing.F) {
	f.Add(`{"a": [1e3, "\ud83d\ude00\n", null]}`, "(%b[]).-%f[%w]%1[^a-c]")
	f.Add("\x82\xa1a\x92\xcb12345678\xc0\x01\xd1ab", ">!4 Bc0 i3 s d")
	f.Add("12", "%-5.2s %#08x %q")
	f.Fuzz(func(t *testing.T, data, format string) {
		requireBounded(t, `
			local data, format = unpack(ARGV)
			pcall(function() cjson.encode(cjson.decode(data)) end)
			pcall(function() cmsgpack.pack(cmsgpack.unpack(data)) end)
			pcall(function() struct.pack(format, struct.unpack(format, data)) end)
			pcall(string.format, format, data, data, data)
			pcall(string.gsub, data, format, data)`, data, format)
	})
}
