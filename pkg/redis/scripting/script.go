package scripting

import (
	"crypto/sha1"
	"encoding/hex"
	"errors"
	"math"
	"strings"
	"sync"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/lua"
	"understudy.example/pkg/redis/resp"
)

const (
	// MaxScriptBytes limits a script's text, and thereby the compiler's time and memory.
	MaxScriptBytes = 128 << 10
	// maxScriptErrorBytes limits the interpreter's error messages, which may quote the script's data.
	maxScriptErrorBytes = 1 << 10
	// scriptName is the file name in error messages, as in Redis.
	scriptName = "user_script"
)

// script is a compiled Lua script. It is immutable.
type script struct {
	hash string // SHA-1 of the text, in hexadecimal
	text string
	code *lua.Script

	hasShebang bool // it declares whether it writes
	noWrites   bool
}

// memory estimates the script's size in bytes.
func (s *script) memory() int64 {
	const overhead = 512 // of the script and its entry in the cache
	return overhead + int64(len(s.text)) + s.code.Memory()
}

// scriptCache holds the most recently used scripts. Clients resend a script when they get NOSCRIPT, as they must
// after a restart of Redis. It is safe for concurrent use.
type scriptCache struct {
	limit     int64
	compiling sync.Mutex // held while compiling, because a syntax tree is a hundred times larger than its text

	mu     sync.Mutex // guards the fields below
	byHash *simplelru.LRU[string, *script]
	memory int64
}

func newScriptCache(limit int64) *scriptCache {
	c := &scriptCache{limit: limit}
	onEvict := func(_ string, s *script) { c.memory -= s.memory() }
	c.byHash, _ = simplelru.NewLRU(math.MaxInt, onEvict) // It fails only for an invalid size.
	return c
}

// get returns a script, or nil.
func (c *scriptCache) get(hash string) *script {
	c.mu.Lock()
	defer c.mu.Unlock()
	s, _ := c.byHash.Get(ascii.ToLower(hash))
	return s
}

// add stores s, which must not exceed the limit.
func (c *scriptCache) add(s *script) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.byHash.Contains(s.hash) {
		return
	}

	c.byHash.Add(s.hash, s)
	c.memory += s.memory()
	for c.memory > c.limit {
		c.byHash.RemoveOldest()
	}
}

func (c *scriptCache) clear() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.byHash.Purge()
}

func sha1Hex(text string) string {
	sum := sha1.Sum([]byte(text))
	return hex.EncodeToString(sum[:])
}

// compile sets the code and the flags, or returns an error reply.
func (s *script) compile(text string) resp.Reply {
	if strings.HasPrefix(text, "#!") {
		end := strings.IndexByte(text, '\n')
		if end < 0 {
			return resp.Errorf("Invalid script shebang")
		}
		if rejection := s.parseShebang(text[:end]); rejection != nil {
			return rejection
		}
		text = text[end:]
	}

	var err error
	s.code, err = lua.Compile(scriptName, text)
	switch {
	case errors.Is(err, lua.ErrTooDeep):
		return errScriptNesting
	case err != nil:
		return resp.Errorf("Error compiling script: %s", problem.Truncate(strings.TrimSpace(err.Error()), maxScriptErrorBytes))
	}
	return nil
}

func (s *script) parseShebang(line string) resp.Reply {
	s.hasShebang = true
	words := strings.Fields(line)
	if words[0] != "#!lua" {
		return resp.Errorf("Unexpected engine in script shebang: %.64s", words[0])
	}

	for _, option := range words[1:] {
		flags, ok := strings.CutPrefix(option, "flags=")
		if !ok {
			return resp.Errorf("Unknown lua shebang option: %.64s", option)
		}
		if flags == "" {
			continue
		}

		for flag := range strings.SplitSeq(flags, ",") {
			switch flag {
			case "no-writes":
				s.noWrites = true
			case "allow-oom", "allow-stale", "allow-cross-slot-keys", "no-cluster": // Every script may start here.
			default:
				return resp.Errorf("Unexpected flag in script shebang: %.64s", flag)
			}
		}
	}
	return nil
}
