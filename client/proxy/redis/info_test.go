package redis

import (
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

func TestInfo_CountsClientsCommandsAndErrors(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c, worker, gone := f.connect(), f.connect(), f.connect()
		require.NoError(t, gone.conn.Close())
		c.do("SET a 1", "LPOP a", "NOSUCH", "SORT a", "INCRBY a x")
		popped := worker.doAsync("BLPOP jobs 0")
		time.Sleep(3 * time.Second)

		require.Subset(t, strings.Fields(c.do("INFO")), []string{
			"uptime_in_seconds:3", "connected_clients:2", "blocked_clients:1", "total_connections_received:3",
			"total_commands_processed:7", "total_error_replies:4",
			"errorstat_ERR:count=2", "errorstat_UNSUPPORTED:count=1", "errorstat_WRONGTYPE:count=1",
		})

		c.do("RPUSH jobs one")
		<-popped
		require.Contains(t, c.do("MULTI", "INFO clients", "EXEC"), "blocked_clients:0")
		require.Contains(t, c.call("EVAL", "return redis.call('INFO', 'server')", "0"), "redis_version:7.2.0")
	})
}

func TestInfo_CountsKeysOnOldPrimary(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.Service = &rangeRecorder{Service: f.Service, isOld: true}
		f.connect().do("MSET a 1 b 2", "SELECT 2", "SET c 3")

		counts, err := f.server.countKeys(f.t.Context(), 0)
		require.NoError(f.t, err)
		require.Equal(f.t, keyCounts{0: 2, 2: 1}, counts)
	})
}

func TestInfo_RoundsSizesLikeRedis(t *testing.T) {
	for bytes, want := range map[int64]string{0: "0B", 1023: "1023B", 1024: "1.00K", 3 << 19: "1.50M", 5 << 30: "5.00G"} {
		var text infoText
		text.addBytes("size", bytes)
		require.Contains(t, text.String(), "size_human:"+want+"\r\n")
	}
}

func TestClientList_ShowsAllConnections(t *testing.T) {
	withFixture(t, func(f *fixture) {
		worker := f.connect()
		worker.do("CLIENT SETNAME worker", "CLIENT SETINFO lib-name rq", "CLIENT SETINFO lib-ver 2", "SELECT 2")
		worker.doAsync("BLPOP jobs 0")
		subscriber := f.connect()
		subscriber.do("SUBSCRIBE news")
		time.Sleep(2 * time.Second)

		const (
			first  = "id=1 addr=pipe name=worker age=2 idle=2 flags=b db=2 cmd=blpop resp=2 lib-name=rq lib-ver=2\n"
			second = "id=2 addr=pipe name= age=2 idle=2 flags=P db=0 cmd=subscribe resp=2 lib-name= lib-ver=\n"
			third  = "id=3 addr=pipe name= age=0 idle=0 flags=N db=0 cmd=client resp=2 lib-name= lib-ver=\n"
		)
		c := f.connect()
		require.Equal(t, `"`+first+second+third+`"`, c.do("CLIENT LIST"))
		require.Equal(t, `"`+second+`"`, c.do("CLIENT LIST TYPE pubsub"))
		require.Equal(t, `"`+first+third+`"`, c.do("CLIENT LIST ID 1 3 9"))

		require.NoError(t, subscriber.conn.Close())
		synctest.Wait()
		c.run(`
			CLIENT LIST ID 2 => ""
			CLIENT LIST TYPE replica => ""
			CLIENT LIST TYPE bogus => -ERR Unknown client type 'bogus'
			CLIENT LIST ID x => -ERR Invalid client ID
			CLIENT LIST bogus => -ERR syntax error`)

		require.Equal(t, "OK", c.call("CLIENT", "SETINFO", "lib-name", strings.Repeat("x", maxClientName)))
		require.Contains(t, c.call("CLIENT", "SETINFO", "lib-name", strings.Repeat("x", maxClientName+1)), "-LIMIT")
	})
}

func TestMemoryUsage_IncludesPages(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.connect()
		c.run(`
			SET key value => OK
			MEMORY USAGE key => ` + strconv.Itoa(kv.EntryCost+len("keyvalue")) + `
			MEMORY USAGE missing SAMPLES 0 => nil
			MEMORY USAGE key SAMPLES -1 => -ERR syntax error
			MEMORY USAGE key bogus => -ERR syntax error
			MEMORY USAGE => -ERR wrong number of arguments for 'memory|usage' command
			MEMORY STATS => -UNSUPPORTED unknown subcommand...`)

		for range 100 {
			c.call("RPUSH", "list", strings.Repeat("x", 1000))
		}
		bytes, err := strconv.Atoi(c.do("MEMORY USAGE list"))
		require.NoError(t, err)
		require.InEpsilon(t, 100_000, bytes, 0.05)
	})
}
