package server_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/access"
)

// startMonitor returns a function that returns the lines of MONITOR since its last call, without their times.
func startMonitor(f *redistest.Fixture) (lines func() []string) {
	watcher := f.Connect()
	require.Equal(f.T, "OK", watcher.Do("MONITOR"))

	return func() (lines []string) {
		f.Connect().Do("ECHO end")
		for {
			timestamp, line, _ := strings.Cut(watcher.Read(), " ")
			require.Regexp(f.T, `^\d+\.\d{6}$`, timestamp)
			if line == `[0 pipe] "ECHO" "end"` {
				return lines
			}
			lines = append(lines, line)
		}
	}
}

func TestMonitor_ShowsAcceptedCommands(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		lines := startMonitor(f)
		c := f.Connect()
		c.Call("set", "k", "\"\\\n\r\t\a\b\x00\x7fé ~")
		c.Do("NOSUCH", "GET", "CONFIG GET timeout", "SLOWLOG LEN", "CLIENT LIST", "MULTI", "SELECT 2", "GET k", "EXEC")

		require.Equal(f.T, []string{
			`[0 pipe] "set" "k" "\"\\\n\r\t\a\b\x00\x7f\xc3\xa9 ~"`,
			`[0 pipe] "MULTI"`, `[0 pipe] "SELECT" "2"`, `[2 pipe] "GET" "k"`, `[2 pipe] "EXEC"`,
		}, lines())
	})
}

func TestMonitor_ShowsRerunProgramOnce(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		lines := startMonitor(f)
		f.BeforeNextCommit(func() { f.Write(kv.Op{Kind: kv.OpPut, Key: "k", Value: "a"}) })

		require.Equal(f.T, "2", f.Connect().Do("APPEND k b"))
		require.Equal(f.T, []string{`[0 pipe] "APPEND" "k" "b"`}, lines())
	})
}

func TestMonitor_ShortensOnlyLargeCommands(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		lines := startMonitor(f)
		whole, large := strings.Repeat("x", 63<<10), strings.Repeat("x", 64<<10)
		f.Connect().Call("SET", "k", whole)
		f.Connect().Call("SET", "k", large)

		const set = `[0 pipe] "SET" "k" "`
		require.Equal(f.T, []string{set + whole + `"`, set + large[:128] + `... (65408 more bytes)"`}, lines())
	})
}

func TestMonitor_KeepsOwnRepliesAligned(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		require.Equal(f.T, "OK; OK; PONG", c.Do("MONITOR", "MONITOR", "PING"))

		f.Connect().Do("GET k")
		require.Contains(f.T, c.Read(), `"GET" "k"`)
		require.Contains(f.T, c.Do("RESET"), "-UNSUPPORTED")
		require.Equal(f.T, "closed", c.Read())
	})
}

func TestMonitor_DisconnectsClientThatNeverReads(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		const watchers = 5
		for range watchers {
			f.Connect().Do("MONITOR")
		}

		c, start := f.Connect(), time.Now()
		for range 200 {
			c.Call("ECHO", strings.Repeat("x", 60<<10))
			require.Less(f.T, f.Server.BuffersUsed(), f.Server.BufferLimit()*2/3)
		}
		require.Zero(f.T, time.Since(start), "another client has waited")

		synctest.Wait()
		require.Equal(f.T, watchers, strings.Count(f.Log(), "too far behind in MONITOR"))
		require.Zero(f.T, f.Server.BuffersUsed())
	})
}

func TestDebugging_NeverShowsPassword(t *testing.T) {
	attempts := []string{
		"AUTH $", "auth default $", "AUTH $ default", "AUTH $ $ $", "HELLO $", "HELLO 2 $", "HELLO 2 AUTH $", "HELLO 2 AUTH default $",
		"HELLO 2 SETNAME n AUTH $ $", "HELLO AUTH default $", "HELLO 2 AUTH default $ bogus", "$", "CONFIG SET requirepass $",
		"CONFIG SET $", "ACL SETUSER u >$", "MIGRATE h 1 k 0 1 AUTH $",
	}
	redistest.Run(t, func(f *redistest.Fixture) {
		admin := f.Connect()
		admin.Do("CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 1024")
		lines := startMonitor(f)

		var shown string
		for _, attempt := range attempts {
			attempt = strings.ReplaceAll(attempt, "$", redistest.Password)
			f.ConnectAs(access.Peer{MustLogIn: true}, nil).Do(attempt)
			f.Connect().Do(attempt)
			f.Connect().Do("MULTI", attempt, "EXEC")
			shown += admin.Do("CLIENT LIST")
		}

		monitored, slow := strings.Join(lines(), "\n"), admin.Do("SLOWLOG GET -1")
		require.NotContains(f.T, shown+monitored+slow+f.Log(), redistest.Password)
		require.Contains(f.T, monitored, `"HELLO" "2" "AUTH" "(redacted)" "(redacted)"`)
		require.Contains(f.T, slow, `["AUTH" "(redacted)"]`)
	})
}

func TestDebugging_RequiresLogin(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		stranger := f.ConnectAs(access.Peer{MustLogIn: true}, nil)
		for _, command := range []string{
			"MONITOR", "SLOWLOG GET", "SLOWLOG RESET", "CLIENT LIST", "CLIENT INFO", "CLIENT KILL TYPE normal", "INFO commandstats",
			"CONFIG RESETSTAT", "CONFIG SET timeout 1",
		} {
			require.Regexp(f.T, "^-NOAUTH", stranger.Do(command))
		}
	})
}
