package commands_test

import (
	_ "embed"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/executor"
)

//go:embed testdata/strings.txt
var dataTranscript string

// A simple command has the same effect as a native operation and in a program.
func TestDataCommands_AgreeOnBothPaths(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) { f.Connect().Run(dataTranscript) })

	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		for line := range strings.Lines(strings.TrimSpace(dataTranscript)) {
			command, want, _ := strings.Cut(strings.TrimSpace(line), " => ")
			require.Equal(f.T, "OK; QUEUED; ["+want+"]", c.Do("MULTI", command, "EXEC"), command)
		}
	})
}

func TestKeys_ExpireInMilliseconds(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("SET native v PX 1500")
		c.Do("MULTI", "SET program 1 PX 1500", "EXEC")

		time.Sleep(1499 * time.Millisecond)
		require.Equal(f.T, "OK; QUEUED; [2]", c.Do("MULTI", "INCR program", "EXEC"))
		require.Equal(f.T, "2", c.Do("EXISTS native program"))

		time.Sleep(2 * time.Millisecond)
		require.Equal(f.T, "0", c.Do("EXISTS native program"))
	})
}

func TestCommands_RejectKeysAndValuesBeyondLimits(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		key, value := strings.Repeat("k", kv.MaxKey), strings.Repeat("v", kv.MaxValue)
		require.Equal(f.T, "OK", c.Call("SET", key, value))
		require.Contains(f.T, c.Call("SET", key+"k", "v"), "is too long")
		require.Contains(f.T, c.Call("MSET", "a", "1", key, strings.Repeat("v", f.Engine.MaxValue()+1)), "-LIMIT value is too large")
		require.Contains(f.T, c.Call("SET", "", "v"), "-LIMIT key is empty")
		require.Contains(f.T, c.Call("EVAL", "return redis.call('incr', KEYS[1])", "1", ""), "-LIMIT key is empty")
		require.Equal(f.T, strconv.Itoa(kv.MaxValue), c.Call("SETRANGE", key, strconv.Itoa(kv.MaxValue-1), "w"))
		require.Contains(f.T, f.Connect().Do("MULTI", "SET a 1", "SETRANGE b 16777216 v", "EXEC"), "QUEUED; -LIMIT value is too large")
		require.Equal(f.T, "1", c.Do("DBSIZE"))

		// The reply would be far larger than what was read.
		require.Contains(f.T, c.Call(slices.Concat([]string{"MGET"}, slices.Repeat([]string{key}, 100))...), "exceed an eighth")
	})
}

func TestEmptyKey_IsMissing(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			SET a 1 => OK
			GET "" => nil
			MGET "" a => [nil "1"]
			HGETALL "" => []
			WATCH "" => OK
			EXPIRE "" 10 => 0
			EVAL "return redis.call('get', KEYS[1])" 1 "" => nil
			DEL "" a => 1
			SELECT 1 => OK
			EXISTS "" => 0`)
		require.Zero(f.T, f.FailedCommands.Load())
	})
}

func TestUnknownCommand_IsUnsupported(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			LCS a a => -UNSUPPORTED unknown command 'LCS': Understudy does not support it
			JSON.GET a => -ERR unknown command...
			CONFIG SET a b => -ERR unknown command...
			CLIENT MAINT_NOTIFICATIONS on => -ERR unknown subcommand...
			gEt => -ERR wrong number of arguments for 'get' command
			CLIENT PAUSE 1 => -UNSUPPORTED unknown subcommand 'PAUSE'...
			"a\r\nb" => -ERR unknown command 'a  b'...`)
	})
}

// Each key that exists throughout is returned once, although others change and the cursor moves between connections.
func TestScan_ReturnsEachKeyOnce(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		var want, got []string
		for i := range 350 {
			want = append(want, fmt.Sprintf(`"k:%03d"`, i))
			f.Write(executor.PutOp(fmt.Sprintf("k:%03d", i), strings.Repeat("v", 2<<10), 0))
		}
		f.Write(executor.PutOp("l", "", 0), executor.PutOp(redisformat.ReservedPrefix+"reservation/k", "", 1000))

		calls := 0
		for cursor := `"0"`; calls == 0 || cursor != `"0"`; calls++ {
			command := "SCAN " + cursor + " MATCH k:??? COUNT 7"
			page := f.Connect().Do(command)
			require.Equal(f.T, page[strings.Index(page, " "):], " "+strings.SplitN(f.Connect().Do(command), " ", 2)[1], "a retry")

			fields := strings.Fields(strings.NewReplacer("[", "", "]", "").Replace(page))
			cursor = fields[0]
			got = append(got, fields[1:]...)
			f.Write(executor.PutOp("k:"+strconv.Itoa(calls), "", 0))
		}
		require.Equal(f.T, want, got)
		require.Equal(f.T, 4, calls)

		f.Connect().Run(`
			KEYS [^k]* => ["l"]
			DBSIZE => 355
			SCAN 0 TYPE hash COUNT 5000 => ["0" []]`)
		require.NotContains(f.T, f.Log(), "restarting Redis SCAN")

		// An unknown cursor starts over.
		f.Connect().Run(`SCAN 17 MATCH [^k]* COUNT 5000 => ["0" ["l"]]`)
		require.Contains(f.T, f.Log(), "restarting Redis SCAN")
	})
}

// Together, the names exceed the limit of one reply.
func TestScan_EndsPagesByBytes(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		const keys = kv.MaxRead/kv.MaxKey + 1
		for i := range keys {
			f.Write(executor.PutOp(fmt.Sprintf("%-*d", kv.MaxKey-1, i)+"#", "", 0))
		}

		c := f.Connect()
		found := 0
		for cursor := "0"; found == 0 || cursor != "0"; {
			page := c.Call("SCAN", cursor, "COUNT", "5000")
			require.Contains(f.T, page, "#")
			cursor = strings.Split(page, `"`)[1]
			found += strings.Count(page, "#")
		}
		require.Equal(f.T, keys, found)
	})
}

func TestMemoryUsage_IncludesPages(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Run(`
			SET key value => OK
			MEMORY USAGE key => ` + strconv.Itoa(kv.EntryCost+len("keyvalue")) + `
			MEMORY USAGE missing SAMPLES 0 => nil
			MEMORY USAGE key SAMPLES -1 => -ERR syntax error
			MEMORY USAGE key bogus => -ERR syntax error
			MEMORY USAGE => -ERR wrong number of arguments for 'memory|usage' command
			MEMORY STATS => -UNSUPPORTED unknown subcommand...`)

		for range 100 {
			c.Call("RPUSH", "list", strings.Repeat("x", 1000))
		}
		bytes, err := strconv.Atoi(c.Do("MEMORY USAGE list"))
		require.NoError(t, err)
		require.InEpsilon(t, 100_000, bytes, 0.05)
	})
}
