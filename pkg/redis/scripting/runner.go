// Package scripting implements EVAL, SCRIPT and the Lua library redis, on the interpreter of package lua.
//
// To package executor, a script is one command that invokes others. It commits atomically, and a key that is not in
// its KEYS is read when the script first uses it. After a conflict the script runs again from the start, with the same
// arguments and random numbers.
//
// Start with [Runner.Bind], and then interpreter.go, which implements redis.call.
//
// The package may import commands and the packages below it.
package scripting

import (
	"math/rand/v2"
	"slices"
	"strings"

	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/commands"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/lua"
	"understudy.example/pkg/redis/resp"
)

// Runner compiles, caches and runs the scripts of one process. It is safe for concurrent use.
type Runner struct {
	commands    *commands.Table
	memory      Memory
	cache       *scriptCache
	environment *lua.Environment
}

// Memory limits a [Runner], in bytes.
type Memory struct {
	Scripts int64 // of all compiled scripts
	Values  int64 // of each running script
}

// ProxyMemory returns the limits in a proxy with that much memory. The engine runs one script at a time, apart from one
// with large values.
func ProxyMemory(bytes int64) Memory { return Memory{Scripts: bytes / 16, Values: bytes / 8} }

// NewRunner returns a runner whose scripts call the commands in table.
func NewRunner(table *commands.Table, memory Memory) *Runner {
	return &Runner{commands: table, memory: memory, cache: newScriptCache(memory.Scripts), environment: newEnvironment()}
}

// Handle identifies a compiled script, and is comparable. Unlike a hash, it distinguishes the copy that is compiled
// after an eviction, which needs its own memory.
type Handle struct{ script *script }

// Size returns the bytes of the script's text.
func (h Handle) Size() int { return len(h.script.text) }

// Memory estimates the bytes that h retains.
func (h Handle) Memory() int64 { return h.script.memory() }

// Load compiles and caches a script, and reports whether it could.
func (r *Runner) Load(text string) (_ Handle, ok bool) {
	loaded, rejection := r.compileScript(text)
	return Handle{loaded}, rejection == nil
}

// Bind returns the command that runs the script of a call of EVAL, EVALSHA or their _RO variants, and the script that it
// retains. name is in lower case, and args must include the number of keys.
//
// The script is resolved now, so that a later SCRIPT FLUSH in the same pipeline does not affect it. A hash may also
// name one of pinned, which the cache may have evicted.
func (r *Runner) Bind(name string, args []string, pinned ...Handle) (_ *executor.Command, _ Handle, rejection resp.Reply) {
	cmd := &executor.Command{Name: name, Keys: scriptKeys, IsScript: true, ReadOnly: strings.HasSuffix(name, "_ro")}
	found, rejection := r.prepareScript(cmd, args, pinned)
	if rejection != nil {
		return nil, Handle{}, rejection
	}

	seed := [2]uint64{rand.Uint64(), rand.Uint64()}
	cmd.ScriptText = found.text
	cmd.ScriptHash = found.hash
	cmd.ReadOnly = cmd.ReadOnly || found.noWrites
	cmd.Run = func(c *executor.Call) resp.Reply { return r.run(c, found, seed) }
	return cmd, Handle{found}, nil
}

// prepareScript validates EVAL or EVALSHA, and returns its script or an error reply.
func (r *Runner) prepareScript(cmd *executor.Command, args []string, pinned []Handle) (*script, resp.Reply) {
	count, ok := resp.ParseInteger(args[2])
	switch {
	case !ok:
		return nil, resp.ReplyNotInteger
	case count < 0:
		return nil, resp.Errorf("Number of keys can't be negative")
	case count > int64(len(args)-3):
		return nil, resp.Errorf("Number of keys can't be greater than number of args")
	}

	find := r.compileScript
	if strings.HasPrefix(cmd.Name, "evalsha") {
		find = func(hash string) (*script, resp.Reply) { return r.findScript(hash, pinned) }
	}
	found, rejection := find(args[1])
	if rejection == nil && cmd.ReadOnly && found.hasShebang && !found.noWrites {
		return nil, resp.Errorf("Can not execute a script with write flag using *_ro command.")
	}
	return found, rejection
}

// compileScript returns the script with the given text, and caches it.
func (r *Runner) compileScript(text string) (*script, resp.Reply) {
	if len(text) > MaxScriptBytes {
		return nil, resp.Failuref(resp.CodeLimit, "script is too large: %d bytes, limit %d", len(text), MaxScriptBytes)
	}
	hash := sha1Hex(text)
	if cached := r.cache.get(hash); cached != nil {
		return cached, nil
	}

	r.cache.compiling.Lock()
	defer r.cache.compiling.Unlock()

	compiled := &script{hash: hash, text: strings.Clone(text)} // The original may be a part of a request.
	if rejection := compiled.compile(compiled.text); rejection != nil {
		return nil, rejection
	}
	if compiled.memory() > r.cache.limit {
		return nil, resp.MemoryLimitf("script needs %d bytes of memory, limit %d: raise the proxy's --memory",
			compiled.memory(), r.cache.limit)
	}

	r.cache.add(compiled)
	return compiled, nil
}

func (r *Runner) findScript(hash string, pinned []Handle) (*script, resp.Reply) {
	if i := slices.IndexFunc(pinned, func(h Handle) bool { return h.script.hash == hash }); i >= 0 {
		return pinned[i].script, nil
	}

	found := r.cache.get(hash)
	if found == nil {
		return nil, resp.ErrorReply("NOSCRIPT No matching script. Please use EVAL.")
	}
	return found, nil
}

// scriptKeys returns the KEYS of a valid EVAL or EVALSHA. Its ARGV follows them.
func scriptKeys(args []string) []string {
	count, _ := resp.ParseInteger(args[2])
	return args[3 : 3+count]
}

// Manage implements SCRIPT:
//
//	SCRIPT LOAD script
//	SCRIPT EXISTS sha1 [sha1 ...]
//	SCRIPT FLUSH [SYNC|ASYNC]
func (r *Runner) Manage(args []string) resp.Reply {
	switch {
	case commands.IsSubcommand(args, "LOAD", 1):
		loaded, rejection := r.compileScript(args[2])
		if rejection != nil {
			return rejection
		}
		return loaded.hash

	case ascii.EqualFold(args[1], "EXISTS") && len(args) > 2:
		var found []resp.Reply
		for _, hash := range args[2:] {
			found = append(found, resp.BoolReply(r.cache.get(hash) != nil))
		}
		return found

	case ascii.EqualFold(args[1], "FLUSH"):
		if len(args) > 2 && !commands.IsSubcommand(args[1:], "SYNC", 0) && !commands.IsSubcommand(args[1:], "ASYNC", 0) {
			return resp.Errorf("SCRIPT FLUSH only support SYNC|ASYNC option")
		}
		r.cache.clear()
		return resp.ReplyOK
	}
	return commands.RejectSubcommand(args, "LOAD", "EXISTS", "FLUSH")
}
