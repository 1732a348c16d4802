package server_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
)

func TestConfigSet_ChangesAllOrNothing(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			CONFIG GET slowlog* timeout => ["slowlog-log-slower-than" "10000" "slowlog-max-len" "128" "timeout" "0"]
			CONFIG SET TIMEOUT 3600 slowlog-max-len 1024 => OK
			CONFIG SET timeout 1 slowlog-max-len 1025 => -ERR CONFIG SET failed (possibly related to argument 'slowlog-max-len')...
			CONFIG SET timeout -1 => -ERR CONFIG SET failed...
			CONFIG SET timeout 1m => -ERR CONFIG SET failed...
			CONFIG SET timeout 1 timeout 2 => -ERR CONFIG SET failed...
			CONFIG SET timeout 1 maxmemory 1 => -ERR unknown command 'CONFIG SET'...
			CONFIG SET timeout => -ERR wrong number of arguments for 'config|set' command
			CONFIG RESETSTAT now => -ERR wrong number of arguments for 'config|resetstat' command
			MULTI => OK
			CONFIG SET timeout 1 => -UNSUPPORTED...
			EXEC => -EXECABORT...
			CONFIG GET slowlog-max-len timeout => ["slowlog-max-len" "1024" "timeout" "3600"]`)

		require.Equal(f.T, `["timeout" "0"]`, f.AddProxy(0).Connect().Do("CONFIG GET timeout"))
	})
}

func TestConfigResetStat_AffectsOnlyInfo(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("SET a text", "GET a", "GET b", "INCR a", "CONFIG RESETSTAT", "GET a")

		info := c.Do("INFO all")
		require.Subset(f.T, strings.Fields(info), []string{
			"total_commands_processed:2", "total_connections_received:0", "total_error_replies:0", "keyspace_hits:1", "keyspace_misses:0",
			"cmdstat_get:calls=1,usec=0,usec_per_call=0.00,rejected_calls=0,failed_calls=0",
		})
		require.NotRegexp(f.T, "cmdstat_set|errorstat_", info)

		totals := f.Server.Counters()
		require.EqualValues(f.T, 7, totals.Commands)
		require.EqualValues(f.T, 3, totals.ByCommand["get"].Calls)
		require.Equal(f.T, map[string]int64{"ERR": 1}, totals.Errors)
	})
}
