package redis

import (
	"context"
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
)

// The differential test in deploy/test/redis compares the commands with Redis. These tests need no Redis, and cover what
// depends on time or is specific to Understudy.

var update = flag.Bool("update", false, "regenerate the list of commands in docs/redis.md")

func TestCommandList_IsCurrent(t *testing.T) {
	const path = "../../../docs/redis.md"
	var list strings.Builder
	list.WriteString("<!-- begin generated commands -->\n\n| Group | Commands |\n|---|---|\n")
	for _, group := range commandTable() {
		var names []string
		for _, cmd := range group.commands {
			names = append(names, strings.ToUpper(cmd.name))
		}
		fmt.Fprintf(&list, "| %s | %s |\n", group.title, strings.Join(names, ", "))
	}
	list.WriteString("\n<!-- end generated commands -->")

	guide, err := os.ReadFile(path)
	require.NoError(t, err)
	section := regexp.MustCompile(`(?s)<!-- begin generated commands -->.*<!-- end generated commands -->`)
	if *update {
		guide = section.ReplaceAllLiteral(guide, []byte(list.String()))
		require.NoError(t, os.WriteFile(path, guide, 0o644))
	}
	require.Equal(t, list.String(), string(section.Find(guide)), "run go test ./client/proxy/redis -run CommandList -update")
}

const dataTranscript = `
	GET a => nil
	SET a 1 XX => nil
	SET a 1 NX PX 1500 => OK
	SET a 2 NX => nil
	SET a 3 KEEPTTL => OK
	INCRBY a 4 => 7
	DECR a => 6
	PTTL a => 1500
	TTL a => 2
	EXPIRE a 10 LT => 0
	EXPIRE a 10 => 1
	TTL a => 10
	SET a 5 XX GET => "6"
	TTL a => -1
	SET b text KEEPTTL => OK
	INCR b => -ERR value is not an integer or out of range
	INCRBY a 9223372036854775807 => -ERR increment or decrement would overflow
	INCRBY a 01 => -ERR value is not an integer or out of range
	SETEX c 0 v => -ERR invalid expire time in 'setex' command
	SETEX c 9 v => OK
	GETEX c PERSIST => "v"
	PERSIST c => 0
	GETEX c EX 5 => "v"
	EXPIRETIME c => 946684805
	MSETNX c 1 d 2 => 0
	MSET c 1 d 2 => OK
	MSET c 1 d => -ERR wrong number of arguments for 'mset' command
	MGET a c e => ["5" "1" nil]
	EXISTS a a e => 2
	SETNX e "" => 1
	STRLEN b => 4
	GETRANGE b 1 -2 => "ex"
	GETRANGE b 4 9 => ""
	TYPE e => string
	GETDEL e => ""
	EXPIRE e 5 => 0
	PEXPIREAT d 1 => 1
	DEL a a b d => 2
	TTL a => -2
	APPEND s ab => 2
	EXPIRE s 7 => 1
	SETRANGE s 1 cd => 3
	SETRANGE missing 5 "" => 0
	RENAMENX s c => 0
	RENAME s c => OK
	RENAME s c => -ERR no such key
	RENAME c c => OK
	TOUCH c s => 1
	TTL c => 7
	GET c => "acd"
	INCRBYFLOAT c 1 => -ERR value is not a valid float
	INCRBYFLOAT f 0.1 => "0.1"
	INCRBYFLOAT f 2e-1 => "0.3"
	INCRBYFLOAT f inf => -ERR increment would produce NaN or Infinity
	SET c 1 EX 99999999999 => OK
	TTL c => 9000000000`

// A simple command has the same effect as a native operation and in a program.
func TestDataCommands_AgreeOnBothPaths(t *testing.T) {
	withFixture(t, func(f *fixture) { f.connect().run(dataTranscript) })

	withFixture(t, func(f *fixture) {
		c := f.connect()
		for line := range strings.Lines(strings.TrimSpace(dataTranscript)) {
			command, want, _ := strings.Cut(strings.TrimSpace(line), " => ")
			require.Equal(f.t, "OK; QUEUED; ["+want+"]", c.do("MULTI", command, "EXEC"), command)
		}
	})
}

func TestKeys_ExpireInMilliseconds(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.connect()
		c.do("SET native v PX 1500")
		c.do("MULTI", "SET program 1 PX 1500", "EXEC")

		time.Sleep(1499 * time.Millisecond)
		require.Equal(f.t, "OK; QUEUED; [2]", c.do("MULTI", "INCR program", "EXEC"))
		require.Equal(f.t, "2", c.do("EXISTS native program"))

		time.Sleep(2 * time.Millisecond)
		require.Equal(f.t, "0", c.do("EXISTS native program"))
	})
}

func TestCommands_RejectKeysAndValuesBeyondLimits(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.connect()
		key, value := strings.Repeat("k", kv.MaxKey), strings.Repeat("v", kv.MaxValue)
		require.Equal(f.t, "OK", c.call("SET", key, value))
		require.Contains(f.t, c.call("SET", key+"k", "v"), "is too long")
		require.Contains(f.t, c.call("MSET", "a", "1", key, value+"v"), "-LIMIT value is too large")
		require.Contains(f.t, c.call("GET", ""), "-LIMIT key is empty")
		require.Contains(f.t, c.call("EVAL", "return redis.call('get', KEYS[1])", "1", ""), "-LIMIT key is empty")
		require.Contains(f.t, c.call("WATCH", ""), "-LIMIT key is empty")
		require.Equal(f.t, strconv.Itoa(kv.MaxValue), c.call("SETRANGE", key, strconv.Itoa(kv.MaxValue-1), "w"))
		require.Contains(f.t, f.connect().do("MULTI", "SET a 1", "APPEND "+key+" v", "EXEC"), "QUEUED; -LIMIT value is too large")
		require.Equal(f.t, "1", c.do("DBSIZE"))

		// The reply would be far larger than what was read.
		require.Contains(f.t, c.call(slices.Concat([]string{"MGET"}, slices.Repeat([]string{key}, 100))...), "exceed 16 MiB")
	})
}

func TestUnknownCommand_IsUnsupported(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.connect().run(`
			PFADD a b c => -UNSUPPORTED unknown command 'PFADD': Understudy does not support it
			JSON.GET a => -UNSUPPORTED unknown command...
			CONFIG GET a => -ERR unknown command...
			CLIENT MAINT_NOTIFICATIONS on => -ERR unknown subcommand...
			gEt => -ERR wrong number of arguments for 'get' command
			CLIENT KILL x => -UNSUPPORTED unknown subcommand 'KILL'...
			"a\r\nb" => -ERR unknown command 'a  b'...`)
	})
}

func TestInvalidArguments_AreRejectedAsInRedis(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.connect().run(`
			HELLO 03 => -ERR Protocol version is not an integer or out of range
			HELLO 2 SETNAME "a b" bogus => -ERR Client names...
			CLIENT SETNAME => -ERR wrong number of arguments for 'client|setname' command
			CLIENT SETINFO bogus a => -ERR Unrecognized option 'bogus'
			CLIENT SETINFO lib-ver "a b" => -ERR lib-ver cannot contain spaces...
			SCRIPT FLUSH bogus => -ERR SCRIPT FLUSH only support SYNC|ASYNC option
			SELECT 2147483648 => -ERR value is out of range...
			WAIT 0 x => -ERR timeout is not an integer or out of range
			WAIT 0 -1 => -ERR timeout is negative
			MULTI => OK
			EXEC bogus => -EXECABORT...
			EXEC => -ERR EXEC without MULTI`)
	})
}

func TestAuth_GuardsEveryCommand(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.connectAs(access.Peer{MustLogIn: true}, nil)
		for _, group := range commandTable() {
			for _, cmd := range group.commands {
				if !slices.Contains([]string{"auth", "hello", "quit"}, cmd.name) {
					args := slices.Repeat([]string{cmd.name}, max(cmd.arity, -cmd.arity))
					require.Contains(f.t, c.call(args...), "-NOAUTH", cmd.name)
				}
			}
		}

		c.run(`
			HELLO 3 => -NOAUTH...
			HELLO 3 AUTH default wrong => -WRONGPASS...
			AUTH "" => -WRONGPASS...
			HELLO 3 AUTH default the-local-password SETNAME "a b" => -ERR Client names...
			GET a => -NOAUTH...
			HELLO 3 AUTH anyone the-local-password SETNAME shop => ["server" "redis" "version" "7.2.0" "proto" 3...
			AUTH wrong => -WRONGPASS...
			CLIENT GETNAME => "shop"`)
		require.Equal(f.t, "OK; nil", f.connectAs(access.Peer{MustLogIn: true}, nil).do("AUTH "+testPassword, "GET a"))
		require.Equal(f.t, "OK", f.connect().do("AUTH anything"))
	})
}

func TestWait_ReportsStandbysOfLastWrite(t *testing.T) {
	withFixture(t, func(f *fixture) {
		require.Equal(f.t, "0; OK; 1", f.connect().do("WAIT 1 0", "SET a 1", "WAIT 1 0"))
		require.Equal(f.t, "nil; 1", f.connect().do("GETSET b 1", "WAIT 2 0"))
	})
}

// Each key that exists throughout is returned once, although others change and the cursor moves between connections.
func TestScan_ReturnsEachKeyOnce(t *testing.T) {
	withFixture(t, func(f *fixture) {
		var want, got []string
		for i := range 25 {
			want = append(want, fmt.Sprintf(`"k:%02d"`, i))
			f.write(putOp(fmt.Sprintf("k:%02d", i), strings.Repeat("v", 20<<10), 0))
		}
		f.write(putOp("l", "", 0), putOp(reservationKey("k", "0"), "", 1000))

		calls := 0
		for cursor := `"0"`; calls == 0 || cursor != `"0"`; calls++ {
			command := "SCAN " + cursor + " MATCH k:?? COUNT 7"
			page := f.connect().do(command)
			require.Equal(f.t, page[strings.Index(page, " "):], " "+strings.SplitN(f.connect().do(command), " ", 2)[1], "a retry")

			fields := strings.Fields(strings.NewReplacer("[", "", "]", "").Replace(page))
			cursor = fields[0]
			got = append(got, fields[1:]...)
			f.write(putOp("k:"+strconv.Itoa(calls), "", 0))
		}
		require.Equal(f.t, want, got)
		require.Equal(f.t, 4, calls)

		f.connect().run(`
			KEYS [^k]* => ["l"]
			DBSIZE => 30
			SCAN 0 TYPE hash COUNT 5000 => ["0" []]
			SCAN 17 => -LIMIT invalid cursor...`)
	})
}

func TestCursorTable_EvictsOnlyAboveLimit(t *testing.T) {
	table := newCursorTable()
	slow := table.add("slow")
	for range 2 * maxCursors {
		table.resume(table.add("fast"))
	}
	_, ok := table.resume(slow)
	require.True(t, ok)

	first, second := table.add("first"), table.add("second")
	for range maxCursors - 1 {
		table.add("abandoned")
	}
	_, ok = table.resume(first)
	require.False(t, ok)
	_, ok = table.resume(second)
	require.True(t, ok)
}

func TestMatchGlob(t *testing.T) {
	for pattern, matches := range map[string][]string{
		"*":       {"a/b", "ab", "a*", "b"},
		"a*b":     {"a/b", "ab"},
		"a?":      {"ab", "a*"},
		`a\*`:     {"a*"},
		"[b-a]":   {"b"},
		"a[^*]**": {"a/b", "ab"},
		"a[b":     {"ab"},
		"":        nil,
	} {
		for _, key := range []string{"a/b", "ab", "a*", "b"} {
			require.Equal(t, slices.Contains(matches, key), matchGlob(pattern, key), "%s against %s", key, pattern)
		}
	}
	require.False(t, matchGlob(strings.Repeat("a*", 100)+"b", strings.Repeat("a", kv.MaxKey)))
}

func TestErrors_UseRedisCodes(t *testing.T) {
	for code, want := range map[problem.Code]string{
		problem.Forbidden:      "-NOPERM ",
		problem.OutOfMemory:    "-OOM ",
		problem.NoPrimary:      "-UNAVAILABLE ",
		problem.OutcomeUnknown: "-UNAVAILABLE ",
	} {
		withFixture(t, func(f *fixture) {
			f.intercept = func(context.Context, *kv.Txn) error { return problem.Errorf(code, "cause") }
			c := f.connect()
			for _, command := range []string{"SET a 1", "GETDEL a", "EVAL 'return 1' 1 a"} {
				require.Contains(f.t, c.do(command), want, "%s with %s", command, code)
			}
			require.Equal(f.t, "PONG", c.do("PING"))
		})
	}
}

func TestRejections_AreCountedAndLoggedWithoutData(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.connect()
		c.do("SET secret secret", "PFADD secret a", "secret", "MULTI", "INCR secret", "EXEC", `EVAL "return {err='secret x'}" 0`)
		f.intercept = func(context.Context, *kv.Txn) error { return problem.Errorf(problem.DiskFull, "secret") }
		c.do("SET a 1", "SET b 1", "DBSIZE")

		require.ElementsMatch(f.t, []string{
			"pfadd UNSUPPORTED", "unknown ERR", "incr ERR", "eval ERR", "set UNAVAILABLE", "set UNAVAILABLE", "dbsize UNAVAILABLE",
		}, f.rejections)
		require.EqualValues(f.t, 6, f.commands.Load())
		require.EqualValues(f.t, 3, f.failedCommands.Load())
		require.Contains(f.t, f.log.String(), `"command":"set","code":"UNAVAILABLE","cause":"disk_full"`)
		require.NotContains(f.t, f.log.String(), "secret")
	})
}
