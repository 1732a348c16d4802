package redis

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	redigo "github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/migrate"
)

// redis6 writes ziplists, but does not load our files.
const redis6 = "redis6-server"

func isInstalled(program string) bool {
	_, err := exec.LookPath(program)
	return err == nil
}

func forEachServer(t *testing.T, test func(t *testing.T, program string)) {
	for _, program := range []string{"redis-server", "debian-redis-server", "valkey-server", redis6} {
		t.Run(program, func(t *testing.T) {
			requireProgram(t, "redis-cli")
			if !isInstalled(program) && !isInstalled("micromamba") {
				t.Skip(".ci/install needs micromamba for " + program)
			}
			requireProgram(t, program)
			t.Parallel()
			test(t, program)
		})
	}
}

// loadFile starts a server from an RDB file, if that exists. The server checks the file thoroughly.
func loadFile(t *testing.T, program, file string) cli {
	address := startServer(t, program,
		"--dir", filepath.Dir(file), "--dbfilename", filepath.Base(file), "--sanitize-dump-payload", "yes")
	return cli{t: t, address: address}
}

func newFile(t *testing.T) string { return filepath.Join(t.TempDir(), "dump.rdb") }

// save returns the path of a server's snapshot.
func (c cli) save() string {
	require.Equal(c.t, "OK", c.run("SAVE"))
	return filepath.Join(strings.TrimPrefix(c.run("CONFIG GET dir"), "dir\n"), "dump.rdb")
}

func (c cli) connect() redigo.Conn {
	conn, err := redigo.Dial("tcp", c.address, redigo.DialReadTimeout(patience))
	require.NoError(c.t, err)
	c.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// addEveryEncoding adds each type at sizes for which Redis uses different encodings, with texts at their boundaries.
func addEveryEncoding(t *testing.T, server cli) {
	texts := []any{
		"", "a", "007", 0, 12, 13, -1, 127, 128, -129, 4095, -4096, 4096, 1 << 15, -1 << 23, 1 << 23, 1 << 31, -1 << 63,
		"18446744073709551615", "\x00\xff", strings.Repeat("x", 63), strings.Repeat("y", 64),
	}
	for _, size := range []int{4095, 4096, 16377, 16379, 70_000} {
		random := make([]byte, size)
		_, _ = rand.NewChaCha8([32]byte{}).Read(random)
		texts = append(texts, random, strings.Repeat("ab", size))
	}

	conn := server.connect()
	send := func(name string, args ...any) { require.NoError(t, conn.Send(name, args...)) }
	for i, text := range texts {
		send("SET", fmt.Sprint("string", i), text, "EX", 100_000)
	}
	for _, size := range []int{3, 22, 600} {
		for i := range size {
			var text any = i * 1000
			if i < len(texts) {
				text = texts[i]
			}
			send("RPUSH", fmt.Sprint("list", size), text)
			send("SADD", fmt.Sprint("set", size), text)
			send("SADD", fmt.Sprint("integers", size), -1<<(i%22*3)+i/22)
			send("HSET", fmt.Sprint("hash", size), size-i, text)
			send("ZADD", fmt.Sprint("zset", size), []any{"inf", "-inf", 1e-300, float64(i) / 3, i}[i%5], text)
			send("XADD", fmt.Sprint("stream", size), fmt.Sprintf("%d-%d", 1<<(i/30*3)+i/3, i%3*9), fmt.Sprint("f", i%4/3), text)
		}
	}
	send("RPUSH", "ambiguous", strings.Repeat("x", 16378), "a", strings.Repeat("x", 2_097_146), "b")
	send("PFADD", "visitors", 1, 2)

	replies, err := redigo.Values(conn.Do(""))
	require.NoError(t, err)
	for _, reply := range replies {
		require.IsNotType(t, redigo.Error(""), reply, "%v", reply)
	}
	server.eval(groupData)
	server.run("RENAME drained pending")
	server.eval(supportedData)
}

// describeKeys returns the contents of databases 0 and 15, with TTLs in hours.
func describeKeys(t *testing.T, server cli) map[string]string {
	conn := server.connect()
	do := func(name string, args ...any) any {
		reply, err := conn.Do(name, args...)
		require.NoError(t, err, "%s %q", name, args)
		return reply
	}
	texts := func(name string, args ...any) []string {
		texts, err := redigo.Strings(do(name, args...), nil)
		require.NoError(t, err)
		return texts
	}

	state := map[string]string{}
	for _, database := range []int{0, 15} {
		do("SELECT", database)
		for _, key := range texts("KEYS", "*") {
			var value any
			switch do("TYPE", key) {
			case "string":
				value = do("GET", key)
			case "list":
				value = texts("LRANGE", key, 0, -1)
			case "set":
				value = slices.Sorted(slices.Values(texts("SMEMBERS", key)))
			case "hash":
				if value = texts("HGETALL", key); key != "hash3" && key != "hash22" { // Small ones keep their order.
					value, _ = redigo.StringMap(do("HGETALL", key), nil)
				}
			case "zset":
				scores, err := redigo.Float64Map(do("ZRANGE", key, 0, -1, "WITHSCORES"), nil)
				require.NoError(t, err)
				value = fmt.Sprint(scores)
			case "stream":
				value = []any{do("XREVRANGE", key, "+", "-"), do("EVAL", describeStream, 1, key)}
			}
			ttl, _ := redigo.Int(do("TTL", key), nil)
			state[fmt.Sprint(database, " ", key)] = fmt.Sprintf("%d %x", ttl/3600, sha256.Sum256(fmt.Appendf(nil, "%s", value)))
		}
	}
	return state
}

// describeStream is like describeGroups, but also accepts Redis 6, which has no counters.
var describeStream = strings.Replace(describeGroups, "7, 12", "7, 8", 1)

func TestRDB_FilesGoThereAndBack(t *testing.T) {
	forEachServer(t, func(t *testing.T, program string) {
		source := loadFile(t, program, newFile(t))
		proxy, _ := newEmptyProxy(t)
		addEveryEncoding(t, source)
		want, file := describeKeys(t, source), source.save()

		require.Contains(t, runRedis(t, 0, "check", file), fmt.Sprintf("keys: %d,", len(want)))
		require.Contains(t, runRedis(t, 0, "copy", file, proxy.url()), fmt.Sprintf("verified: %d\n", len(want)))
		require.Equal(t, want, describeKeys(t, proxy))

		if program == redis6 {
			return
		}

		copied, fetched := newFile(t), newFile(t)
		require.Contains(t, runRedis(t, 0, "copy", proxy.url(), copied), fmt.Sprintf("verified: %d\n", len(want)))
		proxy.run("", "--rdb", fetched)
		for _, exported := range []string{copied, fetched} {
			back := loadFile(t, program, exported)
			require.Equal(t, want, describeKeys(t, back))
			for _, key := range []string{"jobs", "pending", "unused", "trimmed"} {
				requireSameGroups(t, source, back, key)
			}
			require.Equal(t, proxy.run("XINFO GROUPS trimmed"), back.run("XINFO GROUPS trimmed"))
		}
	})
}

func TestRDB_PayloadsGoThereAndBack(t *testing.T) {
	move := func(t *testing.T, from, to cli) {
		source, target := from.connect(), to.connect()
		for _, database := range []int{0, 15} {
			_, _ = source.Do("SELECT", database)
			_, _ = target.Do("SELECT", database)
			keys, err := redigo.Strings(source.Do("KEYS", "*"))
			require.NoError(t, err)

			for _, key := range keys {
				payload, err := source.Do("DUMP", key)
				require.NoError(t, err, key)
				ttl, _ := redigo.Int(source.Do("PTTL", key))
				_, err = target.Do("RESTORE", key, max(0, ttl), payload)
				require.NoError(t, err, key)
			}
		}
	}

	forEachServer(t, func(t *testing.T, program string) {
		source, back := loadFile(t, program, newFile(t)), loadFile(t, program, newFile(t))
		proxy, _ := newEmptyProxy(t)
		addEveryEncoding(t, source)
		want := describeKeys(t, source)

		move(t, source, proxy)
		require.Equal(t, want, describeKeys(t, proxy))
		if program == redis6 {
			return
		}

		move(t, proxy, back)
		require.Equal(t, want, describeKeys(t, back))
		for _, key := range []string{"jobs", "pending", "unused", "trimmed"} {
			requireSameGroups(t, source, back, key)
		}
	})
}

func copyResult(t *testing.T, exitCode int, args ...string) (result migrate.CopyResult) {
	output := runRedis(t, exitCode, append([]string{"copy", "-o", "json"}, args...)...)
	require.NoError(t, json.NewDecoder(strings.NewReader(output[strings.Index(output, "{"):])).Decode(&result))
	return result
}

func TestRDB_ImportReportsWhatItOmits(t *testing.T) {
	forEachServer(t, func(t *testing.T, program string) {
		if program == redis6 {
			t.Skip("it has no functions")
		}
		source := cli{t: t, address: startServer(t, program, "--enable-debug-command", "yes")}
		proxy, _ := newEmptyProxy(t)
		source.run(`
			DEBUG SET-ACTIVE-EXPIRE 0
			CONFIG SET maxmemory-policy allkeys-lfu
			FUNCTION LOAD "#!lua name=library\nredis.register_function('f', function() end)"
			SETRANGE large 67108864 x
			SET "" 1
			HSET small kept 1 expiring 2 expired 3
			HSET wide kept 1 expiring 2 expired ` + strings.Repeat("x", 100))
		skipped := map[migrate.Code]int{migrate.TooLarge: 1, migrate.InvalidName: 1}

		// These are commands of later servers.
		hasTTLs := source.run("HEXPIRE small 9999 FIELDS 1 expiring\nHEXPIRE wide 9999 FIELDS 1 expiring") == "1\n1"
		if hasTTLs {
			skipped[migrate.FieldTTLs] = 2
		}
		source.run("XADD jobs IDMP producer 1 * a b\nXADD jobs * a b\nXGROUP CREATE jobs g 0\nXREADGROUP GROUP g c STREAMS jobs >")
		source.run("XNACK jobs g FAIL IDS 1 " + strings.Fields(source.run("XRANGE jobs - +"))[0])

		source.run("SET ended 1 PX 50\nHPEXPIRE small 50 FIELDS 1 expired\nHPEXPIRE wide 50 FIELDS 1 expired")
		file := source.save()
		time.Sleep(50 * time.Millisecond)

		result := copyResult(t, 1, file, proxy.url())
		require.Equal(t, skipped, counts(result.Skipped))
		require.Equal(t, map[migrate.Code]int{migrate.Functions: 1, migrate.SettingUnknown: 1}, counts(result.Warnings))
		require.EqualValues(t, 1, result.Expired)
		require.Equal(t, "jobs\nsmall\nwide", proxy.run("KEYS *"))
		require.Equal(t, hasTTLs, proxy.run("HLEN small\nHLEN wide") == "2\n2")
		require.Equal(t, strings.Fields(source.run("XPENDING jobs g"))[:3], strings.Fields(proxy.run("XPENDING jobs g"))[:3])

		require.Equal(t, skipped, counts(copyResult(t, 1, "--flush", source.url(), proxy.url()).Skipped))
	})
}

func TestRDB_BadFileChangesNothing(t *testing.T) {
	t.Parallel()
	source := newRedis(t)
	proxy, _ := newEmptyProxy(t)
	source.eval(supportedData)
	intact, err := os.ReadFile(source.save())
	require.NoError(t, err)

	source.run("CONFIG SET appendonly yes")
	isWritten := func() bool { return strings.Contains(source.run("INFO persistence"), "aof_rewrite_in_progress:0") }
	require.Eventually(t, isWritten, patience, 10*time.Millisecond)
	bases, err := filepath.Glob(filepath.Join(filepath.Dir(source.save()), "appendonlydir", "*.base.rdb"))
	require.NoError(t, err)
	require.Len(t, bases, 1)
	base, err := os.ReadFile(bases[0])
	require.NoError(t, err)

	file := newFile(t)
	for _, c := range []struct{ contents, want string }{
		{string(intact[:len(intact)-1]), "truncated"},
		{string(intact[:len(intact)/2]), "truncated"},
		{string(bytes.Replace(intact, []byte("session699"), []byte("session69x"), 1)), "checksum"},
		{"REDIS0099\x00\x01a\x01b\x7f\x01c", `unknown type 127: the data is corrupt, or uses a feature`},
		{"", "empty"},
		{string(base), "AOF"},
		{"*2\r\n$6\r\nSELECT\r\n", "AOF"},
		{"\x1f\x8b\x08", "gunzip"},
		{`{"type":"understudy-backup",`, "backup restore"},
		{"a=b\n", "not an RDB file"},
	} {
		require.NoError(t, os.WriteFile(file, []byte(c.contents), 0o600))
		require.Contains(t, runRedis(t, 1, "copy", file, proxy.url()), c.want)
		require.Contains(t, runRedis(t, 3, "check", file), c.want)
	}
	require.Contains(t, runRedis(t, 1, "copy", t.TempDir(), proxy.url()), "directory")
	require.NoError(t, os.WriteFile(file, intact, 0o600))
	require.Contains(t, runRedis(t, 1, "copy", file, proxy.url()+"/1"), "the file has 2")
	require.Equal(t, "0", proxy.run("DBSIZE"))

	// The setting rdbchecksum leaves zeros, and redis-cli --rdb - the mark of its transfer.
	lenient := slices.Concat(intact[:len(intact)-8], make([]byte, 8), bytes.Repeat([]byte("a"), 40))
	require.NoError(t, os.WriteFile(file, lenient, 0o600))
	require.Contains(t, runRedis(t, 0, "copy", file, proxy.url()), "verified: 710")
}

func TestRDB_ExportCreatesOnlyCompleteFiles(t *testing.T) {
	t.Parallel()
	server := newRedis(t)
	proxy, _ := newEmptyProxy(t)
	server.run("CONFIG SET repl-diskless-sync-delay 0")
	file := newFile(t)

	for _, source := range []cli{proxy, server} {
		source.run("SELECT 2\nSET a 1")
		require.NoError(t, os.RemoveAll(file))
		runRedis(t, 0, "copy", source.url(), file)
		info, err := os.Stat(file)
		require.NoError(t, err)
		require.Equal(t, os.FileMode(0o600), info.Mode())

		require.Contains(t, runRedis(t, 4, "copy", source.url(), file), "--replace")
		runRedis(t, 0, "copy", "--replace", source.url(), file)
	}
	runRedis(t, 2, "copy", proxy.url(), "localhost")
	runRedis(t, 2, "copy", file, file)

	// The export fails after it has begun.
	proxy.run("SETRANGE first 200000 x\nXADD jobs 1-1 a " + strings.Repeat("x", 16378))
	require.Contains(t, runRedis(t, 1, "copy", "--replace", proxy.url(), file), `key "jobs" in database 0: the stream's entry 1-1`)
	entries, err := os.ReadDir(filepath.Dir(file))
	require.NoError(t, err)
	require.Len(t, entries, 1)

	runRedis(t, 0, "copy", file, proxy.url()+"/7")
	require.Equal(t, "a", proxy.run("KEYS *", "-n", "7"))
}

func TestRDB_ImportBoundsMemory(t *testing.T) {
	source, target := newRedis(t), newRedis(t)
	source.eval(`
		local text = string.rep('x', 1000)
		for i = 1, 60000 do redis.call('RPUSH', 'list', text) redis.call('SET', i, text) end`)
	file, err := os.Open(source.save())
	require.NoError(t, err)
	defer file.Close()
	to, err := migrate.ParseURL(target.url())
	require.NoError(t, err)

	limit, calls := liveHeap()+16<<20, 0
	result, err := migrate.Copy(t.Context(), migrate.File{File: file}, to, migrate.RequireEmpty, migrate.Options{
		Timeout: patience,
		Progress: func(string) {
			if calls++; calls%10 == 0 {
				require.Less(t, liveHeap(), limit)
			}
		},
	})
	require.NoError(t, err)
	require.EqualValues(t, 60001, result.Keys)
	require.Equal(t, source.digest(), target.digest())
}
