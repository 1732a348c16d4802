package scripting

import (
	"strings"

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/lua"
	"understudy.example/pkg/redis/resp"
)

// This file defines what Redis adds to Lua. See https://redis.io/docs/latest/develop/programmability/lua-api/.

// replicateAll is redis.REPL_ALL.
const replicateAll = 3.0

func newEnvironment() *lua.Environment {
	return lua.NewEnvironment(lua.Fields{
		"KEYS":   false, // set for each run
		"ARGV":   false,
		"pcall":  lua.ProtectedCall(unwrapError),
		"redis":  redisLibrary(),
		"server": redisLibrary(), // its name in Valkey
	})
}

func redisLibrary() lua.Fields {
	return lua.Fields{
		"call":         luaCall,
		"pcall":        func(c lua.Call) { c.Return(toLua(c, interpreterOf(c).call(c))) },
		"error_reply":  replyConstructor(newErrorReply),
		"status_reply": replyConstructor(func(text string) resp.Reply { return resp.Status(text) }),
		"sha1hex":      luaSHA1,

		"log":         luaLog,
		"LOG_DEBUG":   0.0,
		"LOG_VERBOSE": 1.0,
		"LOG_NOTICE":  2.0,
		"LOG_WARNING": 3.0,

		// Older scripts ask for their effects to be replicated instead of their text, which is always the case.
		"replicate_commands": func(c lua.Call) { c.Return(true) },
		"set_repl":           luaSetReplication,
		"REPL_NONE":          0.0,
		"REPL_AOF":           1.0,
		"REPL_REPLICA":       2.0,
		"REPL_SLAVE":         2.0,
		"REPL_ALL":           replicateAll,

		// These do nothing outside Redis's debugger.
		"breakpoint": func(c lua.Call) { c.Return(false) },
		"debug":      func(lua.Call) {},

		"acl_check_cmd":     lua.Unsupported("redis.acl_check_cmd"),
		"setresp":           lua.Unsupported("redis.setresp"),
		"REDIS_VERSION":     resp.RedisVersion,
		"REDIS_VERSION_NUM": float64(resp.RedisVersionNumber),
	}
}

func interpreterOf(c lua.Call) *interpreter { return c.Host().(*interpreter) }

// unwrapError makes pcall return a command's error as a string, instead of a table.
func unwrapError(raised lua.Value) lua.Value {
	if text, ok := field[string](raised, "err"); ok {
		return text
	}
	return raised
}

func luaCall(c lua.Call) {
	r := interpreterOf(c).call(c)
	if _, failed := r.(resp.ErrorReply); failed {
		c.Raise(toLua(c, r))
	}
	c.Return(toLua(c, r))
}

func replyConstructor(construct func(text string) resp.Reply) func(lua.Call) {
	return func(c lua.Call) {
		if text, ok := c.Arg(1).(string); ok && c.Len() == 1 {
			c.Spend(len(text) / 2)
			c.Return(toLua(c, construct(text)))
		} else {
			c.Return(toLua(c, resp.Errorf("wrong number or type of arguments")))
		}
	}
}

func newErrorReply(text string) resp.Reply {
	code, message, hasCode := strings.Cut(strings.TrimPrefix(resp.BeforeZero(text), "-"), " ")
	if !hasCode {
		code, message = "ERR", code
	}
	return resp.ErrorReply(code + " " + strings.Trim(message, "\r\n"))
}

// optionalText returns an argument if it is a string or a number.
func optionalText(c lua.Call, i int) string {
	switch c.Arg(i).(type) {
	case string, float64:
		return c.Text(i)
	}
	return ""
}

func luaSHA1(c lua.Call) {
	if c.Len() != 1 {
		c.Raise(toLua(c, resp.Errorf("wrong number of arguments")))
	}

	text := optionalText(c, 1)
	c.Spend(dispatchSteps + len(text))
	c.Return(c.NewString(sha1Hex(text)))
}

func luaLog(c lua.Call) {
	if c.Len() < 2 {
		c.Raise(toLua(c, resp.Errorf("redis.log() requires two arguments or more.")))
	}
	levels := []zerolog.Level{zerolog.DebugLevel, zerolog.DebugLevel, zerolog.InfoLevel, zerolog.WarnLevel}
	level := lua.ToInteger(c.Number(1))
	if level < 0 || level >= int64(len(levels)) {
		c.Raise(toLua(c, resp.Errorf("Invalid log level.")))
	}

	text := optionalText(c, 2)
	for i := 3; i <= c.Len() && len(text) <= maxScriptErrorBytes; i++ {
		text += " " + problem.Truncate(optionalText(c, i), maxScriptErrorBytes)
	}

	c.Spend(logSteps + c.Len()*valueSteps)
	interpreterOf(c).outer.Log(levels[level], problem.Truncate(text, maxScriptErrorBytes))
}

func luaSetReplication(c lua.Call) {
	if c.Number(1) != replicateAll {
		c.Abort(lua.UnsupportedError("redis.set_repl with another mode than REPL_ALL"))
	}
}
