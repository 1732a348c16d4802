package commands_test

import (
	"encoding/binary"
	"fmt"
	"hash/crc64"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/redis/offer"
)

// payloadOf adds the version and the checksum to an encoded value.
func payloadOf(value string) string {
	data := []byte(value + "\x0a\x00")
	return string(binary.LittleEndian.AppendUint64(data, ^crc64.Update(^uint64(0), crc64.MakeTable(0x95ac9329ac4bc9b5), data)))
}

func dumpOf(c *redistest.Client, key string) string {
	reply := c.Call("DUMP", key)
	return reply[1 : len(reply)-1]
}

func TestRestore_RepliesLikeRedis(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		now := time.Now().UnixMilli()
		f.Connect().RunWith(payloadOf("\x00\x04text"), fmt.Sprintf(`
			DUMP a => nil
			RESTORE a 0 @ => OK
			DUMP a => @
			TTL a => -1
			RESTORE a x bad => -BUSYKEY Target key name already exists.
			RESTORE a x bad REPLACE => -ERR value is not an integer or out of range
			RESTORE a -1 bad REPLACE => -ERR Invalid TTL value, must be >= 0
			RESTORE a 0 bad REPLACE => -ERR DUMP payload version or checksum are wrong
			RESTORE a 0 @ IDLETIME -1 => -ERR Invalid IDLETIME value, must be >= 0
			RESTORE a 0 @ FREQ 256 => -ERR Invalid FREQ value, must be >= 0 and <= 255
			RESTORE a 0 @ FREQ 1 IDLETIME 1 => -ERR syntax error
			RESTORE a 0 @ FREQ => -ERR syntax error
			RESTORE a 100000 @ replace FREQ 255 => OK
			TTL a => 100
			RESTORE a %d @ ABSTTL REPLACE IDLETIME 7 => OK
			TTL a => 50
			RESTORE a 0 @ ABSTTL REPLACE => OK
			TTL a => -1
			RESTORE a %d @ ABSTTL REPLACE => OK
			EXISTS a => 0
			RPUSH a x => 1
			MULTI => OK
			RESTORE a 0 @ REPLACE => QUEUED
			GET a => QUEUED
			DUMP a => QUEUED
			EXEC => [OK "text" @]`, now+50_000, now-1))
	})
}

func TestRestore_KeepsEveryTypeInScripts(t *testing.T) {
	const move = `EVAL "redis.call('RESTORE', 'b', 0, redis.call('DUMP', 'a'), 'REPLACE') return redis.call('DEL', 'a')" 0 => 1`

	runWithBothGeometries(t, strings.ReplaceAll(`
		RPUSH a 1 b 1 d e f g h i => 9
		move
		LRANGE b 0 -1 => ["1" "b" "1" "d" "e" "f" "g" "h" "i"]
		HSET a z 1 y 2 x 3 w 4 v 5 => 5
		move
		HGETALL b => ["z" "1" "y" "2" "x" "3" "w" "4" "v" "5"]
		SADD a e d c b a => 5
		move
		SMEMBERS b => ["e" "d" "c" "b" "a"]
		ZADD a -inf a 0.1 b 0.1 c 7 d inf e => 5
		move
		ZRANGE b 0 -1 WITHSCORES => ["a" "-inf" "b" "0.1" "c" "0.1" "d" "7" "e" "inf"]
		XGROUP CREATE a g 0 MKSTREAM => OK
		XADD a 1-1 f 1 => "1-1"
		XADD a 2-1 f 2 => "2-1"
		XREADGROUP GROUP g c STREAMS a > => [["a" [["1-1" ["f" "1"]] ["2-1" ["f" "2"]]]]]
		XDEL a 2-1 => 1
		move
		XPENDING b g => [2 "1-1" "2-1" [["c" "2"]]]
		XINFO STREAM b => ["length" 1 "radix-tree-keys" 1 "radix-tree-nodes" 1 "last-generated-id" "2-1" `+
		`"max-deleted-entry-id" "2-1" "entries-added" 2...`, "move", move))
}

func TestRestore_RejectsBadValueWithoutChange(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Fill("RPUSH", "a", 500)
		score := "\x00\x00\x00\x00\x00\x00\xf0\x3f"

		for value, want := range map[string]string{
			"\x01\x00":                                  "-ERR Bad data format",
			"\x01\x02\x01a":                             "-ERR Bad data format",
			"\x02\x02\x01a\x01a":                        "-ERR Bad data format",
			"\x04\x02\x01a\x011\x01a\x012":              "-ERR Bad data format",
			"\x05\x02\x01a" + score + "\x01a" + score:   "-ERR Bad data format",
			"\x05\x01\x01a" + strings.Repeat("\xff", 8): "-ERR Bad data format",
			"\x07\x01\x00":                              "-ERR Bad data format",
			"\x7f":                                      "-ERR Bad data format",
			"\x0f\x00\x00\x00\x00\x02" + strings.Repeat("\x01g\x00\x00\x00\x00", 2): "-ERR Bad data format",
			"\x18\x00\x00\x00\x00\x00\x00\x00\x01\x01\x01\x01a\x011":                "-UNSUPPORTED the hash has fields with TTLs",
			"\x02\x01\x80\x00\x20\x00\x00" + strings.Repeat("x", 2<<20):             "-LIMIT element is too large",
		} {
			require.Contains(t, c.Call("RESTORE", "a", "0", payloadOf(value), "REPLACE"), want, "%.40q", value)
			c.Run("LLEN a => 500")
		}
	})
}

func TestRestore_ChargesCompressedOutput(t *testing.T) {
	// Each element has 12 KB, and expands to 1 MB.
	const references = 4000
	element := binary.BigEndian.AppendUint32([]byte("\xc3\x80"), 2+3*references)
	element = binary.BigEndian.AppendUint32(append(element, 0x80), 1+264*references)
	element = append(element, "\x00a"+strings.Repeat("\xe0\xff\x00", references)...)

	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		c := f.Connect()
		c.RunWith(payloadOf("\x01\x3f"+strings.Repeat(string(element), 63)), "RESTORE a 0 @ => -LIMIT...")
		c.RunWith(payloadOf("\x01\x03"+strings.Repeat(string(element), 3)), "RESTORE a 0 @ => OK")
	})
}

func TestRestore_ChargesEachElement(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Connect().RunWith(payloadOf("\x01\x80\x00\x10\x00\x00"+strings.Repeat("\x00", 1<<20)), "RESTORE a 0 @ => -LIMIT...")
	})
}

func TestRestore_KeepsLargeValuesAndFreesOldPages(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		large := redistest.Blob(3 * redistest.MiB)
		c.RunWith(large, "SET string @ => OK\nRPUSH list a @ => 2")
		text, list := dumpOf(c, "string"), dumpOf(c, "list")

		c.RunWith(text, "RESTORE list 0 @ REPLACE => OK")
		c.RunWith(list, "RESTORE string 0 @ REPLACE => OK")
		c.RunWith(large, `GET list => @
			LRANGE string 0 -1 => ["a" @]`)

		c.RunWith(payloadOf("\x00\x01a"), "RESTORE list 0 @ REPLACE => OK\nRESTORE string 1 @ REPLACE ABSTTL => OK")
		require.Empty(t, f.InternalKeys(""))
	})
}

func TestDumpAndRestore_RunOnlyInProxy(t *testing.T) {
	for _, command := range []string{"RESTORE a 0 @ => OK", "DUMP a => nil"} {
		redistest.RunOn(t, redistest.InPrimary, func(f *redistest.Fixture) {
			c := f.Connect()
			name, reply, _ := strings.Cut(command, " => ")
			c.RunWith(payloadOf("\x00\x01a"), "MULTI => OK\nRPUSH l x => QUEUED\n"+name+" => QUEUED\nEXEC => [1 "+reply+"]")
			require.Equal(t, map[offer.Reason]int{offer.NeedsProxy: 1}, f.TakeVerdicts())
		})
	}
}

func TestRestore_SendsItsEvent(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c, listener := f.Connect(), f.Connect()
		c.Run("CONFIG SET notify-keyspace-events Kg => OK")
		listener.Do("SUBSCRIBE __keyspace@0__:a")

		c.RunWith(payloadOf("\x00\x01a"), "RESTORE a 9000 @ => OK\nRESTORE a 1 @ REPLACE ABSTTL => OK")
		require.Equal(t, `["message" "__keyspace@0__:a" "restore"]`, listener.Read())
		require.Equal(t, `["message" "__keyspace@0__:a" "del"]`, listener.Read())
	})
}
