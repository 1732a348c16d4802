package keyfile

import (
	"errors"
	"regexp"
)

// redisFile matches the beginning of an RDB snapshot, of commands in RESP as in an append-only file, or of its manifest.
var redisFile = regexp.MustCompile(`^(REDIS\d{4}|VALKEY\d{3})\x{FFFD}` + // An opcode follows, which is invalid UTF-8.
	`|^(#.*\n)*\*\d+\r?\n\$\d+\r?\n` +
	`|^(#.*\n)*file .+ seq \d+ type [bhi]\b`)

const redisWrites = `(SET|P?SETEX|MSET|HM?SET|[LR]PUSH|[SZX]ADD) +[^\s=]+ +[^\s=]`

// redisCommands matches input for redis-cli. A line with "=" could also have a key with spaces, so it counts only if
// the command is in upper case.
var redisCommands = regexp.MustCompile(`^(\s|#.*\n)*(` + redisWrites +
	`|(?i:SELECT \d|FLUSHALL|FLUSHDB|DEL |` + redisWrites + `)[^=\n]*(\n|$))`)

var errRedisFile = errors.New("this is a Redis snapshot or command file, which -update cannot import: " +
	`load it into Redis, and use "understudy redis copy" as described in /usr/share/understudy/docs/replace-redis.md`)
