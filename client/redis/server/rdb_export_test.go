package server_test

import (
	"bytes"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/server"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/rdb"
	"understudy.example/pkg/transport/httpx"
)

// beginExport returns a connection that has received the header of a file, and the file's mark.
func beginExport(f *redistest.Fixture) (_ *redistest.Client, mark []byte) {
	c := f.Connect()
	c.Run("REPLCONF capa eof => OK\nREPLCONF rdb-only 1 => OK")
	c.Send("SYNC\r\n")

	header := make([]byte, len("$EOF:\r\n")+rdb.MarkBytes)
	_, err := io.ReadFull(c.Conn, header)
	require.NoError(f.T, err)
	require.Regexp(f.T, `^\$EOF:[0-9a-f]{40}\r\n$`, string(header))
	return c, header[5 : 5+rdb.MarkBytes]
}

// receiveFile reads the rest of an export, and calls pause after each 64 KiB.
func receiveFile(c *redistest.Client, pause func()) []byte {
	var file bytes.Buffer
	for {
		if _, err := io.CopyN(&file, c.Conn, 64<<10); err != nil {
			return file.Bytes()
		}
		pause()
	}
}

// describeFile returns the number of elements and bytes of each key, and any time until it expires.
func describeFile(t *testing.T, file []byte, now time.Time) (map[string]string, error) {
	var keys []rdb.Key
	contents, err := rdb.Open(bytes.NewReader(file), int64(len(file)), rdb.Options{MaxBytes: 1 << 30}, func(k rdb.Key) error {
		keys = append(keys, k)
		return nil
	})
	if err != nil {
		return nil, err
	}

	descriptions := map[string]string{}
	for _, k := range keys {
		size := 0
		summary, err := contents.Read(k, rdb.Visitor{Element: func(e rdb.Element) error {
			size += len(e.Parts[len(e.Parts)-1])
			return nil
		}})
		require.NoError(t, err)

		text := fmt.Sprint(summary.Type, summary.Length, size)
		if k.ExpiresAt != 0 {
			text += " " + time.UnixMilli(k.ExpiresAt).Sub(now).Round(time.Second).String()
		}
		descriptions[fmt.Sprint(k.Database, " ", k.Name)] = text
	}
	return descriptions, nil
}

func fillForExport(c *redistest.Client) {
	c.Fill("RPUSH", "list", 20_000)
	c.Fill("ZADD", "zset", 2000)
	c.RunWith(redistest.Blob(2*redistest.MiB), `
		SET due 1 PX 1 => OK
		SET session 1 EX 1000 => OK
		SELECT 15 => OK
		SET large @ => OK`)
	c.Fill("HSET", "hash", 2000)
	time.Sleep(time.Millisecond)
}

func dropHistory(f *redistest.Fixture) {
	state, _ := f.Map.State()
	f.Write(kv.Op{Kind: kv.OpCompact, At: state.Header().Revision})
}

// The slow reader takes much longer than a node keeps an unused state.
func TestExport_IsOneInstantWithoutHistory(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		writer := f.Connect()
		fillForExport(writer)
		start := time.Now()
		reader, mark := beginExport(f)

		writer.Run(`
			FLUSHDB => OK
			SELECT 0 => OK
			LTRIM list 0 5 => OK
			ZREMRANGEBYRANK zset 10 1500 => 1491
			PERSIST session => 1
			SET new 1 => OK`)
		dropHistory(f)
		file := receiveFile(reader, func() { time.Sleep(time.Second) })

		require.True(t, bytes.HasSuffix(file, mark))
		keys, err := describeFile(t, file, start)
		require.NoError(t, err)
		require.Equal(t, map[string]string{
			"0 list": "list 20000 2000000", "0 zset": "zset 2000 200000", "0 session": "string 1 1 16m40s",
			"15 large": "string 1 2097152", "15 hash": "hash 2000 200000",
		}, keys)
	})
}

func TestExport_FailsVisiblyOnceItsStateIsGone(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		writer := f.Connect()
		fillForExport(writer)
		reader, mark := beginExport(f)

		writer.Run("SET new 1 => OK")
		dropHistory(f)
		time.Sleep(20 * time.Second)
		file := receiveFile(reader, func() {})

		require.False(t, bytes.Contains(file, mark))
		require.Contains(t, string(file[len(file)-300:]), server.ExportFailure+"the cluster no longer has the state")
		_, err := describeFile(t, file, time.Now())
		require.Error(t, err)
	})
}

func TestExport_FailsAfterChangeOfPrimary(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		fillForExport(f.Connect())
		reader, _ := beginExport(f)
		f.Map.TakeOver("app2")

		file := receiveFile(reader, func() {})
		require.Contains(t, string(file[len(file)-300:]), server.ExportFailure+"the cluster no longer has the state")
	})
}

func TestExport_NamesKeyThatExceedsMemory(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		f.Configure(func(o *redistest.Options) { o.Engine.Memory *= 2 })
		f.Connect().RunWith(redistest.Blob(20*redistest.MiB), "SET large @ => OK")
		f.AddProxy(0).Connect().Run(`
			REPLCONF capa eof rdb-only 1 => OK
			SYNC => -UNAVAILABLE key "large" in database 0: a value of 20971528 bytes exceeds...`)
	})
}

func TestExport_BoundsStalledReaders(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Fill("RPUSH", "list", 100_000)
		f.BytesRead.Store(0)
		beginExport(f)
		beginExport(f)

		time.Sleep(time.Second)
		require.Less(t, f.BytesRead.Load(), int64(3*redistest.MiB))
		c.Run(`
			REPLCONF capa eof rdb-only 1 => OK
			SYNC => -LIMIT this proxy is already sending 2 RDB files: try again later
			RPUSH list a => 100001`)

		time.Sleep(httpx.ResponseTimeout + time.Second)
		reader, mark := beginExport(f)
		require.True(t, bytes.HasSuffix(receiveFile(reader, func() {}), mark))
	})
}

func TestExport_RejectsReplicas(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Run(`
			REPLCONF listening-port 6379 => -UNSUPPORTED Understudy cannot have Redis replicas...
			REPLCONF capa eof capa psync2 => OK
			PSYNC ? -1 => -UNSUPPORTED...
			SYNC => -UNSUPPORTED Understudy cannot have Redis replicas...
			REPLCONF rdb-filter-only functions => -UNSUPPORTED...
			REPLCONF rdb-only => -ERR syntax error`)
		require.Equal(t, 2, strings.Count(c.Do("SAVE", "BGSAVE"), "redis-cli --rdb"))
	})
}
