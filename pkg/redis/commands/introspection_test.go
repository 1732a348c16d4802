package commands_test

import (
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/server"
)

func TestCommand_DescribesSupportedCommands(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Run(`
			COMMAND INFO GeoAdd lcs hexpire client|pause => [["geoadd" -5 [write denyoom] 1 1 1 [] [] [] []] nil nil nil]
			COMMAND INFO mset => [["mset" -3 [write denyoom] 1 -1 2 [] [] [] []]]
			COMMAND INFO brpop => [["brpop" -3 [write blocking] 1 -2 1 [] [] [] []]]
			COMMAND INFO memory => [["memory" -2 [] 0 0 0 [] [] [] [["memory|usage" -3 [readonly] 2 2 1 [] [] [] []]]]]
			COMMAND LIST FILTERBY PATTERN MEM* => ["memory" "memory|usage"]
			COMMAND LIST FILTERBY MODULE json => []
			COMMAND LIST FILTERBY ACLCAT read => -UNSUPPORTED...
			COMMAND LIST FILTERBY PATTERN => -ERR syntax error
			COMMAND COUNT 1 => -ERR wrong number of arguments for 'command|count' command
			COMMAND DOCS => -UNSUPPORTED...
			EVAL_RO "return redis.call('COMMAND', 'INFO', 'watch')[1][3][1]" 0 => noscript`)

		require.Equal(f.T, strconv.Itoa(len(server.Commands())), c.Do("COMMAND COUNT"))
		require.Equal(f.T, c.Do("COMMAND"), c.Do("COMMAND INFO"))
		require.Contains(f.T, c.Do("COMMAND INFO"+strings.Repeat(" get", 1025)), "-LIMIT")
	})
}

// This fails for a new command until it has its flags in introspection.go.
func TestCommand_FlagsAgreeWithTable(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		for _, e := range server.Commands() {
			info := c.Do("COMMAND INFO " + e.Name)
			if hasKeys := e.Keys != nil && e.Category != "Pub/sub" && e.Name != "time"; !hasKeys {
				continue
			}

			require.Equal(f.T, e.ReadOnly, strings.Contains(info, "[readonly"), info)
			require.Equal(f.T, !e.ReadOnly, strings.Contains(info, "[write"), info)
			require.Equal(f.T, e.Blocks, strings.Contains(info, " blocking"), info)
		}
	})
}
