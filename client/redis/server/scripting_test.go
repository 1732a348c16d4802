package server_test

import (
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/redis/scripting"
)

func TestScript_ConvertsValues(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			EVAL "return {KEYS[1], ARGV[1], 3.9, true, false, {}, nil, 1}" 1 k v => ["k" "v" 3 1 nil []]
			EVAL "return redis.call('set', KEYS[1], 1e15 + 0.5)" 1 k => OK
			EVAL "return {redis.call('get', 'k'), redis.call('get', 'none')}" 0 => ["1000000000000000.5" nil]
			EVAL "return {tostring(1/3), tostring(tonumber('1e+15')), ('x'):upper()}" 0 => ["0.33333333333333" "1e+15" "X"]
			EVAL "return redis.pcall('incr', 'k').err" 0 => "ERR value is not an integer or out of range"
			EVAL "redis.call('set', 'kept', 1); redis.call('incr', 'k'); return 1" 0 => -ERR value is not an integer or out of range script:...
			GET kept => "1"
			EVAL "return redis.error_reply('LIMIT reached')" 0 => -LIMIT reached
			EVAL "return redis.call('flushdb')" 0 => -UNSUPPORTED FLUSHDB is not supported inside scripts
			EVAL "return {KEYS[1], ARGV[1]}" 1 "" v => ["" "v"]
			EVAL "return (" 0 => -ERR Error compiling script...
			EVAL "return 1" 2 k => -ERR Number of keys can't be greater than number of args`)
	})
}

func TestScript_HasRedisLibraries(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			EVAL "return string.format('%.2f%% %s', ARGV[1], 1/3)" 0 12 => "12.00% 0.33333333333333"
			EVAL "return {string.upper('é\\255az'):byte(1, -1)}" 0 => [195 169 255 65 90]
			EVAL "return {('@AZ['):lower(), tostring(-math.huge), tonumber('1_0')}" 0 => ["@az[" "-inf"]
			EVAL "return {pcall(redis.call, 'get')}" 0 => [nil "ERR Wrong number of args calling Redis command from script"]
			EVAL "return {pcall(redis.pcall, 'nosuch')}" 0 => [1 -ERR Unknown Redis command called from script]
			EVAL "return redis.sha1hex('')" 0 => "da39a3ee5e6b4b0d3255bfef95601890afd80709"
			EVAL "return {{double = 1.5}, {map = {a = 1}}, {set = {b = true}}}" 0 => ["1.5" ["a" 1] ["b"]]
			EVAL "redis.log(redis.LOG_WARNING, 'low on', 3)" 0 => nil`)
		require.Contains(f.T, f.Log(), `"text":"low on 3"`)
	})
}

func TestScript_CannotLeaveSandbox(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		for script, want := range map[string]string{
			"x = 1":                              "readonly",
			"redis = nil":                        "readonly",
			"redis.call = nil":                   "readonly",
			"rawset(string, 'len', 1)":           "readonly",
			"getmetatable('').__index.len = nil": "readonly",
			"(''). __index.len = nil":            "attempt to index",
			"setmetatable(1, {})":                "table expected",
			"local function f() ('a'):gsub('a', f) end f()": "stack overflow",
		} {
			require.Regexp(f.T, "^-ERR .*"+want, c.Call("EVAL", script, "0"), script)
		}
		for name := range strings.FieldsSeq("io dofile loadfile require module print") {
			require.Contains(f.T, c.Call("EVAL", "return "+name, "0"), "nonexistent global variable '"+name+"'")
		}
	})
}

func TestScriptCache_EvictsLeastRecentlyUsed(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		limitCache(f, 32<<10)
		c := f.Connect()
		used, unused := c.Do("SCRIPT LOAD 'return 1'"), c.Do("SCRIPT LOAD 'return 2'")
		for i := range 100 {
			c.Do("EVAL 'return 10"+strconv.Itoa(i)+"' 0", "EVALSHA "+used+" 0")
		}
		require.Equal(f.T, "[1 0]", c.Do("SCRIPT EXISTS "+used+" "+unused))

		require.Regexp(f.T, "^1; OK; -NOSCRIPT", c.Do("EVALSHA "+strings.ToUpper(used)+" 0", "SCRIPT FLUSH", "EVALSHA "+used+" 0"))
	})
}

func TestScriptSize_IsLimited(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		limitCache(f, 256<<10)
		c := f.Connect()
		padded := func(size int) string { return "return 1" + strings.Repeat(" ", size-len("return 1")) }
		require.Equal(f.T, "1", c.Call("EVAL", padded(scripting.MaxScriptBytes), "0"))
		require.Contains(f.T, c.Call("EVAL", padded(scripting.MaxScriptBytes+1), "0"), "-LIMIT script is too large")
		require.Contains(f.T, c.Call("EVAL", strings.Repeat("f(function() end);", 3000), "0"), "raise the proxy's --memory")
	})
}

// Redis would have run these scripts, so they must not get ERR, or continue as if a key were missing.
func TestScript_CannotHideFailure(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		for script, code := range map[string]resp.FailureCode{
			"redis.pcall('lcs', 'h', 'f')":                              resp.CodeUnsupported,
			"pcall(redis.setresp, 3)":                                   resp.CodeUnsupported,
			"redis.set_repl(redis.REPL_NONE)":                           resp.CodeUnsupported,
			"return loadstring":                                         resp.CodeUnsupported,
			"redis.pcall('incr', '')":                                   resp.CodeLimit,
			"local t = {}; t[1] = t; return t":                          resp.CodeLimit,
			"for i = 1, 99 do redis.pcall('setrange', i, 1e6, 'x') end": resp.CodeLimit,
		} {
			require.Regexp(f.T, "^-"+string(code), c.Call("EVAL", "redis.call('set', 'a', 1); "+script, "0"), script)
		}
		require.Equal(f.T, "0", c.Do("DBSIZE"))
	})
}

func TestScript_CanBeReadOnly(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			EVAL "#!lua flags=allow-oom\nreturn redis.call('incr', 'k')" 0 => 1
			EVAL_RO "return redis.call('incr', 'k')" 0 => -ERR Write commands are not allowed...
			EVAL "#!lua flags=no-writes\nreturn redis.call('incr', 'k')" 0 => -ERR Write commands are not allowed...
			EVAL_RO "#!lua\nreturn 1" 0 => -ERR Can not execute a script with write flag...
			EVAL "#!lua flags=fast\nreturn 1" 0 => -ERR Unexpected flag in script shebang: fast
			EVAL_RO "return redis.call('get', 'k')" 0 => "1"`)
	})
}

func TestScript_RunsAgainFromSameState(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.BeforeNextCommit(func() { f.Write(executor.PutOp("k", "5", 0)) })
		const script = `redis.log(3, table.remove(ARGV), math.random()); return redis.call('incr', 'k')`
		require.Equal(f.T, "6", f.Connect().Call("EVAL", script, "0", "a", "b"))

		first, second, _ := strings.Cut(strings.TrimSpace(f.Log()), "\n")
		require.Contains(f.T, first, `"b 0.`)
		require.Equal(f.T, first, second)
	})
}

func TestScript_KnowsValkeysNameOfLibrary(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			EVAL "server.call('set', 'k', server.LOG_WARNING); return server.pcall('get', 'k')" 0 => "3"
			EVAL "return server.error_reply('MY error')" 0 => -MY error
			EVAL "local server = 1; return server" 0 => 1`)
	})
}

// limitCache gives f a proxy whose script cache has that many bytes.
func limitCache(f *redistest.Fixture, bytes int64) {
	f.Configure(func(o *redistest.Options) { o.Server.Memory = bytes * 16 })
}
