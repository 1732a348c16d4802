package server_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
)

func TestErrors_CountOnlyIfOperatorMustAct(t *testing.T) {
	long := strings.Repeat("k", 4096)
	cases := map[int64][]string{
		1: {
			"GET " + long, "WATCH " + long, "SUBSCRIBE " + long, "PUBLISH " + long + " x", "KEYS " + long,
			"SETRANGE k 2000000 x", `EVAL "return redis.call('GET', '')" 0`,
			"FLUSHALL", "GET understudy-redis/k", "XREADGROUP GROUP g c STREAMS s >",
		},
		0: {
			"CONFIG GET *", "COMMAND DOCS", "SLOWLOG LEN", "LATENCY LATEST", "MODULE LIST", "FUNCTION LIST", "FT._LIST",
			"CLIENT TRACKING ON", "CLIENT MAINT_NOTIFICATIONS ON", "HELLO 4", "EVALSHA 00 0",
			"SCAN 12345", "GET", "INCRBY k x", "EVAL 'error(1)' 0",
		},
	}

	redistest.Run(t, func(f *redistest.Fixture) {
		for failures, commands := range cases {
			for _, command := range commands {
				require.Regexp(f.T, "^-", f.Connect().Do(command), "%.40s", command)
				require.Equal(f.T, failures, f.FailedCommands.Swap(0), "%.40s", command)
			}
		}
	})
}

func TestPop_IsNoFailureIfClientLeaves(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Do("RPUSH jobs a")
		leaver := f.Connect()
		f.BeforeNextCommit(func() { _ = leaver.Conn.Close() })
		leaver.Send(redistest.Encode("BLPOP", "jobs", "5"))
		time.Sleep(time.Second)

		f.Connect().Run(`LLEN jobs => 1`)
		require.Equal(f.T, []string{"blpop UNAVAILABLE"}, f.Rejections)
		require.Zero(f.T, f.FailedCommands.Load())
	})
}

func TestSlowCommand_NamesOnlyCulprit(t *testing.T) {
	const script = "for i = 1, ARGV[1] do redis.call('GET', 'secret' .. i) end"

	redistest.Run(t, func(f *redistest.Fixture) {
		p := f.AddProxy(time.Millisecond / 2)
		culprit, bystander := p.Connect(), p.Connect()
		culprit.Do("CLIENT SETNAME report")
		hash := strings.Trim(culprit.Call("SCRIPT", "LOAD", script), `"`)

		// Each read takes a millisecond, and the longest does not count, even if it lasts for a failover.
		time.AfterFunc(10*time.Millisecond, func() { p.StartOutage(3 * time.Second) })
		culprit.Call("EVALSHA", hash, "0", "50")
		require.Empty(f.T, p.Log.String())

		culprit.Call("EVALSHA", hash, "0", "51")
		require.Regexp(f.T, `"command":"evalsha","script":"`+hash+`","client":\d,.*"name":"report","duration":50,`, p.Log.String())
		p.Log.Reset()

		done := culprit.DoAsync("MULTI", "GET secret", "EVALSHA "+hash+" 0 500", "GET secret", "EXEC")
		time.Sleep(10 * time.Millisecond)
		bystander.Do("LPUSH jobs a")
		<-done
		require.Contains(f.T, p.Log.String(), `"command":"exec","commands":3,"slowest":"evalsha","script":"`+hash)
		require.NotRegexp(f.T, "lpush|secret", p.Log.String())
	})
}

func TestSlowCommand_IncludesCommitOnlyIfLarge(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		large := strings.Repeat("x", 1<<20)
		f.StartOutage(time.Second)
		f.Connect().Call("APPEND", "delayed", large)
		require.Empty(f.T, f.Log.String())

		p := f.AddProxy(100 * time.Millisecond)
		p.Connect().Do("APPEND k small")
		require.Empty(f.T, p.Log.String())

		p.Connect().Call("APPEND", "k", large)
		require.Contains(f.T, p.Log.String(), `"command":"append"`)
	})
}
