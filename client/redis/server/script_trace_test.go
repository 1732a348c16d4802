package server_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
)

// onlyFromScripts returns the lines of MONITOR for the commands that scripts have called.
func onlyFromScripts(lines []string) []string {
	return slices.DeleteFunc(lines, func(line string) bool { return !strings.Contains(line, " lua] ") })
}

func TestMonitor_ShowsCommandsOfScripts(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		lines := startMonitor(f)
		c := f.Connect()
		c.Do(`EVAL "redis.call('set', 'job:' .. 1, 2); redis.call('SELECT', 3); redis.pcall('AUTH', 'x'); redis.call('GET', 'k')" 0`)
		c.Do("MULTI", `EVAL "redis.call('INCR', 'n'); error('kept')" 0`, "GET n", "EXEC")
		c.Do(`EVAL "redis.call('INCR', 'undone'); redis.call('LCS', 'n', 'n')" 0`)

		require.Equal(f.T, []string{
			`[0 lua] "set" "job:1" "2"`, `[3 lua] "SELECT" "3"`, `[3 lua] "GET" "k"`, `[0 lua] "INCR" "n"`,
		}, onlyFromScripts(lines()))
		require.Zero(f.T, f.Server.TracedBytes())
	})
}

func TestMonitor_ShowsOnlyLastExecutionOfScript(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		lines := startMonitor(f)
		c := f.Connect()
		changeKey := func() { f.Write(kv.Op{Kind: kv.OpPut, Key: "k", Value: "a"}) }

		f.BeforeNextCommit(changeKey)
		c.Do(`EVAL "redis.call('SET', 'copy', redis.call('GET', 'k') or 'none')" 0`)
		require.Equal(f.T, []string{`[0 lua] "GET" "k"`, `[0 lua] "SET" "copy" "a"`}, onlyFromScripts(lines()))

		c.Do("WATCH k")
		f.BeforeNextCommit(changeKey)
		c.Do("MULTI", `EVAL "redis.call('SET', 'aborted', 1)" 0`, "EXEC")
		require.Empty(f.T, onlyFromScripts(lines()))

		// So many undeclared keys cause a trial.
		c.Do(`EVAL "for i = 1, 100 do redis.call('GET', i) end" 0`)
		require.Len(f.T, onlyFromScripts(lines()), 100)
	})
}

func TestMonitor_BoundsCommandsOfScript(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		const calls = 1000
		lines := startMonitor(f)
		f.Connect().Do(fmt.Sprintf(`EVAL "local text = ('x'):rep(60000); for i = 1, %d do redis.call('ECHO', text) end" 0`, calls))

		shown := onlyFromScripts(lines())
		last := len(shown) - 1
		require.Less(f.T, last, calls/10)
		require.Equal(f.T, fmt.Sprintf(`[0 lua] "... (%d more commands)"`, calls-last), shown[last])
		require.Zero(f.T, f.Server.TracedBytes())
	})
}
