package server_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/transport/access"
)

func TestCommandStats_CountCallsRejectionsAndFailures(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("SET a text", "GET a", "GET", "INCR a", "MULTI", "INCR a", "INCR b", "EXEC", "NOSUCH", "LCS a b")
		f.ConnectAs(access.Peer{MustLogIn: true}, nil).Do("GET a")

		require.Equal(f.T, []string{
			`"#`, "Commandstats",
			"cmdstat_exec:calls=1,usec=0,usec_per_call=0.00,rejected_calls=0,failed_calls=0",
			"cmdstat_get:calls=1,usec=0,usec_per_call=0.00,rejected_calls=2,failed_calls=0",
			"cmdstat_incr:calls=3,usec=0,usec_per_call=0.00,rejected_calls=0,failed_calls=2",
			"cmdstat_info:calls=1,usec=0,usec_per_call=0.00,rejected_calls=0,failed_calls=0",
			"cmdstat_multi:calls=1,usec=0,usec_per_call=0.00,rejected_calls=0,failed_calls=0",
			"cmdstat_set:calls=1,usec=0,usec_per_call=0.00,rejected_calls=0,failed_calls=0",
			`"`,
		}, strings.Fields(c.Do("INFO commandstats")))
	})
}

func TestCommandStats_TimeExcludesBlocking(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		f.SetLatency(time.Millisecond)
		c.Do("DBSIZE")
		c.Do("GET a")
		c.Do("BLPOP jobs 60")

		counts := f.Server.Counters().ByCommand
		require.Equal(f.T, 2*time.Millisecond, counts["dbsize"].Time)
		require.Equal(f.T, 2*time.Millisecond, counts["get"].Time)
		require.Positive(f.T, counts["blpop"].Time)
		require.Less(f.T, counts["blpop"].Time, 10*time.Millisecond)
	})
}

func TestInfo_SelectsSectionsAsRedisDoes(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		for command, hasCommands := range map[string]bool{
			"INFO": false, "INFO default": false, "INFO all": true, "INFO everything": true, "INFO default commandstats": true,
		} {
			info := c.Do(command)
			require.Equal(f.T, hasCommands, strings.Contains(info, "# Commandstats"), command)
			require.Regexp(f.T, `# CPU\r\nused_cpu_sys:\d+\.\d{6}\r\nused_cpu_user:\d+\.\d{6}\r\n`, info)
		}
	})
}
