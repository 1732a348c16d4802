package server_test

import (
	"context"
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/server"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
)

// The differential test in deploy/test/redis compares the commands with Redis. These tests need no Redis, and cover what
// depends on time or is specific to Understudy.

var update = flag.Bool("update", false, "regenerate the list of commands in docs/reference/redis.md")

func TestCommandList_IsCurrent(t *testing.T) {
	const path = "../../../docs/reference/redis.md"
	var list strings.Builder
	list.WriteString("<!-- begin generated commands -->\n\n| Category | Commands |\n|---|---|\n")

	var categories []string
	names := map[string][]string{}
	for _, cmd := range server.Commands() {
		if names[cmd.Category] == nil {
			categories = append(categories, cmd.Category)
		}
		names[cmd.Category] = append(names[cmd.Category], strings.ToUpper(cmd.Name))
	}
	for _, category := range categories {
		fmt.Fprintf(&list, "| %s | %s |\n", category, strings.Join(names[category], ", "))
	}
	list.WriteString("\n<!-- end generated commands -->")

	guide, err := os.ReadFile(path)
	require.NoError(t, err)
	section := regexp.MustCompile(`(?s)<!-- begin generated commands -->.*<!-- end generated commands -->`)
	if *update {
		guide = section.ReplaceAllLiteral(guide, []byte(list.String()))
		require.NoError(t, os.WriteFile(path, guide, 0o644))
	}
	require.Equal(t, list.String(), string(section.Find(guide)), "run make generate")
}

func TestInvalidArguments_AreRejectedAsInRedis(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			HELLO 03 => -ERR Protocol version is not an integer or out of range
			HELLO 2 SETNAME "a b" bogus => -ERR Client names...
			CLIENT SETNAME => -ERR wrong number of arguments for 'client|setname' command
			CLIENT SETINFO bogus a => -ERR Unrecognized option 'bogus'
			CLIENT SETINFO lib-ver "a b" => -ERR lib-ver cannot contain spaces...
			SCRIPT FLUSH bogus => -ERR SCRIPT FLUSH only support SYNC|ASYNC option
			SELECT 2147483648 => -ERR value is out of range...
			WAIT 0 x => -ERR timeout is not an integer or out of range
			WAIT 0 -1 => -ERR timeout is negative
			MULTI => OK
			EXEC bogus => -EXECABORT...
			EXEC => -ERR EXEC without MULTI`)
	})
}

func TestAuth_GuardsEveryCommand(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.ConnectAs(access.Peer{MustLogIn: true}, nil)
		for _, cmd := range server.Commands() {
			if !slices.Contains([]string{"auth", "hello", "quit"}, cmd.Name) {
				args := slices.Repeat([]string{"help"}, max(cmd.Arity, -cmd.Arity)) // An unknown subcommand would get ERR.
				args[0] = cmd.Name
				require.Contains(f.T, c.Call(args...), "-NOAUTH", cmd.Name)
			}
		}

		c.Run(`
			HELLO 3 => -NOAUTH...
			HELLO 3 AUTH default wrong => -WRONGPASS...
			AUTH "" => -WRONGPASS...
			HELLO 3 AUTH default the-local-password SETNAME "a b" => -ERR Client names...
			GET a => -NOAUTH...
			HELLO 3 AUTH anyone the-local-password SETNAME shop => ["server" "redis" "version" "7.2.0" "proto" 3...
			AUTH wrong => -WRONGPASS...
			CLIENT GETNAME => "shop"`)
		require.Equal(f.T, "OK; nil", f.ConnectAs(access.Peer{MustLogIn: true}, nil).Do("AUTH "+redistest.Password, "GET a"))
		require.Equal(f.T, "OK", f.Connect().Do("AUTH anything"))
	})
}

func TestErrors_UseRedisCodes(t *testing.T) {
	for code, want := range map[problem.Code]string{
		problem.Forbidden:      "-NOPERM ",
		problem.OutOfMemory:    "-OOM ",
		problem.NoSuchMap:      "-UNAVAILABLE ",
		problem.OutcomeUnknown: "-UNAVAILABLE ",
	} {
		redistest.Run(t, func(f *redistest.Fixture) {
			f.Intercept(func(context.Context, *kv.Txn) error { return problem.Errorf(code, "cause") })
			c := f.Connect()
			for _, command := range []string{"SET a 1", "GETDEL a", "EVAL 'return 1' 1 a"} {
				require.Contains(f.T, c.Do(command), want, "%s with %s", command, code)
			}
			require.Equal(f.T, "PONG", c.Do("PING"))
		})
	}
}

func TestRejections_AreCountedAndLoggedWithoutData(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("SET secret secret", "LCS secret a", "secret", "MULTI", "INCR secret", "EXEC",
			`EVAL "return {err='secret x'}" 0`)
		f.Intercept(func(context.Context, *kv.Txn) error { return problem.Errorf(problem.DiskFull, "secret") })
		c.Do("SET a 1", "SET b 1", "DBSIZE")

		require.ElementsMatch(f.T, []string{
			"lcs UNSUPPORTED", "unknown ERR", "incr ERR", "eval other",
			"set UNAVAILABLE", "set UNAVAILABLE", "dbsize UNAVAILABLE",
		}, f.Rejections())
		require.EqualValues(f.T, 7, f.Commands.Load())
		require.EqualValues(f.T, 4, f.FailedCommands.Load())
		require.Contains(f.T, f.Log(), `"command":"set","code":"UNAVAILABLE","cause":"disk_full"`)
		require.NotContains(f.T, f.Log(), "secret")
	})
}

// Another client adds a key before each request of the transaction.
func TestDBSIZE_AgreesWithOtherReadsOfTransaction(t *testing.T) {
	redistest.RunOn(t, redistest.InProxy, func(f *redistest.Fixture) {
		c := f.Connect()
		var added atomic.Int64
		f.Intercept(func(context.Context, *kv.Txn) error {
			f.Write(kv.Op{Kind: kv.OpPut, Key: fmt.Sprint("k", added.Add(1)), Value: "v"})
			return nil
		})
		require.Contains(f.T, c.Do("MULTI", "EXISTS k1 k2", "DBSIZE", "DBSIZE", "EXEC"), "[1 1 1]")
		require.Contains(f.T, c.Do("MULTI", "DBSIZE", "DBSIZE", "EXEC"), "[2 2]")
	})
}
